//! The two environment variables that exist for tests alone. Unless they are set, nothing changes.

use std::io::Write as _;
use std::sync::LazyLock;

use http::Uri;

static HTTP2_DEBUG: LazyLock<bool> =
    LazyLock::new(|| std::env::var("GODEBUG").is_ok_and(|value| has_http2_debug(&value)));

fn has_http2_debug(value: &str) -> bool {
    value.split(',').any(|part| part == "http2debug=2")
}

/// `BALLAST_PRETEND_VERSION` makes a build report another version, for tests of rolling upgrades.
pub(crate) fn pretended_version() -> Option<String> {
    std::env::var("BALLAST_PRETEND_VERSION").ok()
}

/// With `GODEBUG=http2debug=2`, prints a call's authority as Go's HTTP/2 server does. etcd's tests
/// read that line to see what clients send.
pub(crate) fn print_authority(uri: &Uri) {
    if !*HTTP2_DEBUG {
        return;
    }
    if let Some(authority) = uri.authority() {
        // Bypasses the log to keep Go's format. A failed write has nowhere to be reported.
        let _ = writeln!(
            std::io::stderr().lock(),
            "http2: decoded hpack field header field \":authority\" = {:?}",
            authority.as_str()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http2_debug_may_be_any_item_of_godebug() {
        assert!(has_http2_debug("http2debug=2"));
        assert!(has_http2_debug("gctrace=1,http2debug=2"));
        for value in ["", "http2debug=1", "http2debug=22"] {
            assert!(!has_http2_debug(value), "{value}");
        }
    }
}
