//! The fuzz targets: each gives any bytes to a parser, and panics if the parser breaks a promise.
//!
//! A mutation of a file would rarely get past its checksums, lengths and compression. So an input
//! is a list of plain parts, around which the target builds the file.
//!
//! `server/fuzz` compiles this folder too, so it uses nothing else of the tests.

mod http2;
mod index_file;
pub(crate) mod log;
pub(crate) mod requests;
mod segment;
pub(crate) mod snapshot;
mod store;

use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

pub(crate) struct Target {
    pub(crate) name: &'static str,
    /// Makes valid inputs, with the product's own writers.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
    /// Returns whether the parser accepted the input.
    pub(crate) check: fn(&[u8]) -> bool,
}

/// All targets but that of the requests, whose member each fuzzer starts in its own way.
pub(crate) const WITHOUT_MEMBER: [Target; 5] = [
    http2::TARGET,
    snapshot::TARGET,
    log::TARGET,
    index_file::TARGET,
    segment::TARGET,
];

pub(crate) static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().unwrap());

/// Stands between the parts of an input. Unlike a length, it stays right when a part grows.
const SEPARATOR: &[u8] = b"<part>";

/// Splits an input into its parts, of which there is at least one.
fn parts(input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    let (mut start, mut at) = (0, 0);
    // The targets are not optimised, and an iterator would take longer here than most parsers do.
    while at < input.len() {
        if input[at] == SEPARATOR[0] && input[at..].starts_with(SEPARATOR) {
            parts.push(&input[start..at]);
            start = at + SEPARATOR.len();
        }
        at += 1;
    }
    parts.push(&input[start..]);
    parts
}
