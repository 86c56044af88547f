//! Holds this replica's leases and, on the leader, their deadlines.
//!
//!     apply:   grant, move_key, remove, checkpoint            (deterministic)
//!     rpc:     renew, describe, ids                           (leader's clock)
//!     expiry:  expired -> LeaseRevoke is proposed             (jobs/lease_expiry.rs)
//!              due     -> LeaseCheckpoint is proposed         (jobs/lease_expiry.rs)
//!
//! Promises: a lease has a deadline and a timer exactly while this member leads. A lease whose
//! revocation is proposed is not renewed in that term.
//!
//! A renewal moves only the deadline, and the timer is corrected when it fires, so a keepalive
//! costs one lookup.
//!
//! A checkpoint records a long lease's remaining TTL in the log, so that a restart or a new leader
//! does not reset it to the full TTL. A renewal must first clear the checkpoint.
//!
//! etcd: server/lease/lessor.go.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::time::{Duration, Instant};

use ballast_api::{LeaseId, etcdserverpb as pb, leasepb};
use ballast_storage::assert_in_tests;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{GrantError, LeaseKeys};
use crate::runtime::clock;

/// etcd's limit, about 285 years.
pub(crate) const LEASE_TTL_SECS_MAX: i64 = 9_000_000_000;
/// etcd's rate limit for revoking expired leases.
pub(crate) const REVOKES_PER_SECOND_MAX: usize = 1000;
/// If an expired lease still exists after this time, its revocation is proposed again.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Timers that a heap may hold beyond two per lease before the stale ones are dropped.
const STALE_TIMERS_MAX: usize = 1024;
/// The memory of a lease: its entry, timers and row.
const LEASE_BYTES: usize = 400;

#[derive(Debug)]
struct Lease {
    ttl_secs: i64,
    /// The remaining TTL at the last checkpoint; 0 if there is none.
    remaining_secs: i64,
    /// `None` unless this member is the leader.
    deadline: Option<Instant>,
    /// When the next checkpoint is due; `None` for short leases. A timer with another time is
    /// stale.
    checkpoint_at: Option<Instant>,
    /// A checkpoint is proposed but not yet applied. It would undo a renewal made now.
    checkpoint_in_flight: bool,
    /// The term in which this member proposed the revocation. The proposal may commit at any time
    /// during that term, so the lease must not be renewed.
    revoke_term: Option<u64>,
    keys: LeaseKeys,
}

impl Lease {
    fn new(ttl_secs: i64, remaining_secs: i64) -> Self {
        Self {
            ttl_secs,
            remaining_secs,
            deadline: None,
            checkpoint_at: None,
            checkpoint_in_flight: false,
            revoke_term: None,
            keys: LeaseKeys::default(),
        }
    }

    fn effective_ttl(&self) -> Duration {
        let secs = if self.remaining_secs > 0 {
            self.remaining_secs
        } else {
            self.ttl_secs
        };

        // An imported lease may have any TTL, and its deadline must fit the clock.
        Duration::from_secs(u64::try_from(secs.min(LEASE_TTL_SECS_MAX)).unwrap_or(0))
    }
}

type Timers = BinaryHeap<Reverse<(Instant, LeaseId)>>;

#[derive(Debug, Default)]
struct Leases {
    by_id: HashMap<LeaseId, Lease>,
    /// The memory of their keys.
    keys_memory: usize,
    /// When to check each lease for expiry.
    expiries: Timers,
    /// When the next checkpoint of each long lease is due.
    checkpoints: Timers,
    /// The term in which this member is the leader, if it is.
    leader_term: Option<u64>,
}

impl Leases {
    /// A lease without a timer would never expire, and a follower's timer would expire it early.
    fn assert_consistent(&self) {
        let (count, timers) = (self.by_id.len(), self.expiries.len());
        if self.leader_term.is_some() {
            assert_in_tests!(
                timers >= count,
                "a leader has a timer for each lease: it has {timers} for {count}"
            );
        } else {
            assert_in_tests!(
                timers == 0 && self.checkpoints.is_empty(),
                "only a leader has timers"
            );
        }
        assert_in_tests!(
            count > 0 || self.keys_memory == 0,
            "the keys' memory goes with their leases: {} bytes are left",
            self.keys_memory
        );
    }

