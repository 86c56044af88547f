//! Exchanges heartbeats with one member over a long-lived stream.
//!
//! Each ReadIndex round sends a heartbeat, and a separate RPC for each would cost an eighth of the
//! CPU time of linearizable reads.
//!
//! Promises: an exchange goes on for a while if openraft gives up on it, which it does after one
//! interval. A follower replies only once its log is synced, and reads need that reply however slow
//! its disk is.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ballast_api::ballastpeerpb as pb;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::peer::Client;

/// How long an abandoned exchange goes on. No ReadIndex round waits longer.
const LATE_MAX: Duration = Duration::from_secs(1);

/// A stream on which no heartbeat is in flight.
#[derive(Debug)]
pub(super) struct HeartbeatStream {
    requests: mpsc::Sender<pb::AppendRequest>,
    answers: Streaming<pb::AppendReply>,
}

impl HeartbeatStream {
    /// Sends one request on `open`, or on a new stream. The stream comes back only with the reply,
    /// so a late reply is never taken for that to the next heartbeat.
    pub(super) async fn exchange(
        open: Option<Self>,
        mut client: Client,
        request: pb::AppendRequest,
    ) -> Result<(Self, pb::AppendReply), Status> {
        let ended = || Status::unavailable("the peer closed the heartbeat stream");
        let mut stream = if let Some(open) = open.filter(|it| !it.requests.is_closed()) {
            open.requests.send(request).await.map_err(|_| ended())?;
            open
        } else {
            // The first request goes with the opening, because a second round trip may not fit
            // into the interval.
            let (requests, out) = mpsc::channel(1);
            requests.try_send(request).map_err(|_| ended())?;
            let answers = client.heartbeat(ReceiverStream::new(out)).await?;
            let answers = answers.into_inner();
            Self { requests, answers }
        };
        let reply = stream.answers.message().await?.ok_or_else(ended)?;
        Ok((stream, reply))
    }
}

/// A future that goes on in a task of its own if it is dropped unfinished.
pub(super) struct Lingering<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send> Lingering<T> {
    pub(super) fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Some(work.boxed()))
    }
}

impl<T: Send> Future for Lingering<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let work = self.0.as_mut().expect("it is not polled after its end");
        let output = ready!(work.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send> Drop for Lingering<T> {
    fn drop(&mut self) {
        if let Some((work, runtime)) = self.0.take().zip(Handle::try_current().ok()) {
            runtime.spawn(async { tokio::time::timeout(LATE_MAX, work).await });
        }
    }
}
