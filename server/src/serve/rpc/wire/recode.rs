//! Converts whole messages from and to JSON or gzip, a few large ones at a time.
//!
//! Promises: a large response is gathered only in its turn, and what has arrived of it until then
//! counts against its connection. So a write that has many watchers is not copied for all at once.

use std::ops::ControlFlow;

use ballast_api::error::Error;
use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::messages::{Part, Reader};
use crate::transport::net::account::Account;

/// A larger message is recoded on a blocking thread, so that it does not delay other calls.
const INLINE_BYTES_MAX: usize = 16 * 1024;
/// Recoding takes several times the size of a message, so a large one needs several permits. No
/// single message takes more than half of them.
const PERMITS: usize = 8;
const BYTES_PER_PERMIT: usize = 256 * 1024;

// A call reads no request while its response waits, so the two must not share a queue.
static REQUESTS: Semaphore = Semaphore::const_new(PERMITS);
static RESPONSES: Semaphore = Semaphore::const_new(PERMITS);

/// Runs `work` on a request.
pub(in crate::serve) async fn request(
    message: Bytes,
    work: impl FnOnce(Bytes) -> Result<Bytes, Status> + Send + 'static,
) -> Result<Bytes, Status> {
    if message.len() <= INLINE_BYTES_MAX {
        return work(message);
    }

    // A stream does not poll its next request while its client reads no responses. Without a task
    // of its own, a request in the queue would then get its turn and never end it.
    let recoding = tokio::spawn(async move {
        let turn = Turn::take(&REQUESTS, message.len()).await;
        turn.run(|| work(message)).await
    });
    let ended = AbortOnDropHandle::new(recoding).await;
    ended.map_err(|_| Error::Stopped)?
}

/// Reads the next part of a response. The bytes of a message are those that `work` makes of it.
pub(in crate::serve) async fn next_response(
    reader: &mut Reader,
    account: &Account,
    work: impl FnOnce(Bytes) -> Result<Bytes, Status> + Send + 'static,
) -> Result<Option<Part>, Status> {
    let length = match reader.peek().await? {
        ControlFlow::Continue(length) => length,
        ControlFlow::Break(end) => return Ok(end),
    };
    let _arrived = account.charge_response(reader.buffered_bytes());
    let turn = Turn::take(&RESPONSES, length).await;

    let mut part = reader.next().await?;
    if let Some(Part::Message { bytes, .. }) = &mut part {
        let message = std::mem::take(bytes);
        *bytes = turn.run(|| work(message)).await?;
    }
    Ok(part)
}

/// The right to recode one message. A small message needs no permit.
struct Turn(Option<SemaphorePermit<'static>>);

impl Turn {
    async fn take(queue: &'static Semaphore, message_bytes: usize) -> Self {
        if message_bytes <= INLINE_BYTES_MAX {
            return Self(None);
        }
        let permits = message_bytes.div_ceil(BYTES_PER_PERMIT).min(PERMITS / 2);
        Self(queue.acquire_many(permits as u32).await.ok())
    }

    async fn run(
        self,
        work: impl FnOnce() -> Result<Bytes, Status> + Send + 'static,
    ) -> Result<Bytes, Status> {
        let Some(permit) = self.0 else { return work() };
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_| Error::Stopped)?
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn requests_that_are_no_longer_polled_hold_up_no_other() {
        let large = Bytes::from(vec![7; PERMITS * BYTES_PER_PERMIT]);

        // Two streams queue their requests, and then their clients stop reading.
        let all_permits = REQUESTS.acquire_many(PERMITS as u32).await.unwrap();
        let mut stalled = [(); 2].map(|()| Box::pin(request(large.clone(), Ok)));
        for waiting in &mut stalled {
            assert!(futures::poll!(waiting).is_pending());
        }
        drop(all_permits);

        let other = tokio::time::timeout(Duration::from_secs(10), request(large.clone(), Ok));
        let recoded = other.await.expect("the stalled requests keep the permits");
        assert!(recoded.unwrap() == large);
        for waiting in stalled {
            assert!(waiting.await.unwrap() == large);
        }
    }
}
