//! What a member tells its peers of its data, and whose snapshots it refuses.

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballastpeerpb::DataReport;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::HashKvResponse;
use ballast_storage::mvcc::{HashKv, Store};
use ballast_storage::{ReadError, StorageError};
use ballast_text::mismatch::{describe, sides};
use tokio::sync::oneshot;
use tonic::Status;

use crate::consensus::peer::probe;
use crate::consensus::raft::refusals;
use crate::request::{Context, status};
use crate::runtime::tasks::blocking;

/// The part of each reply to a probe that the peers compare.
pub(crate) fn report(context: &Context) -> DataReport {
    let raft = &context.raft;
    let (point, status) = (raft.revisions().last(), raft.status());
    let leader = status
        .leader
        .filter(|id| !raft.refusals().has_refused_leader(*id, status.term));

    let (unused, origin) = (raft.is_unused(), raft.origin());
    let compaction = context.store.compaction_hashes().into_iter().next();
    DataReport {
        keys: count_keys(&context.store),
        started_with_data: context.raft.started_with_data(),
        compaction: compaction.map(without_header),
        mismatches: Some(context.mismatches.get()),
        process: context.launch.process.max(1),
        unused,
        leader: MemberId::to_wire(leader),
        term: status.term,
        outvotes: context.mismatches.outvoted_processes.lock().clone(),
        unapplied: (point.filter(|_| leader.is_none()))
            .map_or(0, |point| status.last_index.saturating_sub(point.index)),
        ..raft.classifier().beginning(origin)
    }
}

/// Leaves out the empty key, under which a restore records its bump of the revision.
fn count_keys(store: &Store) -> u64 {
    store.view().usage(b"\0", b"\0").live.into()
}

fn without_header(hash: HashKv) -> HashKvResponse {
    HashKvResponse {
        header: None,
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.hash_revision,
    }
}

/// Reads all records up to `revision` on a small share of the CPU, after any other such read.
/// Dropping the future ends the read.
pub(crate) async fn hash_in_background(
    context: &Context,
    revision: i64,
) -> Result<HashKvResponse, Status> {
    // The member that asks may be a few entries ahead.
    let mut applied = context.raft.applied();
    let reached = applied.wait_for(|_| context.store.view().revision() >= revision);
    let has_reached = tokio::time::timeout(context.limits.request_timeout, reached).await;
    has_reached.map(drop).map_err(|_| Error::FutureRev)?;

    let turn = Arc::clone(&context.background_hash).lock_owned().await;
    let store = Arc::clone(&context.store);
    let (caller, _waits) = oneshot::channel::<()>();
    let hashing = blocking(move || {
        let _turn = turn;
        store.hash_kv_in_background(revision, &|| !caller.is_closed())
    });

    let hash = hashing.await.map_err(|_| Error::Stopped)?;
    match hash {
        Ok(Some(hash)) => Ok(without_header(hash)),
        // A member that shuts down has closed its database, which is no damage.
        Ok(None) | Err(ReadError::Storage(StorageError::Stopped { .. })) => Err(Status::aborted(
            "the hash has yielded to a compaction, a defragmentation or a shutdown",
        )),
        Err(error) => Err(status::from_read(error)),
    }
}

/// Refuses a snapshot while this member may hold writes that the leader lacks, or the leader serves
/// no keys itself. A snapshot may come before the first probes, so the leader is asked now.
pub(crate) async fn admit_snapshot(context: &Context, leader: MemberId) -> Result<(), Status> {
    let peers = context.raft.peers();
    probe::refresh(peers, leader).await;
    let report = peers.probed(leader).and_then(|probed| probed.data);
    let report = report.unwrap_or_default();

    let forbids = |mismatch: &&Mismatch| {
        let (wrong, other) = sides(mismatch);
        mismatch.blames(context.cluster.member_id)
            || [wrong.member_id, other.member_id].contains(&leader.0)
    };
    let known = context.mismatches.get().mismatches;
    let own_revisions = context.raft.revisions().at(report.log_index);
    let own_revisions = own_revisions.filter(|_| !context.raft.is_unused());

    let why = if let Some(mismatch) = known.iter().find(forbids) {
        describe(mismatch)
    } else if own_revisions.is_some_and(|own| !own.contains(&report.revision)) {
        format!(
            "at log index {} the leader has revision {}, which this member cannot have there",
            report.log_index, report.revision
        )
    } else if peers.withholds_keys(leader) {
        "the leader serves no keys".to_owned()
    } else {
        return Ok(());
    };
    Err(refusals::status(&why))
}
