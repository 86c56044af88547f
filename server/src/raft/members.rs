//! Changes of the group, one at a time, each one entry of the log.
//!
//!     add a learner      the entry
//!     add a voter        the entry, with the wish to vote; the leader makes it a voter once it has caught up: until then the group does without it
//!     promote, remove    the entry: it counts as soon as it is in the log
//!     update             the entry, with other URLs
//!
//! Promises: a change is proposed only on top of the membership it was derived from, which is committed and applied here. A change whose caller went away
//! may still be made: whoever comes next waits for it, and looks again.
//! Not here: whether a change is allowed (`rpc/members.rs`), the list that clients see (`apply/cluster.rs`), which each of these entries rewrites.
//!
//! etcd: the ConfChange of the raft library. There a voter that was added counts at once, whether it runs or not.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::{ClientWriteResponse, Precondition};
use openraft::{ChangeMembers, EntryPayload, Membership};
use tokio::time::timeout;

use crate::raft::ProposeError;
use crate::raft::command::{Nodes, PeerNode, Stored, TypeConfig, position};
use crate::raft::node::RaftNode;

/// How often the leader looks whether somebody who shall vote has caught up.
const PENDING_INTERVAL: Duration = Duration::from_millis(100);
/// After so many looks the log tells who still has no vote: until then the group is smaller than its list says.
const PENDING_LOOKS_UNTOLD: u32 = 100;

/// What is to become of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddVoter { id: u64, urls: Vec<String> },
    AddLearner { id: u64, urls: Vec<String> },
    Promote { id: u64 },
    Remove { id: u64 },
    Update { id: u64, urls: Vec<String> },
}

/// Held by whoever derives a change and proposes it.
#[derive(Debug)]
pub struct ChangeLock<'a>(#[expect(dead_code, reason = "held")] tokio::sync::MutexGuard<'a, ()>);

/// What a change is derived from: the group as it is, the list of members saying the same.
#[derive(Debug)]
pub struct Group<'a> {
    base: Stored,
    _lock: &'a ChangeLock<'a>,
}

/// Counts a change as under way: the only voter asks for a majority from before its group grows.
struct Changing<'a>(&'a RaftNode);

impl<'a> Changing<'a> {
    fn new(node: &'a RaftNode) -> Self {
        node.changing.fetch_add(1, Ordering::AcqRel);
        node.leads_alone.store(false, Ordering::Release);
        Self(node)
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.changing.fetch_sub(1, Ordering::AcqRel);
        self.0.wake_leadership.notify_one();
    }
}

type Written =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

