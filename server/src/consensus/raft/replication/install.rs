//! Installs the leader's snapshot on a follower, if the guards have nothing against it.
//!
//! Not here: the parts of a snapshot (`snapshot/`), the new database (`state_machine.rs`).

use std::path::PathBuf;
use std::sync::Arc;

use ballast_api::{MemberId, ballastpeerpb as pb};
use ballast_storage::LogPosition;
use ballast_storage::mvcc::Store;
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotMetaOf;
use openraft::storage::Snapshot;
use tonic::Status;

use crate::consensus::raft::entry::{TypeConfig, Vote, decode_stored, log_id};
use crate::consensus::raft::guards::DataGuards;
use crate::consensus::raft::guards::refusals::{self, Role};
use crate::consensus::raft::landmarks::Landmarks;
use crate::consensus::raft::network::wire;
use crate::consensus::raft::origin;
use crate::consensus::raft::snapshot::{self, receive_error};
use crate::consensus::raft::state_machine::{Raft, SnapshotData};
use crate::runtime::tasks::blocking;

pub(crate) struct Installer {
    pub(crate) raft: Raft,
    pub(crate) guards: Arc<DataGuards>,
    pub(crate) landmarks: Arc<Landmarks>,
    /// The temporary file for the pages of an incoming snapshot that hold no records.
    pub(crate) path: PathBuf,
}

impl Installer {
    /// Receives and installs a snapshot from the leader. The store rejects a second snapshot while
    /// it installs the first, even if the first sender has disconnected.
    pub(crate) async fn receive<S>(
        &self,
        store: &Arc<Store>,
        from: MemberId,
        parts: S,
    ) -> Result<pb::SnapshotReply, Status>
    where
        S: Stream<Item = Result<pb::SnapshotPart, Status>> + Send,
    {
        futures::pin_mut!(parts);
        let first = parts
            .next()
            .await
            .ok_or_else(|| receive_error("it is empty"))??;
        let head = first.head.ok_or_else(|| receive_error("it has no head"))?;
        snapshot::check_format(head.format)?;
        let vote = wire::vote_from_pb(head.vote).map_err(receive_error)?;
        let applied = head.applied.unwrap_or_default();
        let applied = LogPosition {
            term: applied.term,
            index: applied.index,
        };
        check_sender_term(applied, &vote)?;
        self.guards.history.check_snapshot(&head)?;
        tracing::info!(
            remote_peer_id = %from,
            incoming_snapshot_index = applied.index,
            "receiving database snapshot"
        );
        let receiving = snapshot::receive(store, &self.path, parts).await?;
        let last_membership = decode_stored(&head.membership).map_err(receive_error)?;
        let snapshot = Snapshot {
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: log_id(applied),
                last_membership,
            },
            snapshot: SnapshotData::received(receiving),
        };

        // The transfer takes long enough for a verdict, or for entries of another leader.
        let digest = head.origin.map(|origin| origin.digest);
        if digest.is_some() {
            self.guards
                .origin
                .check_caller(from, digest, Role::Other)
                .await?;
        }
        if !self.guards.history.verdict.borrow().may_lead() {
            return Err(refusals::status("its data is outvoted"));
        }

        let (store, origin) = (Arc::clone(store), head.origin);
        let stored = blocking(move || origin::expect_snapshot(&store, applied.index, origin));
        stored.await?.map_err(receive_error)?;
        let earlier_origin = self.guards.origin.replace(origin);
        let earlier_snapshot = self.guards.rollback.expect_snapshot(applied.index);
        let answer = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if answer.vote == vote {
            self.landmarks.replace(head.landmarks).await;
        } else {
            self.guards.rollback.forget_snapshot(earlier_snapshot);
            self.guards.origin.replace(earlier_origin);
        }
        Ok(pb::SnapshotReply {
            vote: Some(wire::vote_to_pb(&answer.vote)),
        })
    }
}

/// Rejects a snapshot from a later term than its sender's. A leader that was deposed as it began to
/// send may have applied its successor's entries, and openraft panics on such a snapshot.
fn check_sender_term(applied: LogPosition, vote: &Vote) -> Result<(), Status> {
    if applied.term <= vote.leader_id.term {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "the snapshot reaches term {}, but its sender is the leader of term {}",
        applied.term, vote.leader_id.term
    )))
}
