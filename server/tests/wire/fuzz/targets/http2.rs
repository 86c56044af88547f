//! Fuzzes the layers between a client's socket and h2: the limit on pings and the authority filter.
//!
//! The first byte of an input is the most that the socket carries at a time; 0 means no limit. The
//! client sends the rest. No member is behind h2, because a request could make it dial any URL.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use ballast_server::serve::connections::authority::AnyAuthority;
use ballast_server::transport::net::account::Account;
use ballast_server::transport::net::http2_frames::{
    CONTINUATION, DATA, Frame, HEADERS, PING, PREFACE, RST_STREAM, frame,
};
use ballast_server::transport::net::ping_limit::PingLimiter;
use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use super::{RUNTIME, Target};

pub(super) const TARGET: Target = Target {
    name: "http2",
    seeds,
    check,
};

const SETTINGS: u8 = 4;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// A connection whose client falls silent after its input.
struct Socket<'a> {
    input: &'a [u8],
    piece_bytes: usize,
    output: Vec<u8>,
}

impl<'a> Socket<'a> {
    fn new(input: &'a [u8], piece_bytes: usize) -> Self {
        Self {
            input,
            piece_bytes,
            output: Vec::new(),
        }
    }
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.input.is_empty() {
            return Poll::Pending;
        }
        let length = self.piece_bytes.min(self.input.len());
        let piece = self.input.split_off(..length.min(buffer.remaining()));
        buffer.put_slice(piece.unwrap());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let length = self.piece_bytes.min(data.len());
        self.output.extend(&data[..length]);
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Answers each request, and returns their heads. None if the server closed the connection.
fn serve(io: impl AsyncRead + AsyncWrite + Unpin) -> Option<Vec<http::request::Parts>> {
    let mut connection = h2::server::handshake(io).now_or_never()?.ok()?;
    let mut heads = Vec::new();
    while let Some(accepted) = connection.accept().now_or_never() {
        let (request, mut respond) = accepted?.ok()?;
        let _ = respond.send_response(http::Response::new(()), request.body().is_end_stream());
        heads.push(request.into_parts().0);
    }
    Some(heads)
}

fn filter(input: &[u8], piece_bytes: usize) -> Vec<u8> {
    let mut io = AnyAuthority::new(Socket::new(input, piece_bytes), true, &Account::default());
    let mut output = Vec::with_capacity(input.len());
    let _ = io.read_to_end(&mut output).now_or_never();
    output
}

fn seeds() -> Vec<Vec<u8>> {
    // A valid authority, a socket's path, one in Huffman's code, and one with a literal name.
    let authorities: [&[u8]; 4] = [
        b"\x41\x06a:2379",
        b"\x41\x04/tmp",
        b"\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff",
        b"\x40\x0a:authority\x00",
    ];
    let mut seeds = Vec::new();
    for authority in authorities {
        // The second request refers to the three fields that the first adds to HPACK's table.
        let first = [b"\x83\x86\x44\x04/Put", authority, b"\x40\x01k\x01v"].concat();
        let frames = [
            frame(SETTINGS, 0, 0, b""),
            frame(HEADERS, END_HEADERS, 1, &first),
            frame(DATA, 0, 1, b"\0\0\0\0\0"),
            frame(PING, 0, 0, &[0; 8]).repeat(3),
            frame(
                HEADERS,
                PADDED | PRIORITY | END_STREAM,
                3,
                b"\x01\0\0\0\0\x10\x83\x86\0",
            ),
            frame(CONTINUATION, END_HEADERS, 3, b"\xc0\xbf\xbe"),
            frame(RST_STREAM, 0, 1, &[0; 4]),
        ];
        seeds
            .extend([0, 7].map(|piece_bytes| [&[piece_bytes], PREFACE, &frames.concat()].concat()));
    }
    seeds
}

fn check(input: &[u8]) -> bool {
    let (piece_bytes, sent) = match input {
        [] => return false,
        [0, sent @ ..] => (usize::MAX, sent),
        [limit, sent @ ..] => (usize::from(*limit), sent),
    };
    let _timers = RUNTIME.enter();

    // Each request that h2 serves by itself arrives the same through the filter.
    let filtered = filter(sent, piece_bytes);
    assert_eq!(
        filter(&filtered, usize::MAX),
        filtered,
        "a second pass found more to change"
    );
    if filtered != sent
        && let Some(plain) = serve(Socket::new(sent, usize::MAX))
        && let Some(behind_filter) = serve(Socket::new(&filtered, usize::MAX))
    {
        for head in plain {
            let arrives = behind_filter.iter().any(|other| {
                (&other.method, other.uri.path(), &other.headers)
                    == (&head.method, head.uri.path(), &head.headers)
            });
            assert!(arrives, "the filter has lost or changed {head:?}");
        }
    }

    // The limit's GOAWAY never lands within another frame.
    let mut socket = Socket::new(sent, piece_bytes);
    let limited = PingLimiter::new(&mut socket, Some(Duration::from_hours(1)));
    let served = serve(AnyAuthority::new(limited, true, &Account::default()));
    let mut answer = &socket.output[..];
    while !answer.is_empty() {
        let frame = Frame::parse(answer.first_chunk().expect("a whole header"));
        answer = answer.get(frame.bytes()..).expect("a whole frame");
    }
    served.is_some_and(|heads| !heads.is_empty())
}
