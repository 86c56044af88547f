//! Keeps a member that lost its data from voting or following under its old id.
//!
//! A founder's id follows from its flags, so on an empty disk it has its old id and none of the entries that it acknowledged. `bootstrap.rs` asks the
//! others at the start, but after a power cut none of them answers yet. So, as long as its log is empty, a member asks each candidate and leader whether it
//! has run before. They are up, and their answer is the one that matters.
//!
//! Promises: a member publishes its client URLs only after its log has stopped being empty, so a new member is never taken for one that lost its data.
//! Not here: a candidate that never learnt that the member has run cannot say so. Members that know more stop when they meet it (`diverged.rs`).
//!
//! etcd: isMemberBootstrapped in server/etcdserver/cluster_util.go, which asks at the start only.

use std::time::Duration;

use ballast_api::ballastpeerpb::MembersRequest;
use openraft::EntryPayload;
use tonic::Status;

use crate::peer::Purpose;
use crate::raft::node::RaftNode;

/// Of the log behind the applied entry, so much is searched.
const UNAPPLIED_BYTES_MAX: usize = 64 << 20;
/// Between looks at a log that is being synced.
const SYNC_STEP: Duration = Duration::from_millis(5);

impl RaftNode {
    /// No leader has written to it: the founding entry is of term 0.
    fn log_is_empty(&self) -> bool {
        self.began_empty && self.wal.last().term == 0
    }

    /// Before this member votes for `peer` or takes anything from it. Stops this member when the peer knows that it has lost its data.
    pub async fn check_never_ran(&self, peer: u64) -> Result<(), Status> {
        if !self.log_is_empty() {
            return Ok(());
        }
        // A member that was added after the founding may be unknown here. Then another one has to answer.
        let known = self.peers().ids();
        let ask = |id: &u64| Box::pin(self.has_run_as_known_to(*id));
        let has_run = if known.contains(&peer) {
            ask(&peer).await?
        } else if known.is_empty() {
            // This member was joining when it ended. It had asked before it took its id.
            false
        } else {
            futures::future::select_ok(known.iter().map(ask)).await?.0
        };
        // Meanwhile this member may have got entries by another stream, and published itself.
        if !has_run || !self.log_is_empty() {
            return Ok(());
        }
        let why = format!(
            "member {:x} has already been bootstrapped, and its data is gone: it would take back writes that it acknowledged. Remove the member, empty \
             its data directory, and add it again",
            self.member_id
        );
        self.failure.set(&why);
        Err(Status::failed_precondition(why))
    }

    async fn has_run_as_known_to(&self, peer: u64) -> Result<bool, Status> {
        let client = self.peers().client(peer, Purpose::Control);
        let mut client = client.ok_or_else(|| Status::unavailable("the member was removed"))?;
        let known = client.members(MembersRequest {}).await.map_err(|status| {
            let why = status.message();
            Status::unavailable(format!(
                "a member without data cannot ask {peer:x} whether it has run before: {why}"
            ))
        })?;
        let known = known.into_inner();
        let own = known.members.iter().find(|row| row.id == self.member_id);
        Ok(own.is_some_and(|row| !row.client_ur_ls.is_empty())
            || known.publishing.contains(&self.member_id)
            || known.removed.contains(&self.member_id))
    }

    /// Members whose client URLs are in the log and not applied here: after a crash a member does not know that its last entries were committed.
    pub fn members_publishing(&self) -> std::io::Result<Vec<u64>> {
        let first = *self.applied.borrow() + 1;
        let last = self.wal.last().index;
        let entries = self.log.read(first, last, UNAPPLIED_BYTES_MAX)?;
        let ids = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => {
                Some(command.0.cluster_member_attr_set.as_ref()?.member_id)
            }
            _ => None,
        });
        Ok(ids.collect())
    }

    /// Returns once the log can never be empty again: a committed entry of a leader is synced in it.
    pub async fn wait_for_first_entry(&self) {
        if !self.began_empty {
            return;
        }
        let mut applied = self.applied();
        // The founding entry is the first. An error means that the member is stopping, which its next proposal is told.
        if applied.wait_for(|index| *index > 1).await.is_ok() {
            while self.wal.synced_index() <= 1 {
                tokio::time::sleep(SYNC_STEP).await;
            }
        }
    }
}
