//! Tests watch streams over a real store, without a network, decoding the responses with prost.

mod basics;
mod harness;
mod hints;
mod random;
mod resumed;
