//! Reads the number of a release, and names the oldest release whose programs run beside this one.
//!
//! The floor concerns running programs only. The data of every release opens.

/// The floor: the oldest release whose members may be peers of this one's, and whose running stores
/// the operator manages.
pub const FLOOR: &str = "0.6.0";

/// The major and the minor number of a release. None if the text is not a version number.
pub fn minor(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release
        .trim_start_matches('v')
        .split('.')
        .map(|number| number.parse::<u16>().ok());
    Some((numbers.next()??.into(), numbers.next()??.into()))
}

/// Whether a release is older than the floor. A text that is not a version number is not.
pub fn is_below_floor(release: &str) -> bool {
    minor(release).is_some_and(|release| Some(release) < minor(FLOOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_version_number_can_be_below_the_floor() {
        for release in ["0.1.0", "v0.5.9", "0.5.0-rc.1"] {
            assert!(is_below_floor(release), "{release}");
        }
        for release in [
            FLOOR,
            env!("CARGO_PKG_VERSION"),
            "0.10.0",
            "1.0.0",
            "latest",
            "",
        ] {
            assert!(!is_below_floor(release), "{release}");
        }
    }
}
