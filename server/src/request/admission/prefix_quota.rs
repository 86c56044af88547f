//! Refuses the writes of a prefix that is over its `--prefix-quota`, and reports use against quota.
//!
//! Promises: a refused write was not proposed, and no alarm is raised, so all other keys go on.
//! Deletes always pass. Nothing is stored: the sums come from the index, and refusals end when a
//! delete or a compaction lowers them.
//!
//! etcd has only the quota of the whole store.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use ballast_api::ballast::v1::QuotaUsage;
use ballast_storage::mvcc::View;
use ballast_storage::mvcc::tree::Counts;
use parking_lot::Mutex;
use tonic::Status;

use crate::config::prefix_quota::{PrefixQuota, applying};
use crate::request::Context;
use crate::state::apply::demand::Part;
use crate::telemetry::metrics::PREFIX_REFUSED;

/// The history of a prefix may take this multiple of its quota.
const HISTORY_FACTOR: u64 = 3;
/// Small updates get one more quota of live data and of history. kube-apiserver marks an object
/// before it deletes it, and a tenant's controllers must stay leaders to clean up.
const SMALL_GROWTH_BYTES: u64 = 1 << 10;
/// About what a record has besides its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 16;
/// An update with a larger value is not small as far as history goes.
const SMALL_VALUE_BYTES: usize = 4 << 10;
/// The most prefixes of one rule in a report.
const REPORTED_MAX: usize = 10_000;
const SHOWN_PREFIX_BYTES_MAX: usize = 200;

/// The growth of each prefix by the writes that this member has admitted and not yet applied.
#[derive(Debug, Default)]
pub(in crate::request) struct InFlight(Mutex<HashMap<Vec<u8>, u64>>);

/// A write's part of [`InFlight`], until it is dropped.
#[derive(Debug)]
pub(super) struct Growth<'a> {
    in_flight: &'a InFlight,
    by_prefix: Vec<(Vec<u8>, u64)>,
}

impl Drop for Growth<'_> {
    fn drop(&mut self) {
        for (prefix, bytes) in &self.by_prefix {
            let mut in_flight = self.in_flight.0.lock();
            match in_flight.get_mut(prefix) {
                Some(total) if *total > *bytes => *total -= bytes,
                _ => drop(in_flight.remove(prefix)),
            }
        }
    }
}

/// What a write does to one prefix.
#[derive(Debug, Default)]
struct Change {
    growth: u64,
    creates: bool,
    has_large_value: bool,
}

impl Context {
    /// Admits a write. Keep the result until it is applied.
    pub(super) async fn check_prefixes(
        &self,
        write: Part<'_>,
    ) -> Result<Option<Growth<'_>>, Status> {
        if self.limits.prefix_quotas.is_empty() {
            return Ok(None);
        }
        if let Ok(growth) = self.try_prefixes(write) {
            return Ok(Some(growth));
        }
        // The client may have made room through another member.
        Box::pin(self.catch_up()).await?;
        self.try_prefixes(write)
            .map(Some)
            .inspect_err(|_| PREFIX_REFUSED.inc())
    }

    fn try_prefixes(&self, write: Part<'_>) -> Result<Growth<'_>, Status> {
        let changes = changes(&self.store.view(), &self.limits.prefix_quotas, write);
        let mut in_flight = self.growing.0.lock();
        // Taken under the lock, so that it has the writes which have left `in_flight`.
        let view = self.store.view();
        for (prefix, (rule, change)) in &changes {
            let ahead = in_flight.get(*prefix).copied().unwrap_or(0);
            check(prefix, rule.bytes, view.usage_under(prefix), ahead, change)?;
        }
        let mut by_prefix = Vec::new();
        for (prefix, (_, Change { growth, .. })) in changes {
            if growth > 0 {
                *in_flight.entry(prefix.to_vec()).or_default() += growth;
                by_prefix.push((prefix.to_vec(), growth));
            }
        }
        Ok(Growth {
            in_flight: &self.growing,
            by_prefix,
        })
    }

    /// The prefixes of each rule, fullest first. A rule that matches no key has one, without a
    /// name.
    pub(crate) fn quota_usage(&self, view: &View) -> Vec<Vec<QuotaUsage>> {
        let rules = &self.limits.prefix_quotas;
        let of_rule = |rule: &PrefixQuota| {
            let mut prefixes = expand(view, &rule.pattern);
            prefixes.retain(|prefix| applying(rules, prefix).contains(&(&prefix[..], rule)));
            let row = |prefix: Vec<u8>| usage(rule, view.usage_under(&prefix), prefix);
            let mut rows: Vec<_> = prefixes.into_iter().map(row).collect();
            rows.sort_by_key(|row| Reverse((row.used_percent, row.live_bytes)));
            if rows.is_empty() {
                rows.push(usage(rule, Counts::default(), Vec::new()));
            }
            rows
        };
        rules.iter().map(of_rule).collect()
    }
}

