//! Changes the Raft membership, one change at a time and one log entry per change.
//!
//! - A new learner, a promotion, a removal and new peer URLs take effect once the entry is
//!   appended.
//! - A new voter is added as a *pending voter*: a learner that the leader promotes when it has
//!   caught up. Until then it does not count towards the quorum.
//!
//! Promises: a change is proposed only on top of the membership it was derived from, which is
//! committed and applied here. A change whose caller was cancelled may still take effect; the next
//! caller waits for it and reads the membership again.
//!
//! Not here: whether a change is allowed (`rpc/cluster/members.rs`), and the member list that
//! clients see (`apply/cluster.rs`), which each of these entries rewrites.
//!
//! etcd: ConfChange in its raft library. There a new voter counts at once, even if it is not
//! running.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::{ClientWriteResponse, Precondition};
use openraft::{ChangeMembers, EntryPayload, Membership};
use tokio::time::timeout;

use crate::consensus::raft::ProposeError;
use crate::consensus::raft::entry::{Nodes, PeerNode, Stored, TypeConfig, position};
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::state_machine::Raft;
use crate::consensus::raft::timeouts::Timeouts;
use crate::runtime::clock;

/// How often the leader checks whether a pending voter has caught up.
const CATCH_UP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// After this many checks the leader warns that the cluster has fewer voters than the member list
/// shows.
const CHECKS_BEFORE_WARNING: u32 = 100;

/// A membership change.
#[derive(Clone, PartialEq, Eq)]
pub enum Change {
    AddVoter { id: MemberId, urls: Vec<String> },
    AddLearner { id: MemberId, urls: Vec<String> },
    Promote { id: MemberId },
    Remove { id: MemberId },
    Update { id: MemberId, urls: Vec<String> },
}

/// As a derived one, but with the id in decimal, which is how the log's `change` field has it.
impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, id, urls) = match self {
            Self::AddVoter { id, urls } => ("AddVoter", id, Some(urls)),
            Self::AddLearner { id, urls } => ("AddLearner", id, Some(urls)),
            Self::Promote { id } => ("Promote", id, None),
            Self::Remove { id } => ("Remove", id, None),
            Self::Update { id, urls } => ("Update", id, Some(urls)),
        };
        let mut fields = f.debug_struct(name);
        fields.field("id", &id.0);
        if let Some(urls) = urls {
            fields.field("urls", urls);
        }
        fields.finish()
    }
}

/// Changes the membership while this member is the leader.
pub struct MemberChanges {
    pub(super) raft: Raft,
    pub(super) log: LogView,
    pub(super) roster: Roster,
    pub(super) leadership: Arc<Leadership>,
    pub(super) timeouts: Timeouts,
    pub(super) lock: tokio::sync::Mutex<()>,
}

/// Held while a change is derived and proposed.
#[derive(Debug)]
pub struct ChangeLock<'a>(#[expect(dead_code, reason = "held")] tokio::sync::MutexGuard<'a, ()>);

/// The membership that a change is derived from. It is applied, so the member list agrees with it.
#[derive(Debug)]
pub struct Group<'a> {
    base: Stored,
    _lock: &'a ChangeLock<'a>,
}

type WriteResult =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

