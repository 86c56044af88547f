//! The rows of `ballast top` and `kubectl ballast top`, which are also their JSON.
//!
//! Not here: asking the members, aligning the columns, and the unit of sizes.

use std::collections::BTreeSet;

use ballast_api::ballast::v1::{self, usage_request::Order};
use ballast_api::etcdserverpb::StatusResponse;
use serde::Serialize;

/// An alarm of the cluster, as Status lists it among its errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm<'a> {
    /// `NOSPACE` or `CORRUPT`.
    pub name: &'a str,
    /// 0 if the alarm blames no member.
    pub member_id: u64,
}

impl<'a> Alarm<'a> {
    /// Reads the texts like `memberID:7 alarm:NOSPACE`. Unlike the Alarm call, Status needs no
    /// quorum.
    pub fn all(status: &'a StatusResponse) -> impl Iterator<Item = Self> {
        status.errors.iter().filter_map(|error| {
            let field = |name: &str| error.split(' ').find_map(|word| word.strip_prefix(name));
            Some(Self {
                name: field("alarm:").filter(|name| !name.is_empty())?,
                member_id: field("memberID:")
                    .and_then(|id| id.parse().ok())
                    .unwrap_or(0),
            })
        })
    }
}

/// A member's database against its quota, and the alarms.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Space {
    database_bytes: u64,
    in_use_bytes: u64,
    /// None if the quota is switched off.
    quota_bytes: Option<u64>,
    alarms: BTreeSet<String>,
}

impl Space {
    pub fn new(status: &StatusResponse) -> Self {
        let alarms = Alarm::all(status).map(|alarm| literal(alarm.name.as_bytes()));
        Self {
            database_bytes: status.db_size.unsigned_abs(),
            in_use_bytes: status.db_size_in_use.unsigned_abs(),
            quota_bytes: (status.db_size_quota > 0).then_some(status.db_size_quota.unsigned_abs()),
            alarms: alarms.collect(),
        }
    }

    /// Such as `1.9 MB, 1.5 MB in use (75% of the quota of 2.0 MB)`.
    pub fn sizes(&self, size: fn(u64) -> String) -> String {
        let share = match self.quota_bytes {
            Some(quota) => {
                let percent = self.in_use_bytes.saturating_mul(100) / quota;
                format!("{percent}% of the quota of {}", size(quota))
            }
            None => "no quota".to_owned(),
        };
        let (database, in_use) = (size(self.database_bytes), size(self.in_use_bytes));
        format!("{database}, {in_use} in use ({share})")
    }

