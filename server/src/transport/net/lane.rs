//! Shares a part of the memory among messages of one kind, which wait for it in their own queue.
//!
//! Promises: messages get their memory in the order in which they asked. Those of one connection
//! hold at most half of a lane, so that a client with many of them does not keep others out.
//! Not here: which message takes which lane (`request/admission/budget.rs`, `receive.rs`).

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// How long a message waits before it is refused.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);
/// Bytes per permit, because a semaphore grants fewer than 2^32 permits at once.
const UNIT_BYTES: u64 = 4096;
/// A connection's half of a lane is counted in this many parts, whatever the lane's size is now.
const HALF_PARTS: u32 = 1024;

/// The messages that a lane is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    ShortLists,
    Lists,
    LargeResponses,
    LargeRequests,
}

#[derive(Debug)]
pub(crate) struct Lane {
    kind: Kind,
    units: Arc<Semaphore>,
    units_max: Mutex<u32>,
    waiting: AtomicUsize,
}

/// One connection's halves of the lanes, in the order of [`Kind`].
#[derive(Debug)]
pub(crate) struct Halves([Arc<Semaphore>; 4]);

impl Default for Halves {
    fn default() -> Self {
        Self([(); 4].map(|()| Arc::new(Semaphore::new(HALF_PARTS as usize))))
    }
}

/// Memory of a lane, which returns to it when this is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    lane: Arc<Lane>,
    units: OwnedSemaphorePermit,
    /// None for a message that belongs to no connection.
    parts: Option<OwnedSemaphorePermit>,
}

impl Lane {
    pub(crate) fn new(kind: Kind, bytes: u64) -> Arc<Self> {
        let lane = Self {
            kind,
            units: Arc::new(Semaphore::new(0)),
            units_max: Mutex::new(0),
            waiting: AtomicUsize::new(0),
        };
        lane.resize(bytes);
        Arc::new(lane)
    }

    /// Shrinks only by what is not in use, so it must be called again later.
    pub(crate) fn resize(&self, bytes: u64) {
        let wanted = units_of(bytes).max(1);
        let mut units_max = self.units_max.lock();
        if wanted > *units_max {
            self.units.add_permits((wanted - *units_max) as usize);
            *units_max = wanted;
        } else {
            *units_max -= self.units.forget_permits((*units_max - wanted) as usize) as u32;
        }
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        u64::from(*self.units_max.lock()) * UNIT_BYTES
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        let units_max = self.units_max.lock();
        (u64::from(*units_max) - self.units.available_permits() as u64) * UNIT_BYTES
    }

    /// Waits until the lane, and the connection's half of it, have room. A message that is larger
    /// than either takes all of it.
    pub(crate) async fn take(
        self: &Arc<Self>,
        bytes: u64,
        halves: Option<&Halves>,
    ) -> Result<Permit, Status> {
        self.take_within(bytes, halves, WAIT_MAX).await
    }

    /// Like [`Self::take`], for a message that is refused only after `wait_max`.
    pub(crate) async fn take_within(
        self: &Arc<Self>,
        bytes: u64,
        halves: Option<&Halves>,
        wait_max: Duration,
    ) -> Result<Permit, Status> {
        let taking = async {
            let parts = match halves {
                Some(halves) => {
                    let half = self.half(halves);
                    Some(half.acquire_many_owned(self.parts_of(bytes)).await.ok()?)
                }
                None => None,
            };

            self.waiting.fetch_add(1, Relaxed);
            let _waiting = DropGuard::new(&self.waiting, |count| _ = count.fetch_sub(1, Relaxed));
            let units = units_of(bytes).clamp(1, *self.units_max.lock());
            let units = Arc::clone(&self.units).acquire_many_owned(units).await;
            let (lane, units) = (Arc::clone(self), units.ok()?);
            Some(Permit { lane, units, parts })
        };

        // After Unavailable, etcd's client tries a Range on another member.
        let taken = tokio::time::timeout(wait_max, taking).await.ok().flatten();
        taken.ok_or_else(|| {
            Status::unavailable(format!(
                "ballast: too many requests: this one waited {wait_max:?} for memory, and had no effect"
            ))
        })
    }

    /// None unless all of `bytes` are free now.
    pub(crate) fn try_take(
        self: &Arc<Self>,
        bytes: u64,
        halves: Option<&Halves>,
    ) -> Option<Permit> {
        let take_parts = |halves| {
            self.half(halves)
                .try_acquire_many_owned(self.parts_of(bytes))
        };
        let parts = halves.map(take_parts).transpose().ok()?;
        let units = Arc::clone(&self.units).try_acquire_many_owned(units_of(bytes));
        let (lane, units) = (Arc::clone(self), units.ok()?);
        Some(Permit { lane, units, parts })
    }

    fn half(&self, halves: &Halves) -> Arc<Semaphore> {
        Arc::clone(&halves.0[self.kind as usize])
    }

    fn parts_of(&self, bytes: u64) -> u32 {
        let half = self.bytes_max() / 2;
        (bytes.min(half) * u64::from(HALF_PARTS)).div_ceil(half) as u32
    }
}

fn units_of(bytes: u64) -> u32 {
    u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX)
}

impl Permit {
    /// Whether other messages wait for this one's lane.
    pub(crate) fn is_in_the_way(&self) -> bool {
        self.lane.waiting.load(Relaxed) > 0
    }

    /// Gives back what exceeds `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: u64) {
        let shrink = |held: &mut OwnedSemaphorePermit, kept: u32| {
            drop(held.split(held.num_permits().saturating_sub(kept as usize)));
        };
        shrink(&mut self.units, units_of(bytes));
        if let Some(parts) = &mut self.parts {
            shrink(parts, self.lane.parts_of(bytes));
        }
    }

    /// Grows to `bytes` if the lane has them free now, whatever the connection holds.
    pub(crate) fn try_grow_to(&mut self, bytes: u64) -> bool {
        let missing = units_of(bytes).saturating_sub(self.units.num_permits() as u32);
        let more = Arc::clone(&self.lane.units).try_acquire_many_owned(missing);
        more.map(|more| self.units.merge(more)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn messages_wait_for_each_other_and_one_alone_may_be_larger() {
        let lane = Lane::new(Kind::LargeResponses, MIB);
        let mut huge = lane.take(1 << 30, None).await.unwrap();
        let mut next = Box::pin(lane.take(MIB / 2, None));
        assert!(poll!(&mut next).is_pending() && huge.is_in_the_way());

        huge.shrink_to(MIB / 2);
        let next = next.await.unwrap();
        assert!(!huge.is_in_the_way() && !huge.try_grow_to(MIB));
        drop(next);
        assert!(huge.try_grow_to(MIB));
        assert_eq!(lane.used_bytes(), MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_gets_half_and_its_wait_ends_in_a_refusal() {
        let lane = Lane::new(Kind::LargeResponses, 16 * MIB);
        let (greedy, other) = (Halves::default(), Halves::default());
        let _half = [
            lane.take(4 * MIB, Some(&greedy)).await.unwrap(),
            lane.take(4 * MIB, Some(&greedy)).await.unwrap(),
        ];

        let refused = lane.take(4 * MIB, Some(&greedy)).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        lane.take(8 * MIB, Some(&other)).await.unwrap();
    }
}
