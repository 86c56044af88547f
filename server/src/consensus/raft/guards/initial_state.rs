//! Gives a member that starts empty all of the data, including data that no log entry wrote.
//!
//! A restored or imported database holds data before the first entry of its log. That entry, the
//! founders' membership, is the same as in a cluster that began empty. Three rules tell them apart:
//!
//! - A member that starts with data purges the first entry, so as the leader it sends a snapshot to
//!   a member without a log. Older data has no recorded origin, so this holds for every restart.
//! - An empty founder does not let such a leader build on the first entry that it wrote itself.
//! - An empty founder does not stand for election while it reaches a founder with data.
//!
//! Not here: a restored founder with another cluster ID (`peer/founders.rs`), and empty founders
//! that form a majority before it is there, which stop when it arrives (`verdict/ledger/apart.rs`).
//!
//! etcd: a restore writes a Raft snapshot (etcdutl/snapshot/v3_snapshot.go).

use std::sync::Arc;

use ballast_api::ballastpeerpb as pb;
use ballast_storage::mvcc::Store;
use ballast_storage::wal::Wal;
use ballast_storage::{LogPosition, StorageError};
use openraft::{EntryPayload, Membership, StoredMembership};
use tokio::sync::oneshot;

use super::rolled_back::RollbackGuard;
use crate::consensus::raft::entry::{
    Entry, Nodes, decode_entry, encode_entry, encode_stored, log_id,
};
use crate::consensus::raft::failure::raft_error;
use crate::consensus::raft::log::direct::{self_vote, synced};
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::state_machine::group_members;
use crate::consensus::raft::{RaftOptions, StartError};
use crate::state::apply::Apply;

/// The position of the founders' membership. No leader has term 0.
const FIRST_ENTRY: LogPosition = LogPosition { term: 0, index: 1 };

/// Writes the first entry of a founder whose log is empty.
///
/// openraft's `initialize` writes the same entry, but then stands for election without a pre-vote.
pub(crate) async fn found(wal: &Wal, options: &RaftOptions) -> Result<(), StorageError> {
    let founders = options.founders.as_ref();
    let Some(founders) = founders.filter(|_| wal.last().index == 0) else {
        return Ok(());
    };

    let nodes = founders.iter().map(|(id, node)| (id.0, node.clone()));
    let entry = encode_entry(&Entry {
        log_id: log_id(FIRST_ENTRY).expect("the index is not 0"),
        payload: EntryPayload::Membership(Membership::from(nodes.collect::<Nodes>())),
    });
    synced(options, "append a membership to", |done| {
        wal.append(vec![entry], done);
    })
    .await?;

    // The first election is that of term 2, as in etcd. Founders of any release must agree on that,
    // or those that begin in an earlier term delay it.
    if founders.len() > 1 && wal.vote().is_none() {
        let vote = self_vote(1, options);
        synced(options, "save a vote in", |done| wal.save_vote(vote, done)).await?;
    }
    Ok(())
}

/// Purges the first entry of a member that starts with data.
pub(crate) async fn purge_first_entry(
    wal: &Wal,
    store: &Store,
    apply: &dyn Apply,
    options: &RaftOptions,
) -> Result<(), StartError> {
    if wal.purged().index > 0 || wal.term_of(FIRST_ENTRY.index) != Some(FIRST_ENTRY.term) {
        return Ok(());
    }
    if store.applied().index == 0 {
        apply_first_entry(wal, store, apply).await?;
    }
    Ok(synced(options, "purge", |done| wal.purge(FIRST_ENTRY, done)).await?)
}

/// Every leader's log begins with this entry, so it counts as committed from the start.
async fn apply_first_entry(wal: &Wal, store: &Store, apply: &dyn Apply) -> Result<(), StartError> {
    let read = wal.read(FIRST_ENTRY.index, FIRST_ENTRY.index, 0)?;
    let entry = read.first().map(decode_entry).transpose();
    let payload = entry.map_err(raft_error)?.map(|entry| entry.payload);
    let Some(EntryPayload::Membership(membership)) = payload else {
        return Err(raft_error("the first entry of the log is no membership"));
    };

    let members = group_members(&membership);
    let stored = StoredMembership::new(log_id(FIRST_ENTRY), membership);
    apply.apply_membership(FIRST_ENTRY, &members, encode_stored(&stored));
    apply.finish_batch();

    // The entry must be in the database before it leaves the log.
    store.set_log_synced(wal.last().index);
    let (sender, flushed) = oneshot::channel();
    store.on_flushed(Box::new(|result| drop(sender.send(result))));
    flushed.await.map_err(raft_error)??;
    Ok(())
}

/// Knows whether this member began with data, and whether it has got any since.
#[derive(Debug)]
pub(crate) struct InitialState {
    /// The database held data when this member started.
    pub(crate) started_with_data: bool,
    pub(super) log: LogView,
    pub(super) rollback: Arc<RollbackGuard>,
}

impl InitialState {
    /// Whether this member started without data, and has got none from a leader.
    pub(crate) fn is_unused(&self) -> bool {
        !self.started_with_data && self.log.last().term == 0 && !self.rollback.has_snapshot()
    }

    fn is_empty_founder(&self) -> bool {
        self.is_unused() && self.log.last() == FIRST_ENTRY
    }

    /// The reply with which an empty founder asks a leader with data for a snapshot. None if the
    /// request, the first of its stream, is to be handled as usual.
    pub(crate) fn ask_for_initial_data(
        &self,
        request: &pb::AppendRequest,
    ) -> Option<pb::AppendReply> {
        let previous = request.previous?;
        let builds_on_own_entry = previous.index == FIRST_ENTRY.index && self.is_empty_founder();
        (request.started_with_data && builds_on_own_entry).then(|| pb::AppendReply {
            conflict: Some(previous),
            ..pb::AppendReply::default()
        })
    }

    /// Whether this member is an empty founder, and reaches a member with data, which must lead.
    pub(crate) async fn must_leave_the_lead(&self, roster: &Roster) -> bool {
        if !self.is_empty_founder() {
            return false;
        }

        let voters = roster.other_voters();
        !roster.peers().founders_with_data(&voters).await.is_empty()
    }
}
