//! Parses `--auto-defrag`, the rule for automatic defragmentation.
//!
//!     off
//!     size=100MiB,free=45%,interval=10m      an omitted part has the value shown
//!
//! The parts and their defaults match the operator's `defragmentation` (minSize,
//! minFreeRatioPercent, minIntervalSeconds). Not here: applying the rule (`defrag/rule.rs`).

use std::time::Duration;

use ballast_text::{duration, size};

/// A member defragments when its database reaches both the size and the free percentage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AutoDefrag {
    pub size_min_bytes: u64,
    pub free_min_percent: u64,
    /// The minimum time from the end of one defragmentation to the start of the next.
    pub interval: Duration,
}

impl Default for AutoDefrag {
    fn default() -> Self {
        Self {
            size_min_bytes: 100 << 20,
            free_min_percent: 45,
            interval: Duration::from_mins(10),
        }
    }
}

/// None for `off`.
pub(crate) fn parse(text: &str) -> Result<Option<AutoDefrag>, String> {
    if text.trim() == "off" {
        return Ok(None);
    }
    let mut rule = AutoDefrag::default();
    for part in text.split(',').map(str::trim) {
        let (name, value) = part.split_once('=').ok_or_else(|| {
            format!("\"{part}\" is neither off nor size=BYTES, free=PERCENT% or interval=TIME")
        })?;
        let bad = |why: String| format!("invalid {name}: {why}");
        match name {
            "size" => rule.size_min_bytes = size::parse(value).map_err(bad)?,
            "free" => {
                rule.free_min_percent = value
                    .strip_suffix('%')
                    .unwrap_or(value)
                    .parse()
                    .ok()
                    .filter(|percent| (1..=99).contains(percent))
                    .ok_or_else(|| bad(format!("{value:?} is not from 1% to 99%")))?;
            }
            "interval" => rule.interval = duration::positive(value).map_err(bad)?,
            _ => {
                return Err(format!(
                    "unknown part \"{name}\": write size, free or interval"
                ));
            }
        }
    }
    Ok(Some(rule))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags;

    #[test]
    fn a_rule_is_off_or_parts_with_defaults() {
        let rule = |mib: u64, percent, secs| {
            Ok(Some(AutoDefrag {
                size_min_bytes: mib << 20,
                free_min_percent: percent,
                interval: Duration::from_secs(secs),
            }))
        };
        for (text, expected) in [
            ("off", Ok(None)),
            (flags::AUTO_DEFRAG.default, Ok(Some(AutoDefrag::default()))),
            ("size=1GiB", rule(1024, 45, 600)),
            ("free=60", rule(100, 60, 600)),
            ("interval=1h30m, size=2097152, free=5%", rule(2, 5, 5400)),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
        for text in [
            "",
            "on",
            "size=",
            "size=1XiB",
            "size=99999999999TiB",
            "free=0%",
            "free=100%",
            "free=x",
            "interval=0",
            "interval=5",
            "speed=1",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
