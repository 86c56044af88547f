//! Tracks which member is the leader, and whether this member may act as the leader.
//!
//! In openraft a leader that lost its quorum remains the leader, and a follower keeps naming a
//! leader that has gone silent. So the leader that openraft names counts only in these cases:
//!
//! - It is this member, a quorum has replied within an election timeout, and all entries of earlier
//!   terms are applied.
//! - It is another member, and a message from it has arrived within an election timeout.
//!
//! So no member names a leader for a moment during each hand-over. That differs from being cut off:
//! the term has risen, which takes a hand-over or the pre-votes of a quorum.
//!
//! etcd: the SoftState of the raft library, with CheckQuorum.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use crate::consensus::raft::acks::HeartbeatAcks;
use crate::consensus::raft::attendance::Attendance;
use crate::consensus::raft::entry::{Stored, TypeConfig, position};
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::roster::{Roster, is_only_voter, pending_voters};
use crate::consensus::raft::state_machine::Raft;
use crate::consensus::raft::timeouts::Timeouts;
use crate::consensus::raft::{ProposeError, RaftStatus};
use crate::runtime::clock;

/// Election timeouts that calls which require a leader go on without one, as etcd's streams do.
pub(crate) const NO_LEADER_ELECTIONS: u32 = 3;

/// What this member knows of the leader, and of its own part as one.
pub(crate) struct Leadership {
    raft: Raft,
    log: LogView,
    roster: Roster,
    acks: HeartbeatAcks,
    timeouts: Timeouts,
    stopping: CancellationToken,

    pub(super) published: watch::Sender<RaftStatus>,
    leads: AtomicBool,
    leads_alone: AtomicBool,
    /// The changes of the membership that this member is about to propose, or has proposed.
    changes_in_flight: AtomicUsize,
    contact: LeaderContact,
    attendance: Mutex<Attendance>,
    /// When this member learned of the current leader.
    elected_at: Mutex<Option<Instant>>,
    /// The last term in which this member resigned; 0 for none.
    resigned_term: AtomicU64,
    succession: Mutex<Option<Succession>>,
    wake: Notify,
}

/// A hand-over or an election that has begun, and whose leader this member does not name yet.
#[derive(Clone, Copy, Debug)]
struct Succession {
    term: u64,
    /// When calls stop waiting for that leader.
    due: Instant,
}

/// When the last message from the leader arrived.
#[derive(Debug)]
struct LeaderContact {
    began: Instant,
    /// Milliseconds since `began`, plus one. 0 means never.
    at: AtomicU64,
}

impl Default for LeaderContact {
    fn default() -> Self {
        Self {
            began: clock::now(),
            at: AtomicU64::default(),
        }
    }
}

impl LeaderContact {
    fn now(&self) -> u64 {
        (clock::now() - self.began).as_millis() as u64 + 1
    }

    /// Records a contact. Returns true if it is the first within `window`, in which case requests
    /// may be waiting for a leader.
    fn record(&self, window: Duration) -> bool {
        let now = self.now();
        let before = self.at.swap(now, Ordering::AcqRel);
        before == 0 || now - before.min(now) > window.as_millis() as u64
    }

    /// How much longer the last contact lies within `window`. None if it does not.
    fn lasts(&self, window: Duration) -> Option<Duration> {
        let at = self.at.load(Ordering::Acquire);
        let age = Duration::from_millis(self.now().saturating_sub(at));
        window
            .checked_sub(age)
            .filter(|left| at != 0 && !left.is_zero())
    }
}

/// openraft's view of leadership, and the flags derived from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct LeadershipView {
    leader: Option<MemberId>,
    term: u64,
    is_learner: bool,
    leads: bool,
    /// No other member can have acknowledged a write that is not applied here.
    alone: bool,
    /// openraft considers this member the leader.
    elected: bool,
}

/// Whether no other member can have acknowledged a write that the only voter has not applied. A
/// pending voter already serves clients, and a removed member served them until its removal.
fn serves_alone(committed: &Stored, effective: &Stored, applied: u64) -> bool {
    let since = committed
        .log_id()
        .as_ref()
        .map_or(0, |at| position(at).index);
    pending_voters(effective.membership()).is_empty() && since <= applied
}

