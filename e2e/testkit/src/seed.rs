//! Chooses the seeds of randomised tests, by the variable `BALLAST_SEED`.
//!
//! | Value | Seeds |
//! |---|---|
//! | unset or empty | fixed, so that every run makes the same choices |
//! | `random` | start at a number that each process draws once |
//! | a number | start at that number |
//!
//! Promises: the output of a failed test names the value that repeats its choices.

use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::ops::Range;
use std::sync::LazyLock;

pub const VARIABLE: &str = "BALLAST_SEED";
const FIXED: u64 = 1;

static REQUESTED: LazyLock<Option<u64>> =
    LazyLock::new(|| interpret(&std::env::var(VARIABLE).unwrap_or_default(), draw));

/// The seed of a test that needs one.
pub fn one() -> u64 {
    or(FIXED)
}

/// Like [`one`], with the caller's fixed seed.
pub fn or(fixed: u64) -> u64 {
    several(fixed..fixed + 1).start
}

/// The seeds of a test that needs several: `fixed`, or as many from the requested seed on.
#[expect(
    clippy::print_stderr,
    reason = "the test runner shows it if the test fails"
)]
pub fn several(fixed: Range<u64>) -> Range<u64> {
    let first = REQUESTED.unwrap_or(fixed.start);
    eprintln!("{VARIABLE}={first}");
    let end = first.checked_add(fixed.end - fixed.start);
    first..end.expect("the seed is too large")
}

fn interpret(value: &str, draw: fn() -> u64) -> Option<u64> {
    match (value, value.parse()) {
        ("", _) => None,
        ("random", _) => Some(draw()),
        (_, Ok(seed)) => Some(seed),
        (_, Err(_)) => panic!("{VARIABLE} must be a number or `random`, but is `{value}`"),
    }
}

/// Draws 32 bits, which are easy to type and leave room for further seeds.
fn draw() -> u64 {
    let seed = RandomState::new().hash_one(VARIABLE) >> 32;

    // This bypasses the test runner's capture, which is lost if a test hangs and is killed.
    let _ = writeln!(std::io::stderr(), "drew {VARIABLE}={seed}");
    seed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_is_drawn_only_on_request() {
        for (value, expected) in [("", None), ("random", Some(7)), ("42", Some(42))] {
            assert_eq!(interpret(value, || 7), expected, "{value}");
        }
    }

    #[test]
    #[should_panic(expected = "must be a number or `random`, but is `any`")]
    fn a_mistyped_seed_is_refused() {
        interpret("any", || 7);
    }
}