    /// Ignores an unknown lease, which a key of imported data may name.
    fn change_keys(&mut self, id: Option<LeaseId>, change: impl FnOnce(&mut LeaseKeys)) {
        if let Some(lease) = id.and_then(|id| self.by_id.get_mut(&id)) {
            self.keys_memory -= lease.keys.memory();
            change(&mut lease.keys);
            self.keys_memory += lease.keys.memory();
        }
    }

    /// Schedules the next checkpoint of a lease that has more than `interval` left.
    fn schedule_checkpoint(&mut self, id: LeaseId, now: Instant, interval: Option<Duration>) {
        let (Some(interval), Some(lease)) = (interval, self.by_id.get_mut(&id)) else {
            return;
        };
        lease.checkpoint_at = None;
        if self.leader_term.is_some() && lease.effective_ttl() > interval {
            let at = now + interval;
            lease.checkpoint_at = Some(at);
            self.checkpoints.push(Reverse((at, id)));
        }
    }

    /// Drops stale timers once there are too many. Otherwise a removed lease's timer would stay
    /// until it fires, which may be in 285 years.
    fn drop_stale_timers(&mut self) {
        let limit = 2 * self.by_id.len() + STALE_TIMERS_MAX;
        let by_id = &self.by_id;
        if self.expiries.len() > limit {
            self.expiries
                .retain(|Reverse((_, id))| by_id.contains_key(id));
        }
        if self.checkpoints.len() > limit {
            self.checkpoints.retain(|Reverse((at, id))| {
                by_id
                    .get(id)
                    .is_some_and(|lease| lease.checkpoint_at == Some(*at))
            });
        }
    }
}

/// The outcome of a keepalive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The new TTL in seconds.
    Renewed(i64),
    Unknown,
    /// The lease has a checkpoint, applied or in flight. Propose a checkpoint of 0, then retry.
    Checkpointed,
    /// The lease is being revoked. Wait for [`Lessor::changed`], then retry.
    Expired,
    NotLeading,
}

/// The contents of a LeaseTimeToLive response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// `None` unless this member is the leader.
    pub remaining_secs: Option<i64>,
    pub granted_secs: i64,
    pub keys: Vec<Bytes>,
}

/// All leases. Shared by apply, the RPCs and the expiry loop.
#[derive(Debug)]
pub struct Lessor {
    leases: Mutex<Leases>,
    /// `None` disables checkpoints.
    checkpoint_interval: Option<Duration>,
    changed: Notify,
}

impl Lessor {
    pub fn new(checkpoint_interval: Option<Duration>) -> Self {
        Self {
            leases: Mutex::default(),
            checkpoint_interval,
            changed: Notify::new(),
        }
    }

    /// Replaces all leases and their keys with those read from the store.
    pub fn load(&self, stored: Vec<leasepb::Lease>, keys: Vec<(Bytes, i64)>) {
        let mut leases = self.leases.lock();
        leases.expiries.clear();
        leases.checkpoints.clear();
        leases.by_id = stored
            .into_iter()
            .map(|lease| {
                (
                    LeaseId(lease.id),
                    Lease::new(lease.ttl, lease.remaining_ttl),
                )
            })
            .collect();
        leases.keys_memory = 0;
        for (key, id) in keys {
            leases.change_keys(Some(LeaseId(id)), |keys| keys.insert(&key));
        }
        if leases.leader_term.is_some() {
            self.schedule_all(&mut leases, Duration::ZERO);
        }
    }

    pub fn exists(&self, id: LeaseId) -> bool {
        self.leases.lock().by_id.contains_key(&id)
    }

