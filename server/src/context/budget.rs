//! Limits the memory that large responses hold, by making large reads wait for each other.
//!
//!     large range --> take(bytes) --> read, encode --> send in chunks --> release
//!
//! Promises: the values and encoded bytes of all large responses fit the budget. A range that
//! exceeds the whole budget runs alone. A client that stops reading loses its response after a
//! minute, so it cannot block others for ever.
//! Not here: small responses, and streams (each holds one part).
//!
//! etcd has no such bound.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use ballast_api::error::Error;
use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;

use crate::apply::waiters::Room;
use crate::clock;

/// A response up to this size takes no permit.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 1 << 20;
/// A response is in memory twice: as values and as encoded bytes.
const COPIES: u64 = 2;
/// How long a read waits for its turn before it is refused.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// A client that reads nothing for this long loses its response.
const STALL_MAX: Duration = Duration::from_secs(60);
/// The size of the chunks handed to the connection.
const CHUNK_BYTES: usize = 256 * 1024;
/// Bytes per permit, because a semaphore grants fewer than 2^32 permits at once.
const UNIT_BYTES: u64 = 4096;

/// The budget of a member. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    units: Arc<Semaphore>,
    units_max: u32,
    wait_max: Duration,
}

impl Budget {
    pub fn new(bytes: u64) -> Self {
        let units_max = u32::try_from(bytes / UNIT_BYTES)
            .unwrap_or(u32::MAX)
            .clamp(1, Semaphore::MAX_PERMITS as u32);
        Self {
            units: Arc::new(Semaphore::new(units_max as usize)),
            units_max,
            wait_max: WAIT_MAX,
        }
    }

    pub fn used_bytes(&self) -> u64 {
        (u64::from(self.units_max) - self.units.available_permits() as u64) * UNIT_BYTES
    }

    /// The largest response that fits.
    pub fn response_bytes_max(&self) -> u64 {
        (u64::from(self.units_max) * UNIT_BYTES / COPIES).max(SMALL_RESPONSE_BYTES)
    }

    /// Waits until the budget has room for a response of this size.
    pub async fn take(&self, response_bytes: u64) -> Result<Share, Status> {
        Ok(Share(Arc::new(self.acquire(response_bytes).await?)))
    }

    /// Like [`Self::take`], for the response to a write, whose size is only an estimate.
    pub async fn reserve(&self, estimate: u64) -> Result<Reservation, Status> {
        let mut state = Reserved::default();
        if estimate > SMALL_RESPONSE_BYTES {
            state.permit = Some(self.acquire(estimate).await?);
        }
        Ok(Reservation {
            budget: self.clone(),
            state: Mutex::new(state),
        })
    }

    async fn acquire(&self, response_bytes: u64) -> Result<OwnedSemaphorePermit, Status> {
        // A response larger than the budget takes all of it.
        let units = units_of(response_bytes).clamp(1, self.units_max);
        let waiting = Arc::clone(&self.units).acquire_many_owned(units);
        match tokio::time::timeout(self.wait_max, waiting).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(Error::RequestTooManyRequests.into()),
        }
    }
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
        Some(Share(Arc::new(permit)))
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
pub struct Share(#[expect(dead_code, reason = "held, not read")] Arc<OwnedSemaphorePermit>);

/// A response body that holds its share until the client has read it.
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
    last_read: Instant,
    stalled: bool,
}

impl HeldBody {
    /// Must be called within a runtime.
    pub(crate) fn new(source: Body, share: Share) -> Self {
        Self::with_stall_timeout(source, share, STALL_MAX)
    }

    fn with_stall_timeout(source: Body, share: Share, stall_max: Duration) -> Self {
        let held = Arc::new(Mutex::new(Held {
            source: Some(source),
            data: Bytes::new(),
            trailers: None,
            share: Some(share),
            last_read: clock::now(),
            stalled: false,
        }));
        tokio::spawn(drop_when_stalled(Arc::downgrade(&held), stall_max));
        Self { held }
    }
}

/// Frees the response of a stalled client. This needs a task, because a stalled body is not polled.
async fn drop_when_stalled(held: std::sync::Weak<Mutex<Held>>, stall_max: Duration) {
    loop {
        tokio::time::sleep(stall_max / 4).await;
        let Some(held) = held.upgrade() else {
            return;
        };
        let mut held = held.lock();
        let now = clock::now();
        if now.saturating_duration_since(held.last_read) >= stall_max {
            tracing::warn!(
                left_bytes = held.data.len(),
                "client stopped reading a large response; dropping the response"
            );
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
        let mut held = self.held.lock();
        loop {
            if held.stalled {
                return Poll::Ready(Some(Err(Status::cancelled(
                    "ballast: the client did not read the response in time",
                ))));
            }
            held.last_read = clock::now();
            if !held.data.is_empty() {
                let length = held.data.len().min(CHUNK_BYTES);
                // A slice queued for a stalled client would keep the whole response alive.
                let chunk = Bytes::copy_from_slice(&held.data.split_to(length));
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            if let Some(trailers) = held.trailers.take() {
                held.share = None;
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
            let Some(source) = &mut held.source else {
                return Poll::Ready(None);
            };
            match Pin::new(source).poll_frame(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => held.source = None,
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => held.data = data,
                    Err(frame) => held.trailers = frame.into_trailers().ok(),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    #[tokio::test]
    async fn large_responses_wait_for_each_other_and_one_alone_may_be_larger() {
        let budget = Budget::new(1 << 20);
        let huge = budget.take(1 << 30).await.unwrap();
        let mut next = Box::pin(budget.take(4096));
        assert!(futures::poll!(next.as_mut()).is_pending());
        let clone = huge.clone();
        drop(huge);
        assert!(futures::poll!(next.as_mut()).is_pending());
        drop(clone);
        next.await.unwrap();
    }

    #[tokio::test]
    async fn waiting_ends_in_a_refusal() {
        let budget = Budget {
            wait_max: Duration::from_millis(20),
            ..Budget::new(1 << 20)
        };
        let _all = budget.take(1 << 20).await.unwrap();
        let refused = budget.take(4096).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unknown);
        assert_eq!(refused.message(), "etcdserver: too many requests");
    }

    #[tokio::test]
    async fn a_body_gives_its_share_back_when_it_was_taken() {
        let budget = Budget::new(1 << 20);
        let share = budget.take(1 << 20).await.unwrap();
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
        budget.take(1 << 20).await.unwrap();
    }

    #[tokio::test]
    async fn a_client_that_takes_nothing_loses_its_response() {
        let budget = Budget::new(1 << 20);
        let share = budget.take(1 << 20).await.unwrap();
        let source = Body::new(http_body_util::Full::new(Bytes::from(vec![
            7;
            2 * CHUNK_BYTES
        ])));
        let mut body = HeldBody::with_stall_timeout(source, share, Duration::from_millis(40));
        body.frame().await.unwrap().unwrap();
        // The share is released although the body is not polled.
        budget.take(1 << 20).await.unwrap();
        assert!(body.frame().await.unwrap().is_err());
    }
}
