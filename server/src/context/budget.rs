//! Limits the memory that large responses hold, by making them wait for each other.
//!
//!     large request --> take(bytes) --> read, encode, send --> release
//!
//! Promises: all large responses fit the budget, and those of one connection half of it. A client
//! that stops reading loses its response after a minute, or sooner if others wait.
//! Not here: small responses, and watches.
//!
//! etcd has no such bound.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;

use crate::apply::waiters::Room;
use crate::clock;
use crate::net::account::{Account, TURNS};

/// A response up to this size is built without a permit.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 1 << 20;
/// A list of over this size needs one to be sent.
pub(crate) const TINY_RESPONSE_BYTES: u64 = 64 << 10;
/// A response is in memory twice: as values and as encoded bytes.
const COPIES: u64 = 2;
/// How long a read waits for its turn before it is refused.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// A client that reads nothing for this long loses its response.
const STALL_MAX: Duration = Duration::from_secs(60);
/// The same while other responses wait for memory.
const STALL_MAX_IN_THE_WAY: Duration = Duration::from_secs(5);
/// The size of the chunks handed to the connection.
const CHUNK_BYTES: usize = SMALL_RESPONSE_BYTES as usize;
/// Bytes per permit, because a semaphore grants fewer than 2^32 permits at once.
const UNIT_BYTES: u64 = 4096;

/// The budget of a member. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    units: Arc<Semaphore>,
    units_max: Arc<Mutex<u32>>,
    waiting: Arc<AtomicUsize>,
}

/// Counts a response that waits.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Budget {
    pub fn new(bytes: u64) -> Self {
        let budget = Self {
            units: Arc::new(Semaphore::new(0)),
            units_max: Arc::default(),
            waiting: Arc::default(),
        };
        budget.resize(bytes);
        budget
    }

    /// Shrinks only by what is not in use, so it must be called again later.
    pub(super) fn resize(&self, bytes: u64) {
        let wanted = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        let mut units_max = self.units_max.lock();
        if wanted > *units_max {
            self.units.add_permits((wanted - *units_max) as usize);
            *units_max = wanted;
        } else {
            *units_max -= self.units.forget_permits((*units_max - wanted) as usize) as u32;
        }
    }

    pub fn used_bytes(&self) -> u64 {
        let units_max = self.units_max.lock();
        (u64::from(*units_max) - self.units.available_permits() as u64) * UNIT_BYTES
    }

    /// The largest response that fits.
    pub fn response_bytes_max(&self) -> u64 {
        (u64::from(*self.units_max.lock()) * UNIT_BYTES / COPIES).max(SMALL_RESPONSE_BYTES)
    }

    /// Waits until the budget, and the connection's half of it, have room for a response.
    pub async fn take(&self, response_bytes: u64, account: &Account) -> Result<Share, Status> {
        let taking = async {
            let mut turns = None;
            if let Some(all) = account.turns() {
                turns = all
                    .acquire_many_owned(self.turns(response_bytes))
                    .await
                    .ok();
            }
            Some(self.share(self.acquire(response_bytes).await?, turns))
        };
        in_time(taking).await
    }

    /// Like [`Self::take`], but None in place of a wait.
    pub(super) fn try_take(&self, response_bytes: u64, account: &Account) -> Option<Share> {
        let turns = account
            .turns()
            .map(|all| all.try_acquire_many_owned(self.turns(response_bytes)));
        let turns = turns.transpose().ok()?;
        let units = Arc::clone(&self.units).try_acquire_many_owned(units_of(response_bytes));
        Some(self.share(units.ok()?, turns))
    }

    /// All turns of a connection stand for half of the budget.
    fn turns(&self, response_bytes: u64) -> u32 {
        let half = self.response_bytes_max() / 2;
        (response_bytes.min(half) * u64::from(TURNS)).div_ceil(half) as u32
    }

    /// Like [`Self::take`], for the response to a write, whose size is only an estimate.
    pub async fn reserve(&self, estimate: u64) -> Result<Reservation, Status> {
        let mut state = Reserved::default();
        if estimate > SMALL_RESPONSE_BYTES {
            state.permit = Some(in_time(self.acquire(estimate)).await?);
        }
        Ok(Reservation {
            budget: self.clone(),
            state: Mutex::new(state),
        })
    }

    async fn acquire(&self, response_bytes: u64) -> Option<OwnedSemaphorePermit> {
        // A response larger than the budget takes all of it.
        let units = units_of(response_bytes).clamp(1, *self.units_max.lock());
        self.waiting.fetch_add(1, Relaxed);
        let _waiting = Waiting(&self.waiting);
        Arc::clone(&self.units).acquire_many_owned(units).await.ok()
    }

    fn share(&self, units: OwnedSemaphorePermit, turns: Option<OwnedSemaphorePermit>) -> Share {
        Share {
            _permits: Arc::new((units, turns)),
            waiting: Arc::clone(&self.waiting),
        }
    }
}