impl MemberChanges {
    pub async fn lock(&self) -> ChangeLock<'_> {
        ChangeLock(self.lock.lock().await)
    }

    /// Returns the membership, once the latest change is committed and applied here.
    pub async fn group<'a>(&self, lock: &'a ChangeLock<'_>) -> Result<Group<'a>, ProposeError> {
        let mut metrics = self.raft.server_metrics();
        let mut applied = self.log.applied();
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
        let base = timeout(self.timeouts.request, settled)
            .await
            .map_err(|_| ProposeError::Timeout)??;
        Ok(Group { base, _lock: lock })
    }

    /// Proposes a change as the leader, and returns its index once it is applied here. `NoLeader`
    /// means that nothing was proposed: the leader or the membership has changed, and the caller
    /// must derive the change again.
    ///
    /// The caller must check that the member exists or, for an addition, that it does not.
    pub async fn change(
        &self,
        group: &mut Group<'_>,
        change: &Change,
    ) -> Result<u64, ProposeError> {
        // openraft would still append for a while after the quorum is lost.
        if !self.leadership.is_leader() {
            return Err(ProposeError::NoLeader);
        }
        let _changing = self.leadership.begin_change_of_members();
        let proposed = timeout(
            self.timeouts.request,
            self.propose_change(&group.base, change),
        );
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
                tracing::error!(%error, ?change, "failed to change the membership; check `member list` before retrying");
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

    async fn propose_change(&self, base: &Stored, change: &Change) -> WriteResult {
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
                let votes = nodes.get(&id.0).is_some_and(|node| node.votes);
                let node = PeerNode {
                    urls: urls.clone(),
                    votes,
                };
                let set = ChangeMembers::SetNodes([(id.0, node)].into());
                return self.raft.change_membership_if(set, true, [last]).await;
            }
            Change::AddVoter { id, urls } => {
                let node = PeerNode {
                    urls: urls.clone(),
                    votes: true,
                };
                nodes.insert(id.0, node);
            }
            Change::AddLearner { id, urls } => {
                nodes.insert(id.0, PeerNode::at(urls.clone()));
            }
            Change::Promote { id } => {
                voters.insert(id.0);
            }
            Change::Remove { id } => {
                voters.remove(&id.0);
                nodes.remove(&id.0);
            }
        }
        let proposed = Membership::new(vec![voters], nodes).map_err(|error| {
            tracing::error!(%error, ?change, "rejected a membership change that would leave an invalid configuration");
            let empty = openraft::errors::EmptyMembership {};
            RaftError::APIError(ClientWriteError::ChangeMembershipError(empty.into()))
        })?;
        self.raft
            .append_membership(proposed, EntryPayload::Blank, [last])
            .await
    }

    /// Adds peer URLs to members for which an older release stored only the id, so that new members
    /// can reach them.
    pub(crate) async fn complete_urls(
        &self,
        group: &mut Group<'_>,
        known: &[(MemberId, Vec<String>)],
    ) -> Result<(), ProposeError> {
        let without_urls: Vec<MemberId> = group
            .base
            .nodes()
            .filter(|(_, node)| node.urls.is_empty())
            .map(|(id, _)| MemberId(*id))
            .collect();
        for id in without_urls {
            if let Some((_, urls)) = known.iter().find(|(known, _)| *known == id) {
                let urls = urls.clone();
                self.change(group, &Change::Update { id, urls }).await?;
            }
        }
        Ok(())
    }

    /// Promotes pending voters that have caught up, while this member is the leader.
    pub(super) async fn promote_pending_voters(self: Arc<Self>) {
        let mut round = CatchUpRound::new(clock::now(), &self.log);
        let mut checks = 0;
        loop {
            tokio::time::sleep(CATCH_UP_CHECK_INTERVAL).await;
            let pending = self.roster.pending_voters();
            if pending.is_empty() || !self.leadership.is_leader() {
                checks = 0;
                continue;
            }
            let now = clock::now();
            if now.saturating_duration_since(round.began) >= self.timeouts.election {
                round = CatchUpRound::new(now, &self.log);
            }
            let ready = pending
                .iter()
                .copied()
                .find(|id| self.has_matched(*id, round.last));
            let Some(id) = ready else {
                checks += 1;
                if checks == CHECKS_BEFORE_WARNING {
                    let members: Vec<u64> = pending.iter().map(|id| id.0).collect();
                    tracing::warn!(
                        ?members,
                        "added members have not caught up and cannot vote yet; check that they are running and reachable"
                    );
                }
                continue;
            };
            if let Err(error) = self.promote(id).await {
                tracing::warn!(member_id = %id, %error, "failed to promote a member that has caught up; will retry");
            }
        }
    }

    async fn promote(&self, id: MemberId) -> Result<(), ProposeError> {
        let lock = self.lock().await;
        let mut group = self.group(&lock).await?;
        // The member may have been removed in the meantime.
        if !self.roster.pending_voters().contains(&id) {
            return Ok(());
        }
        let promoted = self.change(&mut group, &Change::Promote { id }).await;
        promoted.map(drop)
    }

    fn has_matched(&self, id: MemberId, index: u64) -> bool {
        let progress = self.roster.progress_of(id);
        progress.is_some_and(|(matched, _)| matched > 0 && matched >= index)
    }
}

/// The index that a pending voter must reach. Under steady load no follower ever has the whole log,
/// so the target is the last index as of at most one election timeout ago (the rounds of section
/// 4.2.1 of the Raft dissertation).
struct CatchUpRound {
    began: Instant,
    last: u64,
}

impl CatchUpRound {
    fn new(began: Instant, log: &LogView) -> Self {
        let last = log.last().index;
        Self { began, last }
    }
}
