//! What a member tells its peers of its data, and whose snapshots it refuses.

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::DataReport;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::HashKvResponse;
use ballast_storage::mvcc::{HashKv, Store};
use ballast_storage::{ReadError, StorageError};
use tokio::sync::oneshot;
use tonic::Status;

use crate::consensus::peer::probe;
use crate::request::{Context, status};
use crate::runtime::tasks::blocking;
use crate::verdict::origins;

/// The part of each reply to a probe that the peers compare.
pub(crate) fn report(context: &Context) -> DataReport {
    let raft = &context.raft;
    let point = raft.revisions().last();
    let status = raft.status();
    let leader = status
        .leader
        .filter(|id| !raft.refusals().has_refused_leader(*id, status.term));

    let (unused, origin) = (raft.is_unused(), raft.origin());
    let compaction = context.store.compaction_hashes().into_iter().next();
    let beginning = origins::beginning(origin, &raft.revisions());
    let verdict = raft.verdict().clone();
    DataReport {
        keys: count_keys(&context.store),
        started_with_data: context.raft.started_with_data(),
        compaction: compaction.map(without_header),
        mismatches: Some(verdict.published()),
        process: context.launch.process.max(1),
        unused,
        leader: MemberId::to_wire(leader),
        term: status.term,
        outvotes: verdict.outvoted_processes,
        unapplied: (point.filter(|_| leader.is_none()))
            .map_or(0, |point| status.last_index.saturating_sub(point.index)),
        ..beginning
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
    let mut applied = context.raft.log.applied();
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

/// A snapshot may come before the first probes, so the leader is asked for its report now.
pub(crate) async fn admit_snapshot(context: &Context, leader: MemberId) -> Result<(), Status> {
    let raft = &context.raft;
    probe::refresh(raft.peers(), leader).await;
    let report = raft.peers().report_of(leader).unwrap_or_default();

    let verdict = raft.verdict().clone();
    let revisions = (!raft.is_unused()).then(|| raft.revisions());
    Ok(verdict.admit_snapshot(leader, &report, revisions.as_deref())?)
}
