//! Defines the sections of a StoreCluster that control how members are updated and replaced.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How changes are rolled out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateSpec {
    /// Rolling restarts one member at a time, which interrupts a store of one member. Surge grows
    /// that store to three members for the update. Defaults to `Rolling`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strategy: Option<UpdateStrategy>,

    /// Seconds for which all other members must have been ready before a member is restarted.
    /// Defaults to `10`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86400))]
    pub soak_seconds: Option<i32>,

    /// If `backup` is set, a new image waits for a backup that is at most this old. 0 needs no
    /// backup. Defaults to `3600`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub backup_max_age_seconds: Option<i32>,

    /// Allows a release that is older, or more than one minor release newer, than the running one.
    /// A release before 0.6.0 is refused all the same. Defaults to `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_any_version: Option<bool>,
}

/// Whether a single member is restarted alone or with temporary members beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum UpdateStrategy {
    Rolling,
    Surge,
}

/// When members are replaced.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RepairSpec {
    /// Automatic replaces a member whose data is lost. Manual only reports it. Defaults to
    /// `Automatic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<RepairMode>,

    /// Seconds to wait before replacing a member whose volume is on a deleted node. Defaults to
    /// `300`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub replacement_delay_seconds: Option<i32>,

    /// Seconds without progress after which a learner is removed and added again. Must cover the
    /// transfer of the database. Defaults to `900`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 10))]
    pub learner_deadline_seconds: Option<i32>,
}

/// Whether the operator replaces lost members by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RepairMode {
    Automatic,
    Manual,
}