    /// Registers a lease; the caller writes its record in the same batch.
    pub fn grant(&self, id: LeaseId, ttl_secs: i64) -> Result<leasepb::Lease, GrantError> {
        if id == LeaseId(0) {
            return Err(GrantError::ZeroId);
        }
        if ttl_secs > LEASE_TTL_SECS_MAX {
            return Err(GrantError::TtlTooLarge);
        }
        let mut leases = self.leases.lock();
        if leases.by_id.contains_key(&id) {
            return Err(GrantError::Exists);
        }

        // Only the leader reads its clock. The record has no time, so it is equal on all members.
        let mut lease = Lease::new(ttl_secs, 0);
        if leases.leader_term.is_some() {
            let now = clock::now();
            let deadline = now + lease.effective_ttl();
            lease.deadline = Some(deadline);
            leases.by_id.insert(id, lease);
            leases.expiries.push(Reverse((deadline, id)));
            leases.schedule_checkpoint(id, now, self.checkpoint_interval);
        } else {
            leases.by_id.insert(id, lease);
        }
        leases.assert_consistent();

        Ok(leasepb::Lease {
            id: id.0,
            ttl: ttl_secs,
            remaining_ttl: 0,
        })
    }

    /// Returns the lease's keys in ascending order, in which every replica deletes them, or `None`
    /// for an unknown lease.
    pub fn keys(&self, id: LeaseId) -> Option<Vec<Bytes>> {
        self.with_keys(id, |keys| {
            keys.ascending().map(Bytes::copy_from_slice).collect()
        })
    }

    /// Calls `read` with a lease's keys, under the lock. `None` if the lease does not exist.
    pub fn with_keys<T>(&self, id: LeaseId, read: impl FnOnce(&LeaseKeys) -> T) -> Option<T> {
        Some(read(&self.leases.lock().by_id.get(&id)?.keys))
    }

    pub fn remove(&self, id: LeaseId) {
        let mut leases = self.leases.lock();
        if let Some(lease) = leases.by_id.remove(&id) {
            leases.keys_memory -= lease.keys.memory();
        }
        leases.drop_stale_timers();
        leases.assert_consistent();
        drop(leases);
        self.changed.notify_waiters();
    }

    /// Detaches `key` from one lease and attaches it to another.
    pub fn move_key(&self, key: &[u8], from: Option<LeaseId>, to: Option<LeaseId>) {
        if from == to {
            return;
        }
        let mut leases = self.leases.lock();
        leases.change_keys(from, |keys| keys.remove(key));
        leases.change_keys(to, |keys| keys.insert(key));
    }

    /// An estimate of the memory that the leases and their keys take.
    pub fn memory_bytes(&self) -> u64 {
        let leases = self.leases.lock();
        (leases.by_id.len() * LEASE_BYTES + leases.keys_memory) as u64
    }

    /// Applies a checkpoint. Returns the record to write, or `None` for an unknown lease.
    pub fn checkpoint(&self, id: LeaseId, remaining_secs: i64) -> Option<leasepb::Lease> {
        let mut leases = self.leases.lock();
        let lease = leases.by_id.get_mut(&id)?;
        lease.remaining_secs = remaining_secs;
        // A checkpoint of 0 comes from a renewal, and may have overtaken the one in flight.
        lease.checkpoint_in_flight &= remaining_secs == 0;
        let record = leasepb::Lease {
            id: id.0,
            ttl: lease.ttl_secs,
            remaining_ttl: remaining_secs,
        };
        leases.schedule_checkpoint(id, clock::now(), self.checkpoint_interval);
        leases.drop_stale_timers();
        Some(record)
    }

