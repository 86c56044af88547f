//! Parses and compares the versions that members agree on, which are etcd's API levels.
//!
//! Not here: deciding the cluster version (`jobs/cluster_version.rs`), and the formats on disk
//! (docs/internals/format.md).

use std::fmt;
use std::sync::LazyLock;

use ballast_api::API_VERSION;

use crate::runtime::test_seams;

/// The part of a version that matters between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u64,
    pub minor: u64,
}

impl Version {
    /// Reads "3.7" or a semantic version: "3.7.0", "3.7.0-rc.1+build".
    pub fn parse(text: &str) -> Option<Self> {
        let core = without_label(without_label(text, '+')?, '-')?;
        let numbers: Option<Vec<u64>> = core.split('.').map(|part| part.parse().ok()).collect();
        match numbers?[..] {
            [major, minor] if core == text => Some(Self { major, minor }),
            [major, minor, _] => Some(Self { major, minor }),
            _ => None,
        }
    }

    /// The version of this build.
    pub fn own() -> Self {
        static OWN: LazyLock<Version> = LazyLock::new(|| {
            let pretended = test_seams::pretended_version();
            let pretended = pretended.and_then(|text| Version::parse(&text));
            let own = || Version::parse(API_VERSION).expect("the API version is a version");
            pretended.unwrap_or_else(own)
        });
        *OWN
    }

    /// The only allowed downgrade target: the previous minor version.
    fn one_down(self) -> Option<Self> {
        Some(Self {
            minor: self.minor.checked_sub(1)?,
            ..self
        })
    }

    /// "3.7", the form used in responses.
    pub fn short(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }
}

/// The cluster version, held here, is higher than this build's. The text is etcd's.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "invalid downgrade; server version is lower than determined cluster version \
     (current-server-version {own}, determined-cluster-version {0})",
    own = Version::own()
)]
pub struct TooOld(pub Version);

/// Cuts off the pre-release or build label that follows `mark`. None when the label is malformed.
fn without_label(text: &str, mark: char) -> Option<&str> {
    let (rest, label) = text.split_once(mark).unwrap_or((text, ""));
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    (label.is_empty() || label.split('.').all(is_word)).then_some(rest)
}

/// "3.7.0", the form that is stored.
impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}

/// True when `target` is the minor version just below `from`.
pub(crate) fn is_downgrade(from: Version, target: Version) -> bool {
    from.one_down() == Some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_two_numbers_or_semantic() {
        for (text, expected) in [
            ("3.7", Some("3.7.0")),
            ("3.7.3", Some("3.7.0")),
            ("3.6.0-rc.1", Some("3.6.0")),
            ("3.6.4+k3s-1", Some("3.6.0")),
            ("3.6.0-alpha.0+git", Some("3.6.0")),
            ("3.6-rc.1", None),
            ("3.6.0-rc..1", None),
            ("v3.6.0", None),
            ("3", None),
            ("3.x", None),
            ("3.7.3.1", None),
            ("", None),
        ] {
            let got = Version::parse(text).map(|version| version.to_string());
            assert_eq!(got.as_deref(), expected, "{text}");
        }
    }
}
