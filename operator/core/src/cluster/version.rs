//! Reads Ballast releases from image tags, and decides which may follow which.
//!
//! Releases 7e08721 and cc67d14 both report 0.2.0, so that number says nothing about features.

use ballast_text::release::minor;

/// The release of a member that does not report one.
pub const FIRST_RELEASE: &str = "0.1.0";

/// The tag of an image reference.
pub fn image_tag(image: &str) -> Option<&str> {
    let name = image.split('@').next()?.rsplit('/').next()?;
    Some(name.split_once(':')?.1)
}

/// Whether the tag names release 0.1, which cannot restrict the operator's certificate.
pub fn is_first_release(image: &str) -> bool {
    image_tag(image).and_then(minor) == Some((0, 1))
}

/// Whether a tag or a printed release is a version number.
pub fn is_release(text: &str) -> bool {
    minor(text).is_some()
}

/// Whether a member may go from one release to another: within a minor release, or to the next one.
/// Release 0.3 runs beside 0.1 too, so nobody has to build 0.2 only to pass through it.
/// A text that is not a version number is not judged.
pub fn may_follow(from: &str, to: &str) -> bool {
    let (Some((major, from)), Some(to)) = (minor(from), minor(to)) else {
        return true;
    };
    [(major, from), (major, from + 1), (major + 1, 0)].contains(&to)
        || ((major, from), to) == ((0, 1), (0, 3))
}

/// Whether members of this release are known not to compare their data with the others'.
pub fn compares_no_data(release: &str) -> bool {
    minor(release).is_some_and(|minor| minor < (0, 4))
}

/// Whether members of this release are known to lack `--await-role`.
pub fn lacks_gate(release: &str) -> bool {
    minor(release).is_some_and(|minor| minor < (0, 5))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_takes_one_minor_release_at_a_time() {
        for to in ["0.2.0", "0.2.9", "v0.3.0", "1.0.0-rc.1"] {
            assert!(may_follow("0.2.3", to), "{to}");
        }
        for to in ["0.1.0", "0.4.0", "1.1.0", "2.0.0"] {
            assert!(!may_follow("0.2.3", to), "{to}");
        }
    }

    #[test]
    fn the_first_release_may_skip_only_the_second() {
        assert!(may_follow(FIRST_RELEASE, "0.2.0") && may_follow(FIRST_RELEASE, "0.3.0"));
        assert!(!may_follow(FIRST_RELEASE, "0.4.0") && !may_follow("0.3.0", FIRST_RELEASE));
    }

    /// A release that skipped a number would strand every store of the one before it.
    #[test]
    fn the_previous_release_may_be_updated_to_this_one() {
        assert!(may_follow("0.6.0", env!("CARGO_PKG_VERSION")));
    }

    #[test]
    fn a_port_or_a_digest_is_not_a_tag() {
        assert_eq!(image_tag("example.com:5000/ballast@sha256:00"), None);
        assert!(is_first_release("example.com:5000/ballast:0.1.2@sha256:00"));
        assert!(!is_first_release("ballast:0.10.0"));
    }
}
