//! Defines etcd's feature gates and parses `--feature-gates`.
//!
//! etcd: server/features, pkg/featuregate.

use std::collections::HashMap;

use super::values::parse_bool;

/// How mature a gate's feature is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Alpha,
    Beta,
}

impl Stage {
    /// The label value in the metric `etcd_server_feature_enabled`.
    pub const fn label(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
        }
    }

    /// The gate that sets every gate of this stage that is not set by name.
    const fn gate(self) -> &'static str {
        match self {
            Stage::Alpha => "AllAlpha",
            Stage::Beta => "AllBeta",
        }
    }
}

/// Name, stage and default. The defaults are etcd's but for one: `LeaseCheckpoint` is on here.
pub const GATES: &[(&str, Stage, bool)] = &[
    ("StopGRPCServiceOnDefrag", Stage::Alpha, false),
    ("InitialCorruptCheck", Stage::Alpha, false),
    ("CompactHashCheck", Stage::Alpha, false),
    ("TxnModeWriteWithSharedBuffer", Stage::Beta, true),
    ("LeaseCheckpoint", Stage::Alpha, true),
    ("LeaseCheckpointPersist", Stage::Alpha, false),
    ("SetMemberLocalAddr", Stage::Alpha, false),
    ("FastLeaseKeepAlive", Stage::Beta, true),
    ("PriorityRequest", Stage::Alpha, false),
    ("AllAlpha", Stage::Alpha, false),
    ("AllBeta", Stage::Beta, false),
];

/// Parses `Name=true,Other=false` and returns all enabled gates, defaults included.
pub fn parse(text: &str) -> Result<Vec<&'static str>, String> {
    let mut given = HashMap::new();
    let parts = text.split(',').map(str::trim);
    for part in parts.filter(|part| !part.is_empty()) {
        let (name, value) = part
            .split_once('=')
            .ok_or_else(|| format!("missing bool value for {part}"))?;
        let (name, value) = (name.trim(), value.trim());
        let on = parse_bool(value).ok_or_else(|| format!("invalid value of {name}: {value}"))?;
        if !GATES.iter().any(|(known, ..)| *known == name) {
            return Err(format!("unrecognized feature gate: {name}"));
        }
        given.insert(name, on);
    }
    let on = GATES.iter().filter(|(name, stage, default)| {
        let set = given.get(name).or(given.get(stage.gate()));
        *set.unwrap_or(default)
    });
    Ok(on.map(|(name, ..)| *name).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_gates_can_be_set() {
        assert_eq!(
            parse("FastLeaseKeepAlive=false").unwrap(),
            ["TxnModeWriteWithSharedBuffer", "LeaseCheckpoint"]
        );
        assert!(parse("Nope=true").is_err());
    }

    #[test]
    fn a_stage_sets_the_gates_that_are_not_named() {
        assert_eq!(parse("AllBeta=false").unwrap(), ["LeaseCheckpoint"]);
        for text in [
            "AllAlpha=true,CompactHashCheck=false",
            "CompactHashCheck=false,AllAlpha=true",
        ] {
            let on = parse(text).unwrap();
            assert!(on.contains(&"InitialCorruptCheck"), "{text}");
            assert!(!on.contains(&"CompactHashCheck"), "{text}");
        }
    }
}