impl RaftNode {
    pub async fn lock_changes(&self) -> ChangeLock<'_> {
        ChangeLock(self.changes_lock.lock().await)
    }

    /// The group, once no change of it is under way and the last one is applied here.
    pub async fn group<'a>(&self, lock: &'a ChangeLock<'_>) -> Result<Group<'a>, ProposeError> {
        let mut metrics = self.raft().server_metrics();
        let mut applied = self.applied();
        let settled = async {
            loop {
                let server = metrics.borrow_watched().clone();
                let base = server.membership_config;
                if base.log_id() == server.committed_membership_config.log_id() {
                    let index = base.log_id().as_ref().map_or(0, |at| position(at).index);
                    let reached = applied.wait_for(|applied| *applied >= index).await;
                    reached.map_err(|_| ProposeError::Stopping)?;
                    return Ok((*base).clone());
                }
                let changed = metrics.changed().await;
                changed.map_err(|_| ProposeError::Stopping)?;
            }
        };
        let base = timeout(self.timeout, settled)
            .await
            .map_err(|_| ProposeError::Timeout)??;
        Ok(Group { base, _lock: lock })
    }

    /// Proposes a change as the leader; gives its index once it is applied here. `NoLeader` says that nothing was proposed: another leads, or the
    /// group is another by now, and the change must be derived again.
    ///
    /// A change of somebody who is not in the group, or adds who is, changes nothing: the caller has looked.
    pub async fn change(
        &self,
        group: &mut Group<'_>,
        change: &Change,
    ) -> Result<u64, ProposeError> {
        let _changing = Changing::new(self);
        let proposed = timeout(self.timeout, self.propose_change(&group.base, change));
        let proposed = proposed.await.map_err(|_| ProposeError::Timeout)?;
        let response = match proposed {
            Ok(response) => response,
            Err(RaftError::Fatal(_)) => return Err(ProposeError::Stopping),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ),
            )) => return Err(ProposeError::NoLeader),
            Err(RaftError::APIError(error)) => {
                tracing::error!(%error, ?change, "a membership change failed");
                return Err(ProposeError::Timeout);
            }
        };
        let index = position(&response.log_id).index;
        if let Some(membership) = response.membership {
            group.base = Stored::new(Some(response.log_id), membership);
        }
        tracing::info!(
            index,
            ?change,
            "applied a configuration change through raft"
        );
        Ok(index)
    }

    async fn propose_change(&self, base: &Stored, change: &Change) -> Written {
        let last = Precondition::LastMembershipLogId {
            last_membership_log_id: *base.log_id(),
        };
        let membership = base.membership();
        let mut voters: BTreeSet<u64> = membership.voter_ids().collect();
        let mut nodes: Nodes = membership
            .nodes()
            .map(|(id, node)| (*id, node.clone()))
            .collect();
        match change {
            Change::Update { id, urls } => {
                let votes = nodes.get(id).is_some_and(|node| node.votes);
                let node = PeerNode {
                    urls: urls.clone(),
                    votes,
                };
                let set = ChangeMembers::SetNodes([(*id, node)].into());
                return self.raft().change_membership_if(set, true, [last]).await;
            }
            Change::AddVoter { id, urls } => {
                let node = PeerNode {
                    urls: urls.clone(),
                    votes: true,
                };
                nodes.insert(*id, node);
            }
            Change::AddLearner { id, urls } => {
                nodes.insert(*id, PeerNode::at(urls.clone()));
            }
            Change::Promote { id } => {
                voters.insert(*id);
            }
            Change::Remove { id } => {
                voters.remove(id);
                nodes.remove(id);
            }
        }
        let proposed = Membership::new(vec![voters], nodes).map_err(|error| {
            tracing::error!(%error, ?change, "a membership change does not hold together");
            let empty = openraft::errors::EmptyMembership {};
            RaftError::APIError(ClientWriteError::ChangeMembershipError(empty.into()))
        })?;
        self.raft()
            .append_membership(proposed, EntryPayload::Blank, [last])
            .await
    }

    /// Says where members are of whom an older release wrote the ids only, before others hear of them.
    pub async fn complete_urls(
        &self,
        group: &mut Group<'_>,
        known: &[(u64, Vec<String>)],
    ) -> Result<(), ProposeError> {
        let bare: Vec<u64> = group
            .base
            .nodes()
            .filter(|(_, node)| node.urls.is_empty())
            .map(|(id, _)| *id)
            .collect();
        for id in bare {
            if let Some((_, urls)) = known.iter().find(|(known, _)| *known == id) {
                let urls = urls.clone();
                self.change(group, &Change::Update { id, urls }).await?;
            }
        }
        Ok(())
    }

    /// As the leader: up to where the member has the log, and the end of it. None of whoever is not in the group.
    pub fn progress_of(&self, id: u64) -> Option<(u64, u64)> {
        let last = self.wal.last().index;
        if id == self.member_id {
            return Some((last, last));
        }
        let data = self.raft().data_metrics();
        let data = data.borrow_watched();
        let matched = data.replication.as_ref()?.get(&id)?;
        Some((matched.as_ref().map_or(0, |at| position(at).index), last))
    }

    /// The other voters, by what the library counts already.
    pub fn other_voters(&self) -> Vec<u64> {
        let server = self.raft().server_metrics().borrow_watched().clone();
        let voters = server.membership_config.membership().voter_ids();
        voters.filter(|id| *id != self.member_id).collect()
    }

    /// Makes voters of those who shall vote and have caught up, as long as this member leads.
    pub(super) async fn admit_pending_voters(self: Arc<Self>) {
        let clock = self.heard.clock();
        let mut stopping = self.stopping();
        let mut round = Round::new(clock.now(), &self);
        let mut looks = 0;
        loop {
            tokio::select! {
                () = tokio::time::sleep(PENDING_INTERVAL) => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            let pending = self.pending_voters();
            if pending.is_empty() || !self.is_leader() {
                looks = 0;
                continue;
            }
            let now = clock.now();
            if now.saturating_duration_since(round.began) >= self.election {
                round = Round::new(now, &self);
            }
            let ready = pending.iter().copied().find(|id| self.has(*id, round.last));
            let Some(id) = ready else {
                looks += 1;
                if looks == PENDING_LOOKS_UNTOLD {
                    tracing::warn!(members = ?pending, "members that were added as voters have not caught up: they have no vote yet");
                }
                continue;
            };
            if let Err(error) = self.admit(id).await {
                tracing::warn!(member_id = %format!("{id:x}"), %error, "cannot make a voter of a member that caught up");
            }
        }
    }

    async fn admit(&self, id: u64) -> Result<(), ProposeError> {
        let lock = self.lock_changes().await;
        let mut group = self.group(&lock).await?;
        // Somebody may have removed it meanwhile.
        if !self.pending_voters().contains(&id) {
            return Ok(());
        }
        let admitted = self.change(&mut group, &Change::Promote { id }).await;
        admitted.map(drop)
    }

    /// Those who shall vote and do not yet.
    fn pending_voters(&self) -> Vec<u64> {
        let server = self.raft().server_metrics().borrow_watched().clone();
        pending_voters(server.membership_config.membership())
    }

    fn has(&self, id: u64, index: u64) -> bool {
        let progress = self.progress_of(id);
        progress.is_some_and(|(matched, _)| matched > 0 && matched >= index)
    }
}

/// The end of the log as it was a moment ago. Under a steady load nobody ever has all of it: who has what there was an election timeout ago at most will
/// not hold up the group (the rounds of section 4.2.1 of the Raft dissertation).
struct Round {
    began: Instant,
    last: u64,
}

impl Round {
    fn new(began: Instant, node: &RaftNode) -> Self {
        let last = node.wal.last().index;
        Self { began, last }
    }
}

/// Those who shall vote and do not yet.
pub(super) fn pending_voters(membership: &Membership<u64, PeerNode>) -> Vec<u64> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let pending = membership
        .nodes()
        .filter(|(id, node)| node.votes && !voters.contains(id));
    pending.map(|(id, _)| *id).collect()
}
