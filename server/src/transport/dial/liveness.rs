//! Closes a connection to a peer that has stopped moving bytes, and keeps one that is only slow.
//!
//! An HTTP/2 ping waits behind the connection's data, so on a thin link its timeout would end a
//! large message again and again. A connection counts as alive here while it receives anything, or
//! while the peer's replies to probes show that its bytes arrive.
//!
//! A firewall that forgets one connection forgets them all. So once the probes have needed a new
//! connection, one that has been silent since then does not get its full time.

use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::transport::net::url::Url;
use crate::transport::tls;

/// The signs of life of one connection, and of those that replace it.
#[derive(Debug, Default)]
pub(crate) struct Liveness(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last sign of life. None while there is no connection.
    alive_at: Option<Instant>,
    /// When the connection was opened, or last received anything.
    read_at: Option<Instant>,
    /// The connection is to end at its next read, for which `reader` is woken.
    is_given_up: bool,
    /// The connection is to end even if bytes still arrive.
    is_closed: bool,
    reader: Option<Waker>,
    /// When a connection was last closed for its silence.
    timed_out_at: Option<Instant>,
    /// How many bytes the peer has last reported. None if it does not know this member.
    delivered: Option<u64>,
    /// The URL that last accepted the connection.
    url: Option<Url>,
}

impl Liveness {
    pub(crate) fn record_url(&self, url: &Url) {
        self.0.lock().url = Some(url.clone());
    }

    pub(crate) fn url(&self) -> Option<Url> {
        self.0.lock().url.clone()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.0.lock().alive_at.is_some()
    }

    /// Takes the peer's count of the bytes that have arrived. `probes_lost_at` is when the probes'
    /// connection was last closed for its silence.
    pub(crate) fn report_delivered(&self, bytes: Option<u64>, probes_lost_at: Option<Instant>) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.delivered, bytes) != bytes {
            state.alive_at = state.alive_at.map(|_| Instant::now());
        } else if bytes.is_some() && state.read_at < probes_lost_at {
            state.is_given_up = true;
            state.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(crate) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.reader.take().into_iter().for_each(Waker::wake);
    }

    pub(crate) fn timed_out_at(&self) -> Option<Instant> {
        self.0.lock().timed_out_at
    }

    fn record_read(&self) {
        let (mut state, now) = (self.0.lock(), Some(Instant::now()));
        (state.alive_at, state.read_at, state.is_given_up) = (now, now, false);
    }

    /// Whether nothing has moved for `time`, or a connection was closed for that within `time`.
    /// False if the peer reports no bytes, because the link may then only be slow.
    pub(crate) fn is_stalled(&self, time: Duration) -> bool {
        let state = self.0.lock();
        state.delivered.is_some()
            && (state.alive_at.is_some_and(|at| at.elapsed() >= time)
                || state.timed_out_at.is_some_and(|at| at.elapsed() < time))
    }
}

/// A connection whose reads and writes fail once it has shown no sign of life for `silence_max`.
#[derive(Debug)]
pub(crate) struct Watched<S> {
    stream: S,
    liveness: Arc<Liveness>,
    silence_max: Duration,
    /// Never later than the end of `silence_max`. It is moved only when it fires.
    timer: Pin<Box<Sleep>>,
    /// The error if the peer closes the connection before it has sent a byte.
    early_end: Option<String>,
}

impl<S> Watched<S> {
    pub(crate) fn new(stream: S, liveness: Arc<Liveness>, silence_max: Duration) -> Self {
        liveness.record_read();
        Self {
            stream,
            liveness,
            silence_max,
            timer: Box::pin(sleep(silence_max)),
            early_end: None,
        }
    }

    pub(crate) fn with_early_end(mut self, error: Option<String>) -> Self {
        self.early_end = error;
        self
    }

    /// Fails an operation that is still pending when the connection's time is up.
    fn unless_silent<T>(
        &mut self,
        operation: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        match operation {
            Poll::Pending => self.poll_silence(cx).map(Err),
            done @ Poll::Ready(_) => done,
        }
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let mut state = self.liveness.0.lock();
        if state.is_closed {
            return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
        }
        if state.is_given_up {
            let why = "it went silent together with the connection of the probes";
            return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        let reader = state.reader.get_or_insert_with(|| cx.waker().clone());
        reader.clone_from(cx.waker());
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let now = Instant::now();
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
        let filled_before = buffer.filled().len();
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buffer) else {
            return self.poll_silence(cx).map(Err);
        };
        self.liveness.record_read();

        if let Some(why) = self.early_end.take() {
            let has_ended = match read.as_ref().map_err(io::Error::kind) {
                Ok(()) => buffer.filled().len() == filled_before,
                Err(kind) => matches!(kind, UnexpectedEof | ConnectionReset),
            };
            if has_ended {
                return Poll::Ready(Err(io::Error::new(ConnectionReset, why)));
            }
        }

        // Under TLS 1.3, a rejection follows the handshake. HTTP/2 keeps only an error's text.
        Poll::Ready(read.map_err(|error| io::Error::new(error.kind(), tls::describe_error(&error))))
    }
}

/// HTTP/2 stops reading while its next ping waits for room in the socket, so a write that waits
/// must watch the time too.
impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.unless_silent(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.unless_silent(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.unless_silent(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.unless_silent(shut, cx)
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
            liveness.report_delivered(Some(bytes), None);
        }
        assert!(liveness.is_stalled(2 * SECOND) && !liveness.is_stalled(3 * SECOND));

        let error = reader.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), 9 * SECOND);
        assert!(liveness.is_stalled(SECOND));
        sleep(SECOND).await;
        assert!(!liveness.is_stalled(SECOND), "no connection is open");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_to_a_peer_that_takes_nothing_fails_although_nobody_reads() {
        let (near, _far) = tokio::io::duplex(16);
        let mut watched = Watched::new(near, Arc::default(), 3 * SECOND);
        let began = Instant::now();

        let writing = tokio::time::timeout(60 * SECOND, watched.write_all(&[0; 17]));
        let error = writing.await.expect("the write has ended").unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), 3 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_went_silent_with_the_probes_ends_once_its_bytes_stand_still() {
        let (near, _far) = tokio::io::duplex(16);
        let (liveness, began) = (Arc::new(Liveness::default()), Instant::now());
        let mut watched = Watched::new(near, Arc::clone(&liveness), 60 * SECOND);
        let reader = tokio::spawn(async move { watched.read_to_end(&mut Vec::new()).await });
        let (earlier, later) = (Some(began), Some(began + SECOND));
        for (bytes, probes_lost_at) in [(5, None), (5, earlier), (6, later), (7, later), (7, later)]
        {
            sleep(SECOND).await;
            liveness.report_delivered(Some(bytes), probes_lost_at);
        }
        assert!(reader.await.unwrap().is_err());
        assert_eq!(began.elapsed(), 5 * SECOND);
    }
}
