//! Defines the fields of a StoreCluster that concern its space: growth, quotas, compaction, usage.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{listed_size_schema, size_rule, size_schema};

/// Limits of the automatic expansion of the data volumes.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AutoGrowSpec {
    /// Size beyond which no volume is expanded. At least `storage.size`.
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub max_size: Quantity,

    /// Growth of each expansion, in percent of the current size. Defaults to 50.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 10, max = 400))]
    pub step_percent: Option<i32>,

    /// Minimum seconds between two expansions, which clouds limit. Defaults to 21600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 604_800))]
    pub min_interval_seconds: Option<i32>,
}

fn prefix_rule() -> kube::core::Rule {
    let plain = "[^*,=/[:space:]\\x22\\x27]*";
    kube::core::Rule::new(format!("self.matches(r'^(([*]|{plain})/)*{plain}$')")).message(
        "must be a prefix such as /registry/events/ or /*/, with * only as a whole segment, and \
         without commas, quotes, spaces or =",
    )
}

/// A quota for the keys with one prefix.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PrefixQuotaSpec {
    /// A key prefix, such as `/registry/events/`. A `*` matches one path segment, and each match
    /// gets its own quota.
    #[schemars(length(min = 1, max = 256))]
    #[x_kube(validation = prefix_rule())]
    pub prefix: String,

    /// Size of the current keys and values, such as `512Mi` or `1G`. Their history may take three
    /// times as much.
    #[schemars(schema_with = "listed_size_schema")]
    pub size: Quantity,
}

/// The use of a prefix's quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PrefixQuotaStatus {
    /// The prefix in the spec. With a `*`, the fullest match is reported.
    pub prefix: String,
    /// Percentage used of the quota or of the limit on history, whichever is higher.
    pub used_percent: i64,
}

/// Who compacts a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CompactionStatus {
    /// ApiServer, Store (by `spec.compaction`), Client (any other), Both (the store and one of the
    /// others) or Nobody.
    pub owner: String,
    /// The revision of the last compaction, or 0.
    pub revision: i64,
}

/// Values of [`CompactionStatus::owner`], and reasons of the condition Compacting.
pub mod owner {
    pub const API_SERVER: &str = "ApiServer";
    pub const STORE: &str = "Store";
    pub const CLIENT: &str = "Client";
    pub const BOTH: &str = "Both";
    pub const NOBODY: &str = "Nobody";
}

/// What filled a store at one moment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsageStatus {
    /// Time of the measurement.
    pub time: Time,
    /// The five largest prefixes, largest first.
    pub prefixes: Vec<PrefixUsage>,
}

/// The keys of one Kubernetes resource, or other keys with the same first segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PrefixUsage {
    /// Such as `/registry/configmaps/`. Empty for the keys that have no prefix.
    pub prefix: String,
    /// Keys that exist.
    pub keys: i64,
    /// Size of all revisions of the prefix's keys, before compression.
    pub bytes: i64,
    /// The part of `bytes` in current versions. A compaction frees the rest.
    pub live_bytes: i64,
}

impl PrefixUsage {
    /// The prefix as a message names it.
    pub fn name(&self) -> &str {
        match self.prefix.as_str() {
            "" => "keys without a prefix",
            prefix => prefix,
        }
    }
}
