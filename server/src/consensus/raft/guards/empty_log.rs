//! Keeps a member that lost its data from voting or following under its old id.
//!
//! A founder's id is derived from its flags, so on an empty disk it has its old id but none of the
//! entries that it acknowledged. `bootstrap/` asks the other members at startup, but after a
//! power cut they may all be down. So while its log is empty, a member also asks each candidate and
//! leader that contacts it whether it has run before.
//!
//! Promises: a member publishes its client URLs only after its log has an entry from a leader, so a
//! new member is never mistaken for one that lost its data.
//!
//! Not here: a candidate that never learned that the member has run. If it wins, members with a
//! conflicting history stop (`diverged.rs`).
//!
//! etcd: isMemberBootstrapped in server/etcdserver/cluster_util.go, which asks at the start only.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::MembersRequest;
use openraft::EntryPayload;
use tonic::Status;

use crate::consensus::peer::{Peers, Purpose};
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::log::view::LogView;
use crate::runtime::fatal::Exit;
use crate::state::cluster;

/// How much of the unapplied log is searched for published client URLs.
const UNAPPLIED_BYTES_MAX: usize = 64 << 20;
/// How often the synced index is polled.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Tells a new member from one that lost its data.
#[derive(Debug)]
pub(crate) struct EmptyLogGuard {
    member_id: MemberId,
    /// At startup, no leader had written to the log.
    started_empty: bool,
    log: LogView,
    peers: Arc<Peers>,
    stop: StopSignal,
}

impl EmptyLogGuard {
    pub(super) fn new(log: LogView, peers: Arc<Peers>, stop: StopSignal) -> Self {
        Self {
            member_id: peers.identity.member_id,
            started_empty: log.last().term == 0,
            log,
            peers,
            stop,
        }
    }

    /// Whether no leader has written to the log. The initial membership entry has term 0.
    fn log_is_empty(&self) -> bool {
        self.started_empty && self.log.last().term == 0
    }

    /// Stops this member if `peer` knows that it has run before and its log is empty. Call it
    /// before handling a vote request, entries or a snapshot from `peer`.
    pub(crate) async fn check_never_ran(&self, peer: MemberId) -> Result<(), Status> {
        if !self.log_is_empty() {
            return Ok(());
        }
        // A peer that joined later may be unknown here. Then any known member is asked.
        let known = self.peers.ids();
        let ask = |id: &MemberId| Box::pin(self.peer_reports_has_run(*id));
        let has_run = if known.contains(&peer) {
            ask(&peer).await?
        } else if known.is_empty() {
            // This member restarted while joining. It made this check before it took its id.
            false
        } else {
            futures::future::select_ok(known.iter().map(ask)).await?.0
        };
        // In the meantime this member may have received entries on another stream and published its
        // URLs.
        if !has_run || !self.log_is_empty() {
            return Ok(());
        }
        let why = format!(
            "member {} has already been bootstrapped, and its data is gone: rejoining could lose acknowledged writes. Remove the member, empty \
             its data and WAL directories, and add it again",
            self.member_id
        );
        self.stop.set_as(Exit::DataLost, &why);
        Err(Status::failed_precondition(why))
    }

    async fn peer_reports_has_run(&self, peer: MemberId) -> Result<bool, Status> {
        let client = self.peers.client(peer, Purpose::Control);
        let mut client = client.ok_or_else(|| Status::unavailable("the member was removed"))?;
        let known = client.members(MembersRequest {}).await.map_err(|status| {
            let why = status.message();
            Status::unavailable(format!(
                "a member without data cannot ask {peer} whether it has run before: {why}"
            ))
        })?;
        let (known, me) = (known.into_inner(), self.member_id.0);
        let own = known.members.iter().find(|row| row.id == me);
        Ok(own.is_some_and(cluster::has_run)
            || known.publishing.contains(&me)
            || known.removed.contains(&me))
    }

    /// The members whose client URLs are in the log but not applied here. After a crash a member
    /// may not know that its last entries were committed.
    pub(crate) fn members_publishing(&self) -> std::io::Result<Vec<MemberId>> {
        let entries = self.log.unapplied(UNAPPLIED_BYTES_MAX)?;
        let ids = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => Some(MemberId(
                command.0.cluster_member_attr_set.as_ref()?.member_id,
            )),
            _ => None,
        });
        Ok(ids.collect())
    }

    /// Waits until a committed entry from a leader is synced, so that the log stays non-empty.
    pub(crate) async fn wait_for_first_entry(&self) {
        if !self.started_empty {
            return;
        }
        let mut applied = self.log.applied();
        // Index 1 is the initial membership. An error means that the member is stopping, which its
        // next proposal reports.
        if applied.wait_for(|index| *index > 1).await.is_ok() {
            while self.log.synced_index() <= 1 {
                tokio::time::sleep(SYNC_POLL_INTERVAL).await;
            }
        }
    }
}
