//! Notes this member's revision once a second, for archivers that fall behind and for the
//! ages in the Status metadata. The sampler also resizes the value cache and the pool's shares,
//! and warns if the member is given less memory than it plans with.
//!
//! Promises: a member that is cut off or catches up takes no samples, because they would date each
//! write at its arrival here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ballast_storage::mvcc::Span;

use crate::config::memory::Bounds;
use crate::config::memory_plan::MemoryPlan;
use crate::request::Context;
use crate::request::compactions::API_SERVER_KEY;
use crate::request::samples::Sample;
use crate::runtime::clock;

const INTERVAL: Duration = Duration::from_secs(1);
const TICKS_PER_TRIM: u64 = 10;
const TICKS_PER_BOUNDS: u64 = 5;

pub(crate) async fn run(context: Arc<Context>) {
    let mut bounds = Bounds::read();
    let first_limit = bounds.limit;
    warn_of_bounds(&context.limits.memory, bounds, first_limit);

    for tick in 1..u64::MAX {
        let (revision, compact_revision, key_revision) = {
            let view = context.store.view();
            let key = view.live_keys(Span::new(API_SERVER_KEY, b"")).next();
            let key_revision = key.map(|(_, index)| index.head().revision().main);
            (view.revision(), view.compact_revision(), key_revision)
        };
        let compactions = &context.compactions;
        compactions.observe(revision, compact_revision, key_revision, clock::now());

        // The member's start takes the first sample, once the log has been replayed.
        if !context.samples.is_empty() && is_current(&context).await {
            take_sample(&context);
        }

        context.store.age_value_cache();
        context.watch_memory();
        if tick.is_multiple_of(TICKS_PER_BOUNDS) {
            let before = std::mem::replace(&mut bounds, Bounds::read());
            if bounds != before {
                warn_of_bounds(&context.limits.memory, bounds, first_limit);
            }
        }
        if tick.is_multiple_of(TICKS_PER_TRIM) {
            ballast_allocator::trim();
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The plan stays as it is, because a smaller one could refuse writes that the store takes now.
fn warn_of_bounds(plan: &MemoryPlan, bounds: Bounds, first_limit: u64) {
    if plan.exceeds_limit(bounds.limit, first_limit) {
        tracing::warn!(
            limit_bytes = bounds.limit,
            budget_bytes = plan.total,
            "the memory limit is lower than this member has planned for; raise it, or restart the member with a budget that fits"
        );
    }
    if let Some(high_bytes) = bounds.high.filter(|high| plan.exceeds(*high)) {
        tracing::warn!(
            high_bytes,
            budget_bytes = plan.total,
            "the cgroup's memory.high is below this member's budget; raise it, or lower --memory-bytes"
        );
    }
}

/// Notes the present revision. The caller knows that this member is not behind.
pub(crate) fn take_sample(context: &Context) {
    let view = context.store.view();
    context.samples.add(Sample {
        // Read after the view, so that the revision holds no later write.
        time_ms: ballast_archive::clock::now().as_millisecond(),
        revision: view.revision(),
        compact_revision: view.compact_revision(),
    });
}

/// Whether this member has applied all that a quorum has just reported to the probes. A read
/// barrier would tell that too, but would add requests to an idle cluster.
async fn is_current(context: &Context) -> bool {
    let (raft, peers) = (&context.raft, context.raft.peers());
    let others = context.cluster.other_ids().into_iter();
    let reported: BTreeMap<_, _> = others
        .filter(|id| !peers.withholds_keys(*id))
        .filter_map(|id| Some((id, peers.probed(id)?.recent_index()?)))
        .collect();
    if !raft
        .roster
        .is_quorum(|id| id == raft.roster.own_id() || reported.contains_key(&id))
    {
        return false;
    }

    // In a busy store, some peer is always a few entries ahead.
    let newest = reported.into_values().max().unwrap_or(0);
    let (mut applied, began) = (raft.log.applied(), clock::now());
    let reached = applied.wait_for(|index| *index >= newest);
    let has_reached = tokio::time::timeout(INTERVAL, reached).await.is_ok();

    // A process that was suspended meanwhile may see no timeout.
    has_reached && clock::now() - began < INTERVAL
}