    /// Returns at most `count_max` checkpoints to propose, and schedules each lease's next one.
    pub fn due_checkpoints(&self, count_max: usize) -> Vec<pb::LeaseCheckpoint> {
        let now = clock::now();
        let mut leases = self.leases.lock();
        let mut due = Vec::new();
        let mut reschedule = Vec::new();
        while reschedule.len() < count_max {
            match leases.checkpoints.peek() {
                Some(Reverse((at, _))) if *at <= now => {}
                _ => break,
            }
            let Some(Reverse((at, id))) = leases.checkpoints.pop() else {
                break;
            };
            let Some(lease) = leases.by_id.get_mut(&id) else {
                continue;
            };

            // Skip a lease that has expired, or whose checkpoint was rescheduled.
            let Some(end) = lease.deadline.filter(|end| *end > now) else {
                continue;
            };
            if lease.checkpoint_at != Some(at) {
                continue;
            }

            reschedule.push(id);
            let remaining_ttl = (end - now).as_secs_f64().ceil() as i64;
            // A lease that was just renewed needs no checkpoint.
            if remaining_ttl < lease.ttl_secs {
                lease.checkpoint_in_flight = true;
                due.push(pb::LeaseCheckpoint {
                    id: id.0,
                    remaining_ttl,
                });
            }
        }

        // A lost proposal is not retried: the next checkpoint supersedes it.
        for id in reschedule {
            leases.schedule_checkpoint(id, now, self.checkpoint_interval);
        }
        due
    }

    /// Reports checkpoints whose proposal was not confirmed, so that renewals stop waiting for
    /// them.
    pub fn checkpoints_lost(&self, lost: &[pb::LeaseCheckpoint]) {
        let mut leases = self.leases.lock();
        for checkpoint in lost {
            if let Some(lease) = leases.by_id.get_mut(&LeaseId(checkpoint.id)) {
                lease.checkpoint_in_flight = false;
            }
        }
    }

    /// Starts the timers when this member becomes leader. Each lease gets its remaining TTL plus
    /// `extend`. Leases that would expire together are spread out, so that revocation keeps up.
    pub fn promote(&self, term: u64, extend: Duration) {
        let mut leases = self.leases.lock();
        leases.leader_term = Some(term);
        self.schedule_all(&mut leases, extend);
        drop(leases);
        self.changed.notify_waiters();
    }

    /// Stops the timers when this member loses leadership.
    pub fn demote(&self) {
        let mut leases = self.leases.lock();
        leases.leader_term = None;
        leases.expiries.clear();
        leases.checkpoints.clear();
        for lease in leases.by_id.values_mut() {
            lease.deadline = None;
            lease.checkpoint_at = None;
            lease.checkpoint_in_flight = false;
        }
        drop(leases);
        self.changed.notify_waiters();
    }

    pub fn renew(&self, id: LeaseId) -> Renewal {
        let now = clock::now();
        let mut leases = self.leases.lock();
        let Some(term) = leases.leader_term else {
            return Renewal::NotLeading;
        };
        let Some(lease) = leases.by_id.get_mut(&id) else {
            return Renewal::Unknown;
        };
        assert_in_tests!(
            lease.deadline.is_some(),
            "a leader has a deadline for each lease: {id:?} has none"
        );

        // `now` is from before the wait for the lock, during which a revocation may have begun.
        let is_being_revoked = lease.revoke_term == Some(term);
        if is_being_revoked || lease.deadline.is_some_and(|deadline| deadline <= now) {
            return Renewal::Expired;
        }

        // A renewal is not in the log, so the next leader would go back to the checkpoint.
        if lease.remaining_secs > 0 || lease.checkpoint_in_flight {
            return Renewal::Checkpointed;
        }

        lease.deadline = Some(now + lease.effective_ttl());
        Renewal::Renewed(lease.ttl_secs)
    }

