//! Sends an encoded response in chunks, and keeps its share of the budget until they are written.
//!
//! Promises: a client that stalls loses the response, and its memory is freed without its help.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use super::admission::budget::{SMALL_RESPONSE_BYTES, STALL_CHECK_INTERVAL, Share};
use crate::transport::net::last_read::LastRead;

/// The size of the chunks handed to the connection.
const CHUNK_BYTES: usize = SMALL_RESPONSE_BYTES as usize;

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
    last_read: LastRead,
    /// The client has nothing to read, so it cannot stall.
    waits_for_source: bool,
    stalled: bool,
}

impl HeldBody {
    /// Must be called within a runtime.
    pub(crate) fn new(source: Body, share: Share, last_read: LastRead) -> Self {
        last_read.note();
        let held = Arc::new(Mutex::new(Held {
            source: Some(source),
            data: Bytes::new(),
            trailers: None,
            share: Some(share),
            last_read,
            waits_for_source: false,
            stalled: false,
        }));
        tokio::spawn(drop_when_stalled(Arc::downgrade(&held)));
        Self { held }
    }
}

/// Frees the response of a stalled client. This needs a task, because a stalled body is not polled.
async fn drop_when_stalled(held: Weak<Mutex<Held>>) {
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let Some(held) = held.upgrade() else {
            return;
        };
        let mut held = held.lock();
        let is_lost = |share: &Share| share.is_lost(&held.last_read);
        if !held.waits_for_source && held.share.as_ref().is_some_and(is_lost) {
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
            held.last_read.note();
            held.waits_for_source = false;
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
                    held.waits_for_source = true;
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
    use http_body_util::{BodyExt, Full};

    use super::*;
    use crate::request::admission::budget::{Budget, STALL_MAX_IN_THE_WAY};
    use crate::runtime::clock;
    use crate::transport::net::account::Account;

    const MIB: u64 = 1 << 20;

    async fn held(budget: &Budget, bytes: Bytes) -> HeldBody {
        let share = budget.take(MIB, &Account::default()).await.unwrap();
        HeldBody::new(Body::new(Full::new(bytes)), share, LastRead::default())
    }

    #[tokio::test]
    async fn a_body_gives_its_share_back_when_it_was_written() {
        let (budget, bytes) = (Budget::new(MIB), Bytes::from(vec![7; 3 * CHUNK_BYTES + 1]));
        let mut body = held(&budget, bytes.clone()).await;
        let mut taken = Vec::new();
        while let Some(frame) = body.frame().await {
            taken.push(frame.unwrap().into_data().unwrap());
        }
        assert_eq!(taken.len(), 4);
        assert_eq!(taken.concat(), bytes);

        drop(body);
        assert_eq!(budget.used_bytes(), MIB, "the chunks are not written yet");
        drop(taken);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_body_gives_its_share_to_one_that_waits_without_being_polled() {
        let (budget, since) = (Budget::new(MIB), clock::now());
        let mut body = held(&budget, vec![7; 2 * CHUNK_BYTES].into()).await;
        body.frame().await.unwrap().unwrap();

        held(&budget, Bytes::new()).await;
        assert_eq!(clock::now() - since, STALL_MAX_IN_THE_WAY);
        assert!(body.frame().await.unwrap().is_err());
    }
}