impl Leadership {
    pub(super) fn new(
        raft: Raft,
        log: LogView,
        roster: Roster,
        acks: HeartbeatAcks,
        timeouts: Timeouts,
        stopping: CancellationToken,
    ) -> Self {
        Self {
            raft,
            log,
            roster,
            acks,
            timeouts,
            stopping,
            published: watch::Sender::default(),
            leads: AtomicBool::default(),
            leads_alone: AtomicBool::default(),
            changes_in_flight: AtomicUsize::default(),
            contact: LeaderContact::default(),
            attendance: Mutex::default(),
            elected_at: Mutex::default(),
            resigned_term: AtomicU64::default(),
            succession: Mutex::default(),
            wake: Notify::new(),
        }
    }

    pub(super) fn status(&self) -> RaftStatus {
        RaftStatus {
            last_index: self.log.last().index,
            committed_index: self.log.committed_index(),
            applied_index: self.log.applied_index(),
            ..self.last_published()
        }
    }

    fn last_published(&self) -> RaftStatus {
        *self.published.borrow()
    }

    /// Notifies when the leader, the term or [`Self::is_leader`] changes. The indexes in the value
    /// may be stale; [`Self::status`] has the current ones.
    pub(super) fn changes(&self) -> watch::Receiver<RaftStatus> {
        self.published.subscribe()
    }