/// Both branches of a transaction count, but a key only once.
fn changes<'w, 'r>(
    view: &View,
    rules: &'r [PrefixQuota],
    write: Part<'w>,
) -> BTreeMap<&'w [u8], (&'r PrefixQuota, Change)> {
    let mut puts = write.puts();
    puts.sort_by_key(|&put| (&put.key, Reverse(put.value.len())));
    puts.dedup_by_key(|put| &put.key);
    let mut changes = BTreeMap::new();
    for put in puts {
        for (prefix, rule) in applying(rules, &put.key) {
            let (_, change) = changes.entry(prefix).or_insert((rule, Change::default()));
            let old = view.usage(&put.key, b"").live_bytes;
            let new = (put.key.len() + put.value.len()) as u64;
            change.growth += match old {
                0 => new + RECORD_OVERHEAD_BYTES,
                _ => new.saturating_sub(old),
            };
            change.creates |= old == 0;
            change.has_large_value |= put.value.len() > SMALL_VALUE_BYTES || put.ignore_value;
        }
    }
    changes
}

fn check(
    prefix: &[u8],
    quota: u64,
    now: Counts,
    ahead: u64,
    change: &Change,
) -> Result<(), Status> {
    let is_small = !change.creates && change.growth <= SMALL_GROWTH_BYTES;
    let live_max = quota.saturating_mul(1 + u64::from(is_small));
    let history_factor = HISTORY_FACTOR + u64::from(is_small && !change.has_large_value);
    let shown = || prefix[..prefix.len().min(SHOWN_PREFIX_BYTES_MAX)].escape_ascii();
    if change.growth > 0 && now.live_bytes + ahead + change.growth > live_max {
        return Err(Status::resource_exhausted(format!(
            "ballast: the keys under {} would exceed their quota of {quota} bytes (--prefix-quota); raise it, or delete some of them",
            shown()
        )));
    }
    if now.bytes - now.live_bytes >= quota.saturating_mul(history_factor) {
        return Err(Status::resource_exhausted(format!(
            "ballast: the history of the keys under {} has reached {HISTORY_FACTOR} times their quota of {quota} bytes (--prefix-quota); raise it, or wait for the next compaction",
            shown()
        )));
    }
    Ok(())
}

/// Replaces each `*` with the segments that keys have there.
fn expand(view: &View, pattern: &str) -> Vec<Vec<u8>> {
    let mut literals = pattern.split("*/");
    let mut prefixes = Vec::from_iter(literals.next().map(Vec::from));
    for literal in literals {
        let longer = prefixes
            .iter()
            .flat_map(|it| view.usage_by_prefix(it, 1).split_off(1));
        let longer = longer.take(REPORTED_MAX);
        prefixes = longer
            .map(|row| [&row.prefix, literal.as_bytes()].concat())
            .collect();
    }
    prefixes
}

fn usage(rule: &PrefixQuota, counts: Counts, prefix: Vec<u8>) -> QuotaUsage {
    let history_bytes = counts.bytes - counts.live_bytes;
    QuotaUsage {
        rule: rule.pattern.clone(),
        prefix: prefix.into(),
        quota_bytes: rule.bytes,
        live_bytes: counts.live_bytes,
        history_bytes,
        used_percent: counts.live_bytes.max(history_bytes / HISTORY_FACTOR) * 100 / rule.bytes,
    }
}