    /// Resolves when a lease is removed, or this member gains or loses leadership.
    pub fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.changed.notified()
    }

    pub fn describe(&self, id: LeaseId, with_keys: bool) -> Option<LeaseInfo> {
        let now = clock::now();
        let leases = self.leases.lock();
        let lease = leases.by_id.get(&id)?;
        let remaining_secs = lease.deadline.map(|deadline| {
            if deadline >= now {
                (deadline - now).as_secs() as i64
            } else {
                -((now - deadline).as_secs() as i64)
            }
        });
        Some(LeaseInfo {
            remaining_secs,
            granted_secs: lease.ttl_secs,
            keys: if with_keys {
                lease.keys.ascending().map(Bytes::copy_from_slice).collect()
            } else {
                Vec::new()
            },
        })
    }

    /// Returns the ids of all leases, earliest deadline first.
    pub fn ids(&self) -> Vec<LeaseId> {
        let leases = self.leases.lock();
        let mut ids: Vec<_> = leases
            .by_id
            .iter()
            .map(|(id, lease)| (lease.deadline, *id))
            .collect();
        drop(leases);
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns at most `count_max` expired leases. Each is returned again every
    /// [`REVOKE_RETRY_INTERVAL`] until it is removed.
    pub fn expired(&self, count_max: usize) -> Vec<LeaseId> {
        let now = clock::now();
        let mut leases = self.leases.lock();
        leases.assert_consistent();

        let mut expired = Vec::new();
        while expired.len() < count_max {
            match leases.expiries.peek() {
                Some(Reverse((at, _))) if *at <= now => {}
                _ => break,
            }
            let Some(Reverse((_, id))) = leases.expiries.pop() else {
                break;
            };
            let Some(deadline) = leases.by_id.get(&id).and_then(|lease| lease.deadline) else {
                continue;
            };

            // The lease keeps a timer either way: it was renewed, or its revocation may get lost.
            if deadline > now {
                leases.expiries.push(Reverse((deadline, id)));
            } else {
                leases
                    .expiries
                    .push(Reverse((now + REVOKE_RETRY_INTERVAL, id)));
                expired.push(id);
            }
        }
        expired
    }

    /// Returns true if the lease is still expired and this member leads in `term`. The caller must
    /// then propose the revocation in that term, during which the lease cannot be renewed.
    pub fn begin_revoke(&self, id: LeaseId, term: u64) -> bool {
        let now = clock::now();
        let mut leases = self.leases.lock();
        if leases.leader_term != Some(term) {
            return false;
        }
        let Some(lease) = leases.by_id.get_mut(&id) else {
            return false;
        };
        let expired = lease.deadline.is_some_and(|deadline| deadline <= now);
        if expired {
            lease.revoke_term = Some(term);
        }
        expired
    }

    /// Gives every lease a deadline and rebuilds the heaps.
    fn schedule_all(&self, leases: &mut Leases, extend: Duration) {
        let now = clock::now();
        leases.expiries.clear();
        leases.checkpoints.clear();

        // This member has not seen the last leader's renewals, so each lease starts again.
        let mut order: Vec<(Duration, LeaseId)> = leases
            .by_id
            .iter()
            .map(|(id, lease)| (lease.effective_ttl() + extend, *id))
            .collect();
        order.sort_unstable();

        // Use three quarters of the rate limit, leaving room for other leases that expire.
        let per_second = REVOKES_PER_SECOND_MAX * 3 / 4;
        let step = Duration::from_secs(1) / u32::try_from(per_second).unwrap_or(1);
        let spread = order.len() >= REVOKES_PER_SECOND_MAX;
        let mut earliest = Duration::ZERO;
        let term = leases.leader_term;

        for (after, id) in order {
            let after = if spread { after.max(earliest) } else { after };
            earliest = after + step;
            let mut deadline = now + after;
            if let Some(lease) = leases.by_id.get_mut(&id) {
                // Same term: the leader only lost quorum for a while, and the revocation that it
                // proposed is still in its log.
                if lease.revoke_term.is_some() && lease.revoke_term == term {
                    deadline = now;
                } else {
                    lease.revoke_term = None;
                }
                lease.deadline = Some(deadline);
            }
            leases.expiries.push(Reverse((deadline, id)));
            leases.schedule_checkpoint(id, now, self.checkpoint_interval);
        }
    }
}

#[cfg(test)]
mod tests;