    /// True while this member leads and may act as a leader (expire leases).
    pub(super) fn is_leader(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    /// Whether this member is the leader and the only voter, and has applied all entries of earlier
    /// terms. No other member can then commit anything.
    pub(super) fn leads_alone(&self) -> bool {
        self.leads_alone.load(Ordering::Acquire)
    }

    /// Waits until a leader is known, and returns its id.
    pub(crate) async fn wait_for_leader(&self) -> Result<MemberId, ProposeError> {
        let mut changes = self.changes();
        let known = changes.wait_for(|status| status.leader.is_some());
        let known = self.stopping.run_until_cancelled(known).await;
        known
            .and_then(|status| status.ok()?.leader)
            .ok_or(ProposeError::Stopping)
    }

    /// Ends [`Self::leads_alone`] until the result is dropped, so that a single voter leaves the
    /// fast read path before the cluster grows.
    pub(super) fn begin_change_of_members(&self) -> impl Sized {
        self.changes_in_flight.fetch_add(1, Ordering::AcqRel);
        self.leads_alone.store(false, Ordering::Release);
        DropGuard::new(self, |leadership| {
            leadership.changes_in_flight.fetch_sub(1, Ordering::AcqRel);
            leadership.wake.notify_one();
        })
    }

    /// Stops acting as the leader, for a shutdown.
    pub(super) fn end(&self) {
        self.leads.store(false, Ordering::Release);
        self.leads_alone.store(false, Ordering::Release);
    }

    /// The term in which this member leads and has not resigned. Uses openraft's state instead of
    /// `is_leader`, because an elected leader that cannot apply also blocks the cluster.
    pub(super) fn term_to_resign(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let server = metrics.borrow_watched();
        let term = server.vote.leader_id.term;
        (server.state == ServerState::Leader && !self.has_resigned_in(term)).then_some(term)
    }

    pub(super) fn resign(&self, term: u64) {
        self.resigned_term.store(term, Ordering::Release);
    }

    /// Whether proposals should wait for the next leader. openraft cannot report this, because it
    /// blocks while it saves the successor's term to a stalled disk.
    pub(super) fn has_resigned(&self) -> bool {
        self.has_resigned_in(self.last_published().term)
    }

    fn has_resigned_in(&self, term: u64) -> bool {
        term != 0 && term == self.resigned_term.load(Ordering::Acquire)
    }

    /// Records that a message from the leader was accepted.
    pub(super) fn record_leader_contact(&self) {
        if self.contact.record(self.timeouts.election) {
            self.wake.notify_one();
        }
    }

    /// How much longer the last message from the leader lies within `window`.
    pub(super) fn leader_contact_lasts(&self, window: Duration) -> Option<Duration> {
        self.contact.lasts(window)
    }

    /// Records that a hand-over or an election for `term` has begun.
    pub(super) fn expect_leader(&self, term: u64) {
        let due = clock::now() + self.timeouts.election * NO_LEADER_ELECTIONS;
        *self.succession.lock() = Some(Succession { term, due });
    }

    /// Whether there is a leader, after waiting out a hand-over or an election that is under way.
    /// A member that is cut off sees neither, and answers at once.
    pub(crate) async fn has_leader_after_succession(&self) -> bool {
        let succession = *self.succession.lock();
        if let Some(Succession { due, .. }) = succession {
            // Boxed, because requests rarely get here and would all carry this future.
            let _ = Box::pin(timeout_at(due.into(), self.wait_for_leader())).await;
        }
        self.last_published().leader.is_some()
    }

    /// When this member last came back from a long time without a leader, since 1970; 0 for never.
    pub(crate) fn returned_ms(&self) -> i64 {
        self.attendance.lock().returned_ms()
    }

    /// Keeps the published status, `leads` and `leads_alone` in step with openraft.
    pub(super) async fn follow_openraft(self: Arc<Self>, mut role_changes: watch::Receiver<()>) {
        let metrics = self.raft.server_metrics();
        let mut applied = self.log.applied();
        loop {
            let server: RaftServerMetrics<TypeConfig> = metrics.borrow_watched().clone();
            let view = self.leadership_view(&server);
            self.publish(view);
            // A single voter cannot lose its quorum, so it needs no timer.
            let quiet = view.alone && view.leads;
            let waits_for_apply = view.elected && !view.leads;
            let pause = self.view_lasts(view, &server).max(self.timeouts.heartbeat);
            tokio::select! {
                changed = role_changes.changed() => if changed.is_err() { return; },
                changed = applied.changed(), if waits_for_apply => if changed.is_err() { return; },
                () = self.wake.notified() => {}
                () = tokio::time::sleep(pause), if !quiet => {}
            }
        }
    }

    fn leadership_view(&self, server: &RaftServerMetrics<TypeConfig>) -> LeadershipView {
        let me = self.roster.own_id().0;
        let term = server.vote.leader_id.term;
        let elected = server.state == ServerState::Leader && server.vote.committed;
        let (committed, effective) = (
            &*server.committed_membership_config,
            &*server.membership_config,
        );
        // A membership takes effect as soon as it is appended.
        let only_voter = is_only_voter(me, committed) && is_only_voter(me, effective);
        let applied = self.log.applied_index();
        let alone = only_voter && serves_alone(committed, effective, applied);
        // A leader's first entry commits all earlier ones. Until it is applied, reads could miss
        // some.
        let leads = elected
            && self.log.term_of(applied) == Some(term)
            && (only_voter || self.quorum_contact_lasts(server).is_some());
        let leader = if leads {
            Some(self.roster.own_id())
        } else {
            let other = server.current_leader.filter(|leader| *leader != me);
            other
                .filter(|_| self.leader_contact_lasts(self.timeouts.election).is_some())
                .map(MemberId)
        };
        let membership = committed.membership();
        let is_learner = membership
            .non_write_voter_ids()
            .any(|id| id == me && !membership.get_node(&id).is_some_and(|node| node.votes));
        LeadershipView {
            leader,
            term,
            is_learner,
            leads,
            alone,
            elected,
        }
    }

    /// Picks the error for a request that started at `began` and timed out (etcd:
    /// parseProposeCtxErr).
    pub(super) fn timeout_error(&self, began: Instant) -> ProposeError {
        let elected = *self.elected_at.lock();
        let failed = elected.is_some_and(|elected| {
            began < elected && elected.saturating_duration_since(began) < 2 * self.timeouts.election
        });
        if failed {
            return ProposeError::LeaderFailed;
        }
        let reached = |id: MemberId| {
            let since = self.roster.peers().active_since(id);
            since.is_some_and(|since| since < began)
        };
        let leader = self.last_published().leader;
        let lost = if leader == Some(self.roster.own_id()) {
            let others = self.roster.other_voters();
            let reached = others.iter().filter(|id| reached(**id)).count();
            // Half of the other voters and this member make a quorum.
            reached < others.len().div_ceil(2)
        } else {
            leader.is_some_and(|leader| !reached(leader))
        };
        if lost {
            ProposeError::ConnectionLost
        } else {
            ProposeError::Timeout
        }
    }

    /// How much longer the last reply of a quorum lies within an election timeout.
    fn quorum_contact_lasts(&self, server: &RaftServerMetrics<TypeConfig>) -> Option<Duration> {
        let sets = server.membership_config.membership().get_joint_config();
        let term = server.vote.leader_id.term;
        let heartbeat = self
            .acks
            .quorum_answered_at(sets, self.roster.own_id(), term);
        // openraft also counts replies to entries, but from when those were sent.
        let entry = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        let ages = [
            heartbeat.map(|at| clock::now() - at),
            entry.map(|at| at.elapsed()),
        ];
        self.timeouts
            .election
            .checked_sub(ages.into_iter().flatten().min()?)
    }

    /// How long time alone cannot change the view.
    fn view_lasts(&self, view: LeadershipView, server: &RaftServerMetrics<TypeConfig>) -> Duration {
        // The only voter waits for a change of the members to be applied.
        let is_settling = is_only_voter(self.roster.own_id().0, &server.membership_config);
        let lasts = match view.leader {
            Some(_) if view.leads => self.quorum_contact_lasts(server).filter(|_| !is_settling),
            Some(_) => self.leader_contact_lasts(self.timeouts.election),
            None => None,
        };
        lasts.unwrap_or_default()
    }

    fn publish(&self, view: LeadershipView) {
        if self.stopping.is_cancelled() {
            return;
        }
        if view.leader.is_some() {
            let mut attendance = self.attendance.lock();
            attendance.record(view.alone && view.leads, self.timeouts.election);
        }

        // Subscribers are notified when `leads` changes, as well as when the leader does.
        let led = self.leads.swap(view.leads, Ordering::AcqRel);
        let unchanging = self.changes_in_flight.load(Ordering::Acquire) == 0;
        self.leads_alone
            .store(view.leads && view.alone && unchanging, Ordering::Release);
        let status = RaftStatus {
            leader: view.leader,
            term: view.term,
            is_learner: view.is_learner,
            ..self.status()
        };
        if view.leader.is_some() && view.leader != self.last_published().leader {
            *self.elected_at.lock() = Some(clock::now());
        }

        // A call that finds no leader must find the succession, so that begins before the status
        // is published, and ends after it.
        if view.term > self.last_published().term {
            self.expect_leader(view.term);
        }
        self.published.send_if_modified(|current| {
            let changed = led != view.leads
                || (current.leader, current.term, current.is_learner)
                    != (status.leader, status.term, status.is_learner);
            *current = status;
            changed
        });
        if view.leader.is_some() {
            let mut succession = self.succession.lock();
            succession.take_if(|succession| succession.term <= view.term);
        }
    }
}

#[cfg(test)]
mod tests {
    use ballast_storage::LogPosition;
    use openraft::Membership;

