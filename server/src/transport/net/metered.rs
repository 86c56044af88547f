//! Charges a connection for what its socket and its TLS session hold, until the socket is closed.
//!
//! Promises: the socket of an evicted connection is reset. After an ordinary close, the kernel
//! would keep its unsent bytes for minutes, at the member's expense.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::account::{Account, Charge};
use super::stream::Stream;

/// rustls keeps up to this much that the socket has not taken, and tells only whether it has any.
const TLS_BUFFER_BYTES: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct MeteredStream {
    stream: Stream,
    tls_buffer: Charge,
}

impl MeteredStream {
    pub(crate) fn new(stream: Stream, account: &Account) -> Self {
        account.attach_socket(|| Some(stream.descriptor()?.as_raw_fd()));
        Self {
            stream,
            tls_buffer: account.charge_response(0),
        }
    }

    /// See [`Stream::register_here`], which changes the descriptor.
    pub(crate) fn register_here(&mut self) {
        self.tls_buffer.account().attach_socket(|| {
            self.stream.register_here();
            Some(self.stream.descriptor()?.as_raw_fd())
        });
    }

    /// Makes the kernel discard the unsent bytes when the socket is closed.
    pub(crate) fn reset_on_close(&mut self) {
        if let Some(socket) = self.stream.descriptor() {
            // After a failure, the bytes only stay longer.
            let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
        }
    }

    fn note_output(&mut self, written: usize) {
        let is_buffering =
            matches!(&self.stream, Stream::Tls(tls) if tls.get_ref().1.wants_write());
        let unsent = self.tls_buffer.bytes() + written;
        let buffered = if is_buffering {
            unsent.min(TLS_BUFFER_BYTES)
        } else {
            0
        };

        // What has left the TLS buffer may have reached the socket after its last measurement.
        let passed_on = written + self.tls_buffer.bytes().saturating_sub(buffered);
        self.tls_buffer.set(buffered);
        if passed_on > 0 {
            self.tls_buffer.account().note_written(passed_on);
        }
    }

    fn note_write(&mut self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(written)) = polled {
            self.note_output(written);
        }
        polled
    }
}

impl Drop for MeteredStream {
    fn drop(&mut self) {
        if self.tls_buffer.account().is_evicted() {
            self.reset_on_close();
        }
        self.tls_buffer.account().detach_socket();
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.note_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.note_output(0);
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream, UnixStream};

    use super::*;
    use crate::transport::net::account::{MemoryAccounts, Pressure};
    use crate::transport::net::stream::Socket;

    #[tokio::test]
    async fn a_socket_counts_only_what_its_client_has_not_taken_even_after_a_move() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await;
        let tcp = [near.unwrap(), listener.accept().await.unwrap().0].map(Socket::Tcp);
        let unix = <[_; 2]>::from(UnixStream::pair().unwrap()).map(Socket::Unix);

        for [ours, mut theirs] in [tcp, unix] {
            let all = MemoryAccounts::new(1 << 20, Duration::MAX);
            let account = all.open();
            let mut stream = MeteredStream::new(Stream::Plain(ours), &account);
            stream.register_here();
            let mut written = 0;
            while all.socket_bytes() < 100_000 {
                written += stream.write(&[7; 10_000]).await.unwrap();
                all.patrol(Pressure::WithinBudget);
            }

            theirs.read_exact(&mut vec![0; written]).await.unwrap();
            assert!(account.drain().await);
            all.patrol(Pressure::WithinBudget);
            assert_eq!(all.socket_bytes(), 0);
        }
    }
}