    /// Names the alarms, if there are any.
    pub fn alarm(&self) -> Option<String> {
        let names: Vec<_> = self.alarms.iter().map(String::as_str).collect();
        let text = format!(
            "Alarm: {}, so the store refuses writes",
            names.join(" and ")
        );
        (!names.is_empty()).then_some(text)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Sort {
    Size,
    Keys,
    Revisions,
    Writes,
    Written,
}

impl Sort {
    pub fn order(self) -> Order {
        match self {
            Self::Size => Order::Bytes,
            Self::Keys => Order::Keys,
            Self::Revisions => Order::Revisions,
            Self::Writes => Order::Writes,
            Self::Written => Order::WrittenBytes,
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Prefix {
    #[serde(rename = "prefix")]
    name: String,
    bytes: u64,
    live_bytes: u64,
    keys: u64,
    revisions: u64,
    writes_per_second: f64,
    written_bytes_per_second: f64,
}

impl Prefix {
    pub const HEADER: [&str; 7] = [
        "SIZE",
        "LIVE",
        "KEYS",
        "REVISIONS",
        "WRITES/S",
        "WRITTEN/S",
        "PREFIX",
    ];

    /// The prefixes, and then their total.
    pub fn rows(usage: &v1::UsageResponse) -> Vec<Self> {
        let row = |row: &v1::PrefixUsage, name: String| Self {
            name,
            bytes: row.bytes,
            live_bytes: row.live_bytes,
            keys: row.keys,
            revisions: row.revisions,
            writes_per_second: row.writes as f64 / usage.window_seconds,
            written_bytes_per_second: row.written_bytes as f64 / usage.window_seconds,
        };
        let rows = usage.prefixes.iter().map(|one| {
            let name = match &one.prefix[..] {
                [] => "(no prefix)".to_owned(),
                prefix => literal(prefix),
            };
            row(one, name + if one.merged { " (merged)" } else { "" })
        });
        let total = usage.total.iter().map(|total| match usage.omitted {
            0 => row(total, "(total)".to_owned()),
            omitted => row(total, format!("(total, with {omitted} not shown)")),
        });
        rows.chain(total).collect()
    }

    pub fn cells(&self, size: fn(u64) -> String) -> [String; 7] {
        [
            size(self.bytes),
            size(self.live_bytes),
            self.keys.to_string(),
            self.revisions.to_string(),
            format!("{:.1}", self.writes_per_second),
            size(self.written_bytes_per_second as u64),
            self.name.clone(),
        ]
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Key {
    #[serde(rename = "key")]
    name: String,
    bytes: u64,
    live_bytes: u64,
    revisions: u64,
}

impl Key {
    pub const HEADER: [&str; 4] = ["SIZE", "LIVE", "REVISIONS", "KEY"];

    /// The largest keys, for a request that has asked for them.
    pub fn rows(usage: &v1::UsageResponse) -> Vec<Self> {
        let rows = usage.largest_keys.iter().map(|row| Self {
            name: literal(&row.prefix),
            bytes: row.bytes,
            live_bytes: row.live_bytes,
            revisions: row.revisions,
        });
        rows.collect()
    }

    pub fn cells(&self, size: fn(u64) -> String) -> [String; 4] {
        let (revisions, name) = (self.revisions.to_string(), self.name.clone());
        [size(self.bytes), size(self.live_bytes), revisions, name]
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Quota {
    prefix: String,
    used_percent: u64,
    #[serde(rename = "quotaBytes")]
    bytes: u64,
    live_bytes: u64,
    history_bytes: u64,
}

impl Quota {
    pub const HEADER: [&str; 5] = ["USED", "QUOTA", "LIVE", "HISTORY", "PREFIX"];

    pub fn rows(usage: &v1::UsageResponse) -> Vec<Self> {
        let rows = usage.quotas.iter().map(|row| Self {
            prefix: match &row.prefix[..] {
                [] => literal(row.rule.as_bytes()),
                prefix => literal(prefix),
            },
            used_percent: row.used_percent,
            bytes: row.quota_bytes,
            live_bytes: row.live_bytes,
            history_bytes: row.history_bytes,
        });
        rows.collect()
    }

    pub fn cells(&self, size: fn(u64) -> String) -> [String; 5] {
        [
            format!("{}%", self.used_percent),
            size(self.bytes),
            size(self.live_bytes),
            size(self.history_bytes),
            self.prefix.clone(),
        ]
    }
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Writer {
    #[serde(rename = "writer")]
    pub name: String,
    pub requests_per_second: f64,
    pub written_bytes_per_second: f64,
}

impl Writer {
    pub const HEADER: [&str; 3] = ["REQUESTS/S", "WRITTEN/S", "WRITER"];

    /// The writers that one member names, and then the sum of the others.
    pub fn rows(response: &v1::WritersResponse) -> Vec<Self> {
        let row = |writer: &v1::Writer, name: String| Self {
            name,
            requests_per_second: writer.requests as f64 / response.window_seconds,
            written_bytes_per_second: writer.bytes as f64 / response.window_seconds,
        };
        let named = response.writers.iter().map(|one| {
            let mut name = match one.host.as_str() {
                "" => "unix".to_owned(),
                host => host.to_owned(),
            };
            for (label, value) in [("user", &one.user), ("cn", &one.common_name)] {
                if !value.is_empty() {
                    name += &format!(" {label}={}", literal(value.as_bytes()));
                }
            }
            row(one, name)
        });
        let others = response.others.iter().filter(|sum| sum.requests > 0);
        let others = others.map(|sum| row(sum, "(others)".to_owned()));
        named.chain(others).collect()
    }

    pub fn cells(&self, size: fn(u64) -> String) -> [String; 3] {
        [
            format!("{:.1}", self.requests_per_second),
            size(self.written_bytes_per_second as u64),
            self.name.clone(),
        ]
    }
}

/// Writes any bytes as in a Rust literal. Unlike `escape_controls`, it never gives two keys or two
/// users the same name.
fn literal(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.extend(chunk.valid().escape_debug());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_printed_as_text_without_control_characters() {
        assert_eq!(
            literal(b"/caf\xc3\xa9/\x1b[J\n\xff"),
            "/caf\u{e9}/\\u{1b}[J\\n\\xff"
        );
    }
}
