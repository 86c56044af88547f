//! Answers `Usage`: joins the index's sizes with the measured writes, and ranks the prefixes.

use std::cmp::Reverse;

use ballast_api::ballast::v1::usage_request::Order;
use ballast_api::ballast::v1::{PrefixUsage, QuotaUsage, UsageRequest, UsageResponse};
use ballast_storage::mvcc::View;
use ballast_storage::mvcc::usage::{self, PREFIX_BYTES_MAX};
use tonic::Status;

use super::{at_most, known, measure, resources, row_limit};
use crate::request::Context;
use crate::state::insight::Grouping;
use crate::state::insight::meter::Tally;

pub(super) async fn report(
    context: &Context,
    request: &UsageRequest,
) -> Result<UsageResponse, Status> {
    at_most(
        "the length of prefix",
        request.prefix.len(),
        PREFIX_BYTES_MAX,
    )?;
    let order: Order = known("order", request.order)?;
    let limit = row_limit(request.limit)?;
    let depth = match request.depth {
        depth if !request.by_resource => depth as usize,
        // With a prefix, the total would tell whether a name exists.
        0 if request.prefix.is_empty() && !request.keys => resources::DEPTH,
        _ => {
            let text = "ballast: by_resource excludes prefix, depth and keys";
            return Err(Status::invalid_argument(text));
        }
    };
    let grouping = Grouping {
        prefix: request.prefix.clone(),
        depth,
    };
    let meters = &context.insight.prefixes;
    let (tally, window_seconds) =
        measure(context, meters, grouping.clone(), request.window_ms).await?;

    // The view is taken only after the wait, because it keeps replaced parts of the index alive.
    let read = || {
        let view = context.store.view();
        let rows = match rows(&view, &grouping, tally) {
            rows if request.by_resource => resources::fold(&view, rows),
            rows => rows,
        };
        let keys = request
            .keys
            .then(|| largest_keys(&view, &request.prefix, order, limit));
        let quotas = quotas(context, &view, request, limit);
        (view.revision(), rows, quotas, keys.unwrap_or_default())
    };
    let (revision, mut rows, quotas, largest_keys) = context.large_ranges.run(read).await;

    let sum = |field: fn(&PrefixUsage) -> u64| rows.iter().map(field).sum();
    let total = PrefixUsage {
        prefix: grouping.prefix,
        keys: sum(|row| row.keys),
        revisions: sum(|row| row.revisions),
        bytes: sum(|row| row.bytes),
        live_bytes: sum(|row| row.live_bytes),
        writes: sum(|row| row.writes),
        written_bytes: sum(|row| row.written_bytes),
        merged: false,
    };
    rows.sort_by_key(|row| {
        let size = match order {
            Order::Bytes => row.bytes,
            Order::Keys => row.keys,
            Order::Revisions => row.revisions,
            Order::Writes => row.writes,
            Order::WrittenBytes => row.written_bytes,
        };
        Reverse((size, row.bytes))
    });
    let omitted = rows.len().saturating_sub(limit) as u32;
    rows.truncate(limit);
    Ok(UsageResponse {
        header: Some(context.headers.at(revision)),
        total: Some(total),
        prefixes: rows,
        omitted,
        window_seconds,
        quotas,
        largest_keys,
    })
}

fn quotas(context: &Context, view: &View, request: &UsageRequest, limit: usize) -> Vec<QuotaUsage> {
    let mut rows = Vec::new();
    for mut of_rule in context.quota_usage(view) {
        if request.by_resource {
            of_rule.truncate(1);
            for row in &mut of_rule {
                row.prefix.clear();
            }
        }
        rows.append(&mut of_rule);
    }
    let asked = &request.prefix;
    rows.retain(|row| row.prefix.starts_with(asked) || asked.starts_with(&row.prefix));
    rows.sort_by_key(|row| Reverse(row.used_percent));
    if !request.by_resource {
        rows.truncate(limit);
    }
    rows
}

fn largest_keys(view: &View, prefix: &[u8], order: Order, limit: usize) -> Vec<PrefixUsage> {
    let largest = view.largest_keys(prefix, limit, |counts| match order {
        Order::Revisions => counts.records.into(),
        _ => counts.bytes,
    });
    largest.into_iter().map(sizes).collect()
}

fn sizes(row: usage::PrefixUsage) -> PrefixUsage {
    PrefixUsage {
        prefix: row.prefix.into(),
        keys: row.counts.live.into(),
        revisions: row.counts.records.into(),
        bytes: row.counts.bytes,
        live_bytes: row.counts.live_bytes,
        merged: row.merged,
        ..Default::default()
    }
}

/// The rows that have records or writes, ascending by prefix.
fn rows(view: &View, grouping: &Grouping, tally: Tally<Vec<u8>>) -> Vec<PrefixUsage> {
    let listed = view.usage_by_prefix(&grouping.prefix, grouping.depth);
    let mut rows: Vec<_> = listed.into_iter().map(sizes).collect();
    rows[0].merged |= tally.unnamed.count > 0;
    for (prefix, writes) in tally.named.into_iter().chain([(Vec::new(), tally.unnamed)]) {
        // A prefix has no row if the listing merged it, or if its keys are already compacted.
        let mut ends = (0..prefix.len()).rev().filter(|at| prefix[*at] == b'/');
        let longest = ends.find_map(|end| {
            rows.binary_search_by_key(&&prefix[..=end], |row| &row.prefix[..])
                .ok()
        });
        let row = &mut rows[longest.unwrap_or(0)];
        row.writes += writes.count;
        row.written_bytes += writes.bytes;
    }
    rows.retain(|row| row.revisions > 0 || row.writes > 0);
    rows
}