/// The refusal is Unavailable, after which etcd's client tries a read on another member.
async fn in_time<T>(taking: impl Future<Output = Option<T>>) -> Result<T, Status> {
    let taken = tokio::time::timeout(WAIT_MAX, taking).await.ok().flatten();
    taken.ok_or_else(|| {
        Status::unavailable(format!(
            "ballast: too many requests: this one waited {WAIT_MAX:?} for memory, and had no effect"
        ))
    })
}

fn units_of(response_bytes: u64) -> u32 {
    u32::try_from(response_bytes.saturating_mul(COPIES) / UNIT_BYTES).unwrap_or(u32::MAX)
}

/// The room for the response to a write. Apply cannot wait, so the response may outgrow its
/// estimate only by the size of a small response and by what is free in the budget.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    state: Mutex<Reserved>,
}

#[derive(Debug, Default)]
struct Reserved {
    permit: Option<OwnedSemaphorePermit>,
    used_bytes: u64,
    is_exceeded: bool,
}

impl Reservation {
    pub fn is_exceeded(&self) -> bool {
        self.state.lock().is_exceeded
    }

    /// Passes the room on to the finished response.
    pub fn share(&self) -> Option<Share> {
        let permit = self.state.lock().permit.take()?;
        Some(self.budget.share(permit, None))
    }
}

impl Room for Reservation {
    fn extend(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        state.used_bytes += bytes;
        let needed = units_of(state.used_bytes.saturating_sub(SMALL_RESPONSE_BYTES));
        let held = state.permit.as_ref();
        let missing = needed.saturating_sub(held.map_or(0, |it| it.num_permits() as u32));
        if missing > 0 {
            let more = Arc::clone(&self.budget.units).try_acquire_many_owned(missing);
            match (more, &mut state.permit) {
                (Ok(more), Some(permit)) => permit.merge(more),
                (Ok(more), None) => state.permit = Some(more),
                (Err(_), _) => state.is_exceeded = true,
            }
        }
        !state.is_exceeded
    }
}

/// A reservation in the budget, released when its last clone is dropped. It passes from the handler
/// to the body in the response's extensions.
#[derive(Clone, Debug)]
pub struct Share {
    _permits: Arc<(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>)>,
    waiting: Arc<AtomicUsize>,
}

impl Share {
    /// Waits for the client to read. None if it has stalled, and must lose its response.
    pub(super) async fn wait_for_client<T>(&self, read: impl Future<Output = T>) -> Option<T> {
        let (mut read, since) = (pin!(read), clock::now());
        loop {
            if let Ok(done) = tokio::time::timeout(STALL_MAX_IN_THE_WAY, &mut read).await {
                return Some(done);
            }
            if self.is_lost(since) {
                return None;
            }
        }
    }

    fn is_lost(&self, last_read: Instant) -> bool {
        let stalled = clock::now().saturating_duration_since(last_read);
        let others_wait = self.waiting.load(Relaxed) > 0;
        let is_lost = stalled >= STALL_MAX || (others_wait && stalled >= STALL_MAX_IN_THE_WAY);
        if is_lost {
            tracing::warn!(
                ?stalled,
                others_wait,
                "client stopped reading a large response; dropping the response"
            );
        }
        is_lost
    }
}

/// Makes `bytes` keep `held` alive until the connection has written them.
pub(super) fn holding(bytes: Bytes, held: impl Send + 'static) -> Bytes {
    struct Both<T>(Bytes, T);

    impl<T> AsRef<[u8]> for Both<T> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Both(bytes, held))
}

/// A response body that holds its share until the connection has written it.
#[derive(Debug)]
pub(crate) struct HeldBody {
    held: Arc<Mutex<Held>>,
}

#[derive(Debug)]
struct Held {
    source: Option<Body>,
    /// Encoded and not yet handed to the connection.
    data: Bytes,
    trailers: Option<HeaderMap>,
    share: Option<Share>,
    /// None while the client waits for the source.
    last_read: Option<Instant>,
    stalled: bool,
}

impl HeldBody {
    /// Must be called within a runtime.
    pub(crate) fn new(source: Body, share: Share) -> Self {
        let held = Arc::new(Mutex::new(Held {
            source: Some(source),
            data: Bytes::new(),
            trailers: None,
            share: Some(share),
            last_read: Some(clock::now()),
            stalled: false,
        }));
        tokio::spawn(drop_when_stalled(Arc::downgrade(&held)));
        Self { held }
    }
}

