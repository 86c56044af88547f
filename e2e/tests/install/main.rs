//! Suites that install Ballast as a user would: with cargo, from packages, with the chart, and by
//! the tutorial.

mod cargo;
mod chart;
mod needs;
mod packages;
mod tutorial;
