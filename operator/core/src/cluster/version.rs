//! Reads Ballast releases from image tags, and decides which may follow which.

pub use ballast_text::release::{FLOOR, is_below_floor, minor};

/// The tag of an image reference.
pub fn image_tag(image: &str) -> Option<&str> {
    let name = image.split('@').next()?.rsplit('/').next()?;
    Some(name.split_once(':')?.1)
}

/// Whether a tag or a printed release is a version number.
pub fn is_release(text: &str) -> bool {
    minor(text).is_some()
}

/// Whether a member may go from one release to another: within a minor release, or to the next one.
/// A text that is not a version number is not judged.
pub fn may_follow(from: &str, to: &str) -> bool {
    let (Some((major, from)), Some(to)) = (minor(from), minor(to)) else {
        return true;
    };
    [(major, from), (major, from + 1), (major + 1, 0)].contains(&to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_takes_one_minor_release_at_a_time() {
        for to in ["0.7.0", "0.7.9", "v0.8.0", "1.0.0-rc.1"] {
            assert!(may_follow("0.7.3", to), "{to}");
        }
        for to in ["0.6.0", "0.9.0", "1.1.0", "2.0.0"] {
            assert!(!may_follow("0.7.3", to), "{to}");
        }
    }

    /// A release that skipped a number would strand every store of the one before it.
    #[test]
    fn the_previous_release_may_be_updated_to_this_one() {
        assert!(may_follow("0.6.0", env!("CARGO_PKG_VERSION")));
    }

    #[test]
    fn a_port_or_a_digest_is_not_a_tag() {
        assert_eq!(image_tag("example.com:5000/ballast@sha256:00"), None);
        let tagged = "example.com:5000/ballast:0.6.2@sha256:00";
        assert_eq!(image_tag(tagged), Some("0.6.2"));
    }
}
