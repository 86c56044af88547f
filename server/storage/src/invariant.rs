//! Asserts the rules that only a bug can break.
//!
//! - [`assert_always!`](crate::assert_always) stays in a release. It is for a cheap check before a
//!   write that would destroy data, and each has a test that trips it.
//! - [`assert_in_tests!`](crate::assert_in_tests) is for all other rules. Every member applies the
//!   same entries, so a wrong assertion there would stop them all, and again at each start.
//!
//! Unlike `debug_assert!`, the second can be turned on in an optimised build, which the fault
//! suites need. So it must cost no more than the work that it checks.
//!
//! Not here: what a disk, a peer or a client can cause. That is an error, with its advice.
//!
//! etcd: client/pkg/verify.

use std::sync::LazyLock;

/// How the panic of a failed assertion begins. A server exits on such a panic, in any thread.
pub const BROKEN: &str = "broken invariant";

/// `e2e/mixed-build.toml` sets this variable for the compiler, because a test does not choose the
/// environment of a pod.
const IS_TEST_BUILD: bool = cfg!(debug_assertions) || option_env!("BALLAST_TEST_BUILD").is_some();

static ASSERTS_ALL: LazyLock<bool> = LazyLock::new(|| {
    std::env::var_os("BALLAST_ASSERT_ALL").map_or(IS_TEST_BUILD, |value| value == "1")
});

/// Whether [`assert_in_tests!`](crate::assert_in_tests) is on.
#[inline]
pub fn asserts_all() -> bool {
    *ASSERTS_ALL
}

/// Panics unless the rule holds. The message states the rule, and then the values.
#[macro_export]
macro_rules! assert_always {
    ($holds:expr, $($rule:tt)+) => {
        assert!($holds, "{}: {}", $crate::invariant::BROKEN, format_args!($($rule)+))
    };
}

/// Like [`assert_always!`], but a release does not evaluate it without `BALLAST_ASSERT_ALL=1`.
#[macro_export]
macro_rules! assert_in_tests {
    ($($arguments:tt)+) => {
        if $crate::invariant::asserts_all() {
            $crate::assert_always!($($arguments)+);
        }
    };
}