/// Frees the response of a stalled client. This needs a task, because a stalled body is not polled.
async fn drop_when_stalled(held: std::sync::Weak<Mutex<Held>>) {
    loop {
        tokio::time::sleep(STALL_MAX_IN_THE_WAY).await;
        let Some(held) = held.upgrade() else {
            return;
        };
        let mut held = held.lock();
        if let (Some(share), Some(last_read)) = (&held.share, held.last_read)
            && share.is_lost(last_read)
        {
            held.stalled = true;
            held.source = None;
            held.data = Bytes::new();
            held.share = None;
            return;
        }
    }
}

impl http_body::Body for HeldBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame =
            |data| Poll::Ready(Some(Ok(Frame::data(holding(data, Arc::clone(&self.held))))));
        let mut held = self.held.lock();
        loop {
            if held.stalled {
                return Poll::Ready(Some(Err(Status::cancelled(
                    "ballast: the client did not read the response in time",
                ))));
            }
            held.last_read = Some(clock::now());
            if !held.data.is_empty() {
                let length = held.data.len().min(CHUNK_BYTES);
                // A slice queued for a stalled client would keep the whole response alive.
                let chunk = Bytes::copy_from_slice(&held.data.split_to(length));
                return frame(chunk);
            }
            if let Some(trailers) = held.trailers.take() {
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
            let Some(source) = &mut held.source else {
                return Poll::Ready(None);
            };
            match Pin::new(source).poll_frame(context) {
                Poll::Pending => {
                    held.last_read = None;
                    return Poll::Pending;
                }
                Poll::Ready(None) => held.source = None,
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(Some(Ok(next))) => match next.into_data() {
                    Ok(data) if data.len() <= CHUNK_BYTES => return frame(data),
                    Ok(data) => held.data = data,
                    Err(next) => held.trailers = next.into_trailers().ok(),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::account::MemoryAccounts;
    use http_body_util::BodyExt;

    const MIB: u64 = 1 << 20;

    async fn take(budget: &Budget, bytes: u64) -> Result<Share, Status> {
        budget.take(bytes, &Account::default()).await
    }

    #[tokio::test]
    async fn large_responses_wait_for_each_other_and_one_alone_may_be_larger() {
        let budget = Budget::new(MIB);
        let huge = take(&budget, 1 << 30).await.unwrap();
        let mut next = Box::pin(take(&budget, 4096));
        assert!(futures::poll!(next.as_mut()).is_pending());
        let clone = huge.clone();
        drop(huge);
        assert!(futures::poll!(next.as_mut()).is_pending());
        drop(clone);
        next.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_gets_half_and_its_wait_ends_in_a_refusal() {
        let budget = Budget::new(16 * MIB);
        let accounts = MemoryAccounts::new(usize::MAX, Duration::MAX);
        let (greedy, other) = (accounts.open(), accounts.open());
        let _half = [
            budget.take(2 * MIB, &greedy).await.unwrap(),
            budget.take(2 * MIB, &greedy).await.unwrap(),
        ];
        let refused = budget.take(2 * MIB, &greedy).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        budget.take(4 * MIB, &other).await.unwrap();
    }

    #[tokio::test]
    async fn a_body_gives_its_share_back_when_it_was_written() {
        let budget = Budget::new(MIB);
        let share = take(&budget, MIB).await.unwrap();
        let bytes = Bytes::from(vec![7; 3 * CHUNK_BYTES + 1]);
        let source = Body::new(http_body_util::Full::new(bytes.clone()));
        let mut body = HeldBody::new(source, share);
        let mut taken = Vec::new();
        while let Some(frame) = body.frame().await {
            taken.push(frame.unwrap().into_data().unwrap());
        }
        assert_eq!(taken.len(), 4);
        assert_eq!(taken.concat(), bytes);
        drop(body);
        assert_eq!(budget.used_bytes(), MIB, "the chunks are not written yet");
        drop(taken);
        take(&budget, MIB).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_takes_nothing_loses_its_response_sooner_if_another_waits() {
        let budget = Budget::new(MIB);
        let share = take(&budget, MIB).await.unwrap();
        let since = clock::now();
        assert_eq!(
            share.wait_for_client(std::future::pending::<()>()).await,
            None
        );
        assert_eq!(clock::now() - since, STALL_MAX);

        let source = http_body_util::Full::new(Bytes::from(vec![7; 2 * CHUNK_BYTES]));
        let mut body = HeldBody::new(Body::new(source), share);
        body.frame().await.unwrap().unwrap();
        // The share is released although the body is not polled.
        take(&budget, MIB).await.unwrap();
        assert_eq!(clock::now() - since, STALL_MAX + STALL_MAX_IN_THE_WAY);
        assert!(body.frame().await.unwrap().is_err());
    }
}
