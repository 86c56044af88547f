//! Defines etcd's feature gates and parses `--feature-gates`.
//!
//! etcd: server/features, pkg/featuregate.

use std::collections::HashMap;

use super::syntax::parse_bool;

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
    const fn gate(self) -> Gate {
        match self {
            Stage::Alpha => ALL_ALPHA,
            Stage::Beta => ALL_BETA,
        }
    }
}

/// A feature gate. Code refers to one by its constant, so a misspelt name does not compile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate {
    pub name: &'static str,
    pub stage: Stage,
    pub default: bool,
}

const fn gate(name: &'static str, stage: Stage, default: bool) -> Gate {
    Gate {
        name,
        stage,
        default,
    }
}

pub(crate) const STOP_GRPC_SERVICE_ON_DEFRAG: Gate =
    gate("StopGRPCServiceOnDefrag", Stage::Alpha, false);
pub(crate) const TXN_MODE_WRITE_WITH_SHARED_BUFFER: Gate =
    gate("TxnModeWriteWithSharedBuffer", Stage::Beta, true);
pub(crate) const INITIAL_CORRUPT_CHECK: Gate = gate("InitialCorruptCheck", Stage::Alpha, false);
pub(crate) const COMPACT_HASH_CHECK: Gate = gate("CompactHashCheck", Stage::Alpha, false);
/// The only default that differs from etcd's.
pub(crate) const LEASE_CHECKPOINT: Gate = gate("LeaseCheckpoint", Stage::Alpha, true);
pub(crate) const LEASE_CHECKPOINT_PERSIST: Gate =
    gate("LeaseCheckpointPersist", Stage::Alpha, false);
pub(crate) const SET_MEMBER_LOCAL_ADDR: Gate = gate("SetMemberLocalAddr", Stage::Alpha, false);
pub(crate) const ALL_ALPHA: Gate = gate("AllAlpha", Stage::Alpha, false);
pub(crate) const ALL_BETA: Gate = gate("AllBeta", Stage::Beta, false);

/// All gates. Several are accepted but have no effect; the manual says which.
pub(crate) const GATES: &[Gate] = &[
    STOP_GRPC_SERVICE_ON_DEFRAG,
    INITIAL_CORRUPT_CHECK,
    COMPACT_HASH_CHECK,
    TXN_MODE_WRITE_WITH_SHARED_BUFFER,
    LEASE_CHECKPOINT,
    LEASE_CHECKPOINT_PERSIST,
    SET_MEMBER_LOCAL_ADDR,
    gate("FastLeaseKeepAlive", Stage::Beta, true),
    gate("PriorityRequest", Stage::Alpha, false),
    // This one is from etcd 3.8. A defragmentation never blocks here, whatever the gate says.
    gate("NonBlockingDefrag", Stage::Beta, true),
    ALL_ALPHA,
    ALL_BETA,
];

/// Parses `Name=true,Other=false` and returns all enabled gates, defaults included.
pub(crate) fn parse(text: &str) -> Result<Vec<Gate>, String> {
    let mut given = HashMap::new();
    let parts = text.split(',').map(str::trim);
    for part in parts.filter(|part| !part.is_empty()) {
        let (name, value) = part
            .split_once('=')
            .ok_or_else(|| format!("missing bool value for {part}"))?;
        let (name, value) = (name.trim(), value.trim());
        let on = parse_bool(value).ok_or_else(|| format!("invalid value of {name}: {value}"))?;
        if !GATES.iter().any(|gate| gate.name == name) {
            return Err(format!("unrecognized feature gate: {name}"));
        }
        given.insert(name, on);
    }
    let on = GATES.iter().filter(|gate| {
        let set = given.get(gate.name).or(given.get(gate.stage.gate().name));
        *set.unwrap_or(&gate.default)
    });
    Ok(on.copied().collect())
}

/// Whether the text of `--feature-gates` sets this gate by its own name.
pub(crate) fn is_named(text: &str, gate: Gate) -> bool {
    let mut entries = text.split(',').filter_map(|part| part.split_once('='));
    entries.any(|(name, _)| name.trim() == gate.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enabled(text: &str) -> Vec<&'static str> {
        parse(text).unwrap().iter().map(|gate| gate.name).collect()
    }

    #[test]
    fn only_known_gates_can_be_set() {
        assert_eq!(
            enabled("FastLeaseKeepAlive=false,NonBlockingDefrag=false"),
            ["TxnModeWriteWithSharedBuffer", "LeaseCheckpoint"]
        );
        assert!(parse("Nope=true").is_err());
    }

    #[test]
    fn a_stage_sets_the_gates_that_are_not_named() {
        assert_eq!(enabled("AllBeta=false"), ["LeaseCheckpoint"]);
        for text in [
            "AllAlpha=true,CompactHashCheck=false",
            "CompactHashCheck=false,AllAlpha=true",
        ] {
            let on = enabled(text);
            assert!(on.contains(&"InitialCorruptCheck"), "{text}");
            assert!(!on.contains(&"CompactHashCheck"), "{text}");
        }
    }
}
