//! Asks a member what fills it, and reads from its status how old its history is.

use ballast_api::ballast::v1::UsageRequest;
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::supervision::status as metadata;
use ballast_text::escape_controls;
use tonic::Status;
use tonic::transport::Channel;

use crate::crd::{PrefixQuotaStatus, PrefixUsage};

const PREFIXES_MAX: u32 = 5;
/// A longer prefix is cut, because it ends up in conditions and events.
const PREFIX_BYTES_MAX: usize = 160;

/// What a member has seen of compactions since it started. `ballast_api::supervision` describes
/// each figure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub compact_revision: i64,
    /// The ages of the oldest and the newest revision; 0 without any.
    pub oldest_secs: i64,
    pub newest_secs: i64,
    /// The time since kube-apiserver began a compaction.
    pub api_server_secs: Option<i64>,
    /// The revision and the age of the last compaction that a client sent to this member.
    pub requested: Option<(i64, i64)>,
}

impl History {
    pub(super) fn read(number: impl Fn(&str) -> Option<i64>) -> Option<Self> {
        Some(Self {
            compact_revision: number(metadata::COMPACT_REVISION)?,
            oldest_secs: number(metadata::HISTORY_SECONDS).unwrap_or(0),
            newest_secs: number(metadata::IDLE_SECONDS).unwrap_or(0),
            api_server_secs: number(metadata::COMPACT_KEY_SECONDS),
            requested: number(metadata::CLIENT_COMPACT_REVISION)
                .zip(number(metadata::CLIENT_COMPACT_SECONDS)),
        })
    }
}

/// What fills a store. It names no namespace and no object. Sizes are before compression.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Of all revisions of all keys.
    pub bytes: i64,
    /// Of the current versions.
    pub live_bytes: i64,
    /// The largest, largest first.
    pub prefixes: Vec<PrefixUsage>,
    pub quotas: Vec<PrefixQuotaStatus>,
}

pub(super) async fn read(channel: Channel) -> Result<Usage, Status> {
    let request = UsageRequest {
        by_resource: true,
        limit: PREFIXES_MAX,
        ..UsageRequest::default()
    };
    let usage = InsightClient::new(channel).usage(request).await?;
    let usage = usage.into_inner();
    let prefixes = usage.prefixes.iter().map(|row| {
        let mut prefix = escape_controls(String::from_utf8_lossy(&row.prefix).into_owned());
        prefix.truncate(prefix.floor_char_boundary(PREFIX_BYTES_MAX));
        PrefixUsage {
            prefix,
            keys: row.keys as i64,
            bytes: row.bytes as i64,
            live_bytes: row.live_bytes as i64,
        }
    });
    let quotas = usage.quotas.iter().map(|row| PrefixQuotaStatus {
        prefix: escape_controls(row.rule.clone()),
        used_percent: row.used_percent as i64,
    });
    let total = usage.total.clone().unwrap_or_default();
    Ok(Usage {
        bytes: total.bytes as i64,
        live_bytes: total.live_bytes as i64,
        prefixes: prefixes.collect(),
        quotas: quotas.collect(),
    })
}
