//! Coalesces a connection's writes, so that many HTTP/2 frames leave in one system call.
//!
//! h2 writes and flushes each frame of more than 256 bytes separately, so a put with a hundred
//! watchers would cost a hundred system calls. Here writes go to a buffer, which is sent after each
//! poll of the connection.
//!
//! Promises: the buffer is bounded by [`BUFFER_BYTES_MAX`], so a client that does not read still
//! causes backpressure. The buffer is sent before the connection is shut down. A buffer that
//! outlasts a poll is charged to the connection.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::account::{Account, Charge};

/// When this much is buffered, a write waits for the socket.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// A write of this size gains nothing by being copied.
const DIRECT_BYTES: usize = 32 * 1024;
/// The buffer capacity that an idle connection may keep.
const IDLE_CAPACITY_MAX: usize = 4 * 1024;

/// How much is read while the socket accepts no output. Each request that is read adds a response
/// to h2's queue, which has no bound of its own.
const BLOCKED_READ_BYTES_MAX: usize = 256 * 1024;

/// A stream with buffered writes. Clones share the stream: hyper has one and [`drive`] another.
#[derive(Debug)]
pub(crate) struct CoalescingWriter<S>(Arc<Mutex<Inner<S>>>);

impl<S> Clone for CoalescingWriter<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

#[derive(Debug)]
struct Inner<S> {
    stream: S,
    out: Vec<u8>,
    /// The memory of `out` while it waits for the socket.
    charge: Charge,
    /// How many bytes of `out` have been sent.
    sent: usize,
    /// The stream needs a flush, because TLS buffers the bytes that the socket did not accept.
    unflushed: bool,
    /// The bytes read since a write had to wait. `None` while writes make progress.
    read_while_blocked: Option<usize>,
}

/// Counts a connection's open calls: each of them holds a clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenCalls(Arc<()>);

impl OpenCalls {
    pub(crate) fn are_none(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// More than a watch and one request, which is all that kube-apiserver usually has open on a
    /// connection.
    fn are_many(&self) -> bool {
        Arc::strong_count(&self.0) - 1 > 2
    }
}

/// Runs a connection over `stream`, and sends the buffer after each poll.
pub(crate) async fn drive<S, T, E>(
    stream: CoalescingWriter<S>,
    calls: &OpenCalls,
    connection: impl Future<Output = Result<T, E>>,
) -> Result<T, E>
where
    S: AsyncWrite + Unpin,
    E: From<io::Error>,
{
    let mut connection = pin!(connection);
    let mut should_yield = false;
    poll_fn(|cx| {
        // tokio runs the most recently woken task first, so the connection would run after each
        // finished call, with one system call each. Yield once, so that the other ready calls write
        // first. That also wakes an idle worker, which a few calls are not worth.
        should_yield = !should_yield && calls.are_many();
        if should_yield {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let polled = connection.as_mut().poll(cx);

        let mut inner = stream.0.lock();
        let sent = inner.poll_send(cx);
        let waiting_bytes = if inner.out.is_empty() {
            0
        } else {
            inner.out.capacity()
        };
        inner.charge.set(waiting_bytes);
        inner.charge.account().note_polled();
        match sent {
            Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error.into())),
            _ => polled,
        }
    })
    .await
}

impl<S> CoalescingWriter<S> {
    pub(crate) fn new(stream: S, account: &Account) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            stream,
            out: Vec::new(),
            charge: account.charge_response(0),
            sent: 0,
            unflushed: false,
            read_while_blocked: None,
        })))
    }

    pub(crate) fn with_stream(&self, change: impl FnOnce(&mut S)) {
        change(&mut self.0.lock().stream);
    }
}

