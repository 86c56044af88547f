//! Closes a connection to a peer that has stopped moving bytes, and keeps one that is only slow.
//!
//! An HTTP/2 ping waits behind the connection's data, so on a thin link its timeout would end a
//! large message again and again. A connection counts as alive here while it receives anything, or
//! while the peer's replies to probes show that its bytes arrive.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The signs of life of one connection, and of those that replace it.
#[derive(Debug, Default)]
pub(super) struct Liveness(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last sign of life. None while there is no connection.
    alive_at: Option<Instant>,
    /// When a connection was last closed for its silence.
    timed_out_at: Option<Instant>,
    /// How many bytes the peer has last reported. Earlier releases report none.
    delivered: Option<u64>,
}

impl Liveness {
    /// Takes the peer's count of the bytes that have arrived.
    pub(super) fn report_delivered(&self, bytes: Option<u64>) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.delivered, bytes) != bytes && state.alive_at.is_some() {
            state.alive_at = Some(Instant::now());
        }
    }

    /// Whether nothing has moved for `time`, or a connection was closed for that within `time`.
    /// False if the peer reports no bytes, because the link may then only be slow.
    pub(super) fn is_stalled(&self, time: Duration) -> bool {
        let state = self.0.lock();
        state.delivered.is_some()
            && (state.alive_at.is_some_and(|at| at.elapsed() >= time)
                || state.timed_out_at.is_some_and(|at| at.elapsed() < time))
    }
}

/// A connection whose reads fail once it has shown no sign of life for `silence_max`.
#[derive(Debug)]
pub(super) struct Watched<S> {
    stream: S,
    liveness: Arc<Liveness>,
    silence_max: Duration,
    /// Never later than the end of `silence_max`. It is moved only when it fires.
    timer: Pin<Box<Sleep>>,
}

impl<S> Watched<S> {
    pub(super) fn new(stream: S, liveness: Arc<Liveness>, silence_max: Duration) -> Self {
        liveness.0.lock().alive_at = Some(Instant::now());
        Self {
            stream,
            liveness,
            silence_max,
            timer: Box::pin(sleep(silence_max)),
        }
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let (mut state, now) = (self.liveness.0.lock(), Instant::now());
            let deadline = *state.alive_at.get_or_insert(now) + self.silence_max;
            if deadline <= now {
                state.timed_out_at = Some(now);
                let why = format!("no bytes have moved for {:?}", self.silence_max);
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}

impl<S> Drop for Watched<S> {
    fn drop(&mut self) {
        self.liveness.0.lock().alive_at = None;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buffer) else {
            return self.poll_silence(cx).map(Err);
        };
        self.liveness.0.lock().alive_at = Some(Instant::now());
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_connection_lives_while_bytes_move_in_either_direction() {
        let (near, mut far) = tokio::io::duplex(16);
        let (liveness, began) = (Arc::new(Liveness::default()), Instant::now());
        let mut watched = Watched::new(near, Arc::clone(&liveness), 3 * SECOND);
        let reader = tokio::spawn(async move { watched.read_to_end(&mut Vec::new()).await });
        sleep(2 * SECOND).await;
        assert!(!liveness.is_stalled(SECOND), "the peer reports nothing");
        far.write_all(b"x").await.unwrap();
        for bytes in [10, 20, 20] {
            sleep(2 * SECOND).await;
            liveness.report_delivered(Some(bytes));
        }
        assert!(liveness.is_stalled(2 * SECOND) && !liveness.is_stalled(3 * SECOND));

        let error = reader.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), 9 * SECOND);
        assert!(liveness.is_stalled(SECOND));
        sleep(SECOND).await;
        assert!(!liveness.is_stalled(SECOND), "no connection is open");
    }
}