    use super::*;
    use crate::consensus::raft::entry::{Nodes, PeerNode, log_id};

    fn group(index: u64, voters: &[u64], pending: &[u64]) -> Stored {
        let node = |id: &u64| {
            let votes = pending.contains(id);
            let urls = Vec::new();
            (*id, PeerNode { urls, votes })
        };
        let nodes: Nodes = voters.iter().chain(pending).map(node).collect();
        let voters = voters.iter().copied().collect();
        let at = LogPosition { term: 1, index };
        Stored::new(log_id(at), Membership::new(vec![voters], nodes).unwrap())
    }

    #[test]
    fn the_only_voter_is_not_alone_while_another_member_may_serve_clients() {
        let alone = group(10, &[1], &[]);
        assert!(is_only_voter(1, &alone) && !is_only_voter(2, &alone));
        assert!(!is_only_voter(1, &group(10, &[1, 2], &[])));
        assert!(serves_alone(&alone, &alone, 10));
        // The other member's removal is committed but not yet applied.
        assert!(!serves_alone(&alone, &alone, 9));
        let grows = group(11, &[1], &[2]);
        assert!(is_only_voter(1, &grows));
        assert!(!serves_alone(&grows, &grows, 11));
        assert!(!serves_alone(&alone, &grows, 10));
    }
}
