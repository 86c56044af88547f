//! Words what members report as slow, for their logs, `ballast doctor` and the operator.

use std::collections::BTreeMap;
use std::fmt;

use ballast_api::ballast::v1::Slowness;
use ballast_api::ballast::v1::slowness::Cause;

use crate::escape_controls;

/// One slow disk, link or name look-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub cause: Cause,
    /// Names the members and the cause. It has no figure, so it lasts as long as the cause.
    pub text: String,
    took_us: Option<u64>,
}

impl Finding {
    pub fn new(member: &str, slowness: &Slowness) -> Self {
        let (member, peer) = (member.to_owned(), slowness.peer.clone());
        let (member, peer) = (escape_controls(member), escape_controls(peer));
        // Both ends of a link report it.
        let (one, other) = ((&member).min(&peer), (&member).max(&peer));
        let (cause, took_us) = (slowness.cause(), slowness.took_us);
        let text = match (cause, took_us) {
            (Cause::Disk, Some(_)) => format!("the disk of {member} is slow"),
            (Cause::Disk, None) => format!("the disk of {member} hangs"),
            (Cause::Link, Some(_)) => format!("the link between {one} and {other} is slow"),
            (Cause::Link, None) => {
                format!("the link between {one} and {other} passes heartbeats but no data")
            }
            (Cause::NameLookup, Some(_)) => {
                format!("{member} is slow to look up the name of {peer}")
            }
            (Cause::NameLookup, None) => format!("{member} cannot look up the name of {peer}"),
        };
        Self {
            cause,
            text,
            took_us,
        }
    }

    /// The findings in what each member reports: disks first, and each link once.
    pub fn all<'a>(reports: impl IntoIterator<Item = (&'a str, &'a [Slowness])>) -> Vec<Self> {
        let mut all = BTreeMap::new();
        for (member, slow) in reports {
            for finding in slow.iter().map(|slowness| Self::new(member, slowness)) {
                all.insert((finding.cause, finding.text.clone()), finding);
            }
        }
        all.into_values().collect()
    }

    /// Whether it is worse than slow, so that no timeout helps.
    pub fn has_stopped(&self) -> bool {
        self.took_us.is_none()
    }

    /// What to look at first.
    pub fn advice(&self) -> &'static str {
        match (self.cause, self.took_us) {
            (Cause::Disk, _) => "check the disk's limits and what else writes to it",
            (Cause::Link, Some(_)) => "check the network and the load of both machines",
            (Cause::Link, None) => "check the MTU of both machines",
            (Cause::NameLookup, _) => "check the name server",
        }
    }
}

/// The text with its figure.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.cause {
            Cause::Disk => "sync",
            Cause::Link => "round trip",
            Cause::NameLookup => "look-up",
        };
        match self.took_us {
            Some(took) => write!(f, "{}: a {what} takes {}", self.text, milliseconds(took)),
            None => f.write_str(&self.text),
        }
    }
}

/// The cause as a label of a metric, and as a field of a log line.
pub fn label(cause: Cause) -> &'static str {
    match cause {
        Cause::Disk => "disk",
        Cause::Link => "link",
        Cause::NameLookup => "name_lookup",
    }
}

/// Microseconds as milliseconds, with one decimal place below 10.
pub fn milliseconds(micros: u64) -> String {
    let places = usize::from(micros < 9950);
    format!("{:.places$} ms", micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow(cause: Cause, peer: &str, took_us: Option<u64>) -> Slowness {
        Slowness {
            cause: cause.into(),
            peer: peer.to_owned(),
            took_us,
        }
    }

    #[test]
    fn disks_come_first_a_link_is_named_once_and_names_stay_text() {
        let first = [
            slow(Cause::NameLookup, "c\x1b", None),
            slow(Cause::Link, "b", Some(300_000)),
        ];
        let second = [
            slow(Cause::Link, "a", Some(300_400)),
            slow(Cause::Disk, "", Some(450_000)),
        ];
        let all = Finding::all([("a", &first[..]), ("b", &second[..])]);
        let all: Vec<String> = all.iter().map(Finding::to_string).collect();
        assert_eq!(all.len(), 3, "{all:?}");
        assert_eq!(all[0], "the disk of b is slow: a sync takes 450 ms");
        assert_eq!(
            all[1],
            "the link between a and b is slow: a round trip takes 300 ms"
        );
        assert!(all[2].starts_with("a cannot look up the name of c") && !all[2].contains('\x1b'));
        assert_eq!([140, 9960].map(milliseconds), ["0.1 ms", "10 ms"]);
    }
}