impl<S: AsyncWrite + Unpin> Inner<S> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.out.len() {
            let left = &self.out[self.sent..];
            self.unflushed = true;
            let written = Pin::new(&mut self.stream).poll_write(cx, left);
            let sent = ready!(self.note_write(cx, written))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += sent;
        }
        self.sent = 0;
        self.out.clear();
        if self.out.capacity() > IDLE_CAPACITY_MAX {
            self.out = Vec::new();
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    fn note_write<T>(&mut self, cx: &Context<'_>, written: Poll<T>) -> Poll<T> {
        if written.is_pending() {
            self.read_while_blocked.get_or_insert(0);
        } else if self.read_while_blocked.take() >= Some(BLOCKED_READ_BYTES_MAX) {
            cx.waker().wake_by_ref();
        }
        written
    }

    /// Returns the free space in the buffer. A full buffer is sent first.
    fn poll_reserve(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.out.len() >= BUFFER_BYTES_MAX {
            ready!(self.poll_send(cx))?;
        }
        Poll::Ready(Ok(BUFFER_BYTES_MAX - self.out.len()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingWriter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if inner.read_while_blocked >= Some(BLOCKED_READ_BYTES_MAX) {
            // `note_write` wakes the task.
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut inner.stream).poll_read(cx, buffer))?;
        if let Some(read) = &mut inner.read_while_blocked {
            *read += buffer.filled().len() - before;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if inner.out.is_empty() && bytes >= DIRECT_BYTES {
            inner.unflushed = true;
            let written = Pin::new(&mut inner.stream).poll_write_vectored(cx, slices);
            return inner.note_write(cx, written);
        }
        let free = ready!(inner.poll_reserve(cx))?;
        let mut taken = 0;
        for slice in slices {
            let part = &slice[..slice.len().min(free - taken)];
            inner.out.extend_from_slice(part);
            taken += part.len();
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing: [`drive`] flushes once per poll.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_send(cx))?;
        Pin::new(&mut inner.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::transport::net::account::MemoryAccounts;

    async fn read(stream: &mut DuplexStream, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        stream.read_exact(&mut bytes).await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn writes_are_sent_only_after_the_poll() {
        let (ours, mut theirs) = duplex(1024);
        let mut writer = CoalescingWriter::new(ours, &Account::default());
        let (handle, calls) = (writer.clone(), OpenCalls::default());
        let connection = async {
            writer.write_all(b"one ").await?;
            writer.flush().await?;
            writer.write_all(b"two").await?;
            assert_eq!(writer.0.lock().out, b"one two");
            tokio::task::yield_now().await;
            assert!(writer.0.lock().out.is_empty());
            writer.write_all(b"!").await?;
            writer.shutdown().await
        };
        drive(handle, &calls, connection).await.unwrap();
        assert_eq!(read(&mut theirs, 8).await, b"one two!");
        assert_eq!(theirs.read(&mut [0]).await.unwrap(), 0);
    }

    /// `BufWriter` stands in for TLS, which also buffers until it is flushed.
    #[tokio::test]
    async fn a_buffering_stream_is_flushed_after_the_poll() {
        let (ours, mut theirs) = duplex(1024);
        let mut writer =
            CoalescingWriter::new(tokio::io::BufWriter::new(ours), &Account::default());
        let (handle, calls) = (writer.clone(), OpenCalls::default());
        let connection = async {
            writer.write_all(b"one").await?;
            std::future::pending::<io::Result<()>>().await
        };
        let reading = async { read(&mut theirs, 3).await };
        tokio::select! {
            _ = drive(handle, &calls, connection) => panic!("the connection ended"),
            read = reading => assert_eq!(read, b"one"),
        }
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_holds_the_writer_up_and_is_charged() {
        let (ours, mut theirs) = duplex(1024);
        let account = MemoryAccounts::new(usize::MAX, std::time::Duration::MAX).open();
        let mut writer = CoalescingWriter::new(ours, &account);
        let handle = writer.clone();
        let sent = vec![7; 3 * BUFFER_BYTES_MAX];
        let all = sent.len();
        let writing = async move {
            for piece in sent.chunks(1_000) {
                writer.write_all(piece).await?;
            }
            writer.shutdown().await
        };
        let writing = tokio::spawn(async { drive(handle, &OpenCalls::default(), writing).await });
        tokio::task::yield_now().await;
        assert!(!writing.is_finished());
        assert!(account.bytes() >= BUFFER_BYTES_MAX);
        assert!(read(&mut theirs, all).await.iter().all(|byte| *byte == 7));
        writing.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_socket_that_fails_ends_the_connection() {
        let (ours, theirs) = duplex(1024);
        drop(theirs);
        let mut writer = CoalescingWriter::new(ours, &Account::default());
        let (handle, calls) = (writer.clone(), OpenCalls::default());
        let connection = async {
            writer.write_all(b"lost").await?;
            std::future::pending::<io::Result<()>>().await
        };
        let error = drive(handle, &calls, connection).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
