//! Removes an invalid `:authority` from HTTP/2 requests, so that they are served as in etcd.
//!
//! gRPC clients put their target there: a socket path, `tmp%2Fetcd.sock`, a list of endpoints, or
//! nothing. grpc-go ignores it. h2 resets every request whose authority is not valid in a URI, and
//! has no option to allow it, but it serves a request without one. So this layer sits between the
//! socket and h2 and removes the field where h2 would refuse it.
//!
//! Promises: frames that need no change are inspected in place, not copied. At most
//! [`BLOCK_BYTES_MAX`] are buffered. Input that violates the protocol is passed on unchanged, so
//! that h2 closes the connection with the right error.
//!
//! Only this layer sees an incomplete preface or header block, so it also times and charges them.
//! It passes the preface on whole, because hyper takes a part of it for a bad HTTP/1 request.

mod hpack;

use std::borrow::Cow;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::METADATA_BYTES_MAX;
use crate::transport::net::account::{Account, Charge};
use crate::transport::net::http2_frames::{
    CONTINUATION, FRAME_HEADER_BYTES, Frame, HEADERS, PREFACE, frame,
};
use crate::transport::net::receive_timer::ReceiveTimer;
use hpack::Table;

const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The largest frame that a client may send: HTTP/2's default.
const PAYLOAD_BYTES_MAX: usize = 16 * 1024;
/// The limit for the frames of one header block. h2 has the same limit.
const BLOCK_BYTES_MAX: usize = METADATA_BYTES_MAX as usize / 4 * 5;

/// A connection from which invalid authorities are removed.
#[derive(Debug)]
pub struct AnyAuthority<S> {
    io: S,
    filter: Filter,
    /// Filtered bytes that h2 has not read yet.
    ready: Bytes,
    /// For the input that the filter holds.
    charge: Charge,
    timer: ReceiveTimer,
}

#[derive(Debug, Default)]
struct Filter {
    /// False once the client is known to speak HTTP/1, or to break the protocol.
    active: bool,
    preface_seen: usize,
    /// The remaining bytes of a frame that passes unchanged.
    passing: usize,
    /// Buffered input, from the start of an incomplete frame header or header block.
    held: BytesMut,
    /// Bytes of `held` known to be whole frames of an unfinished block.
    scanned: usize,
    table: Table,
}

impl Filter {
    fn awaits_preface(&self) -> bool {
        self.active && self.preface_seen < PREFACE.len()
    }

    /// All input so far, if it may yet become the preface.
    fn incomplete_preface(&self) -> &'static [u8] {
        if self.awaits_preface() {
            &PREFACE[..self.preface_seen]
        } else {
            &[]
        }
    }

    /// Returns how many leading bytes of `data` pass unchanged, and the output that follows them.
    fn feed(&mut self, data: &[u8]) -> io::Result<(usize, Bytes)> {
        let unchanged = if self.held.is_empty() {
            self.pass(data)
        } else {
            0
        };
        if unchanged == data.len() {
            return Ok((unchanged, Bytes::new()));
        }
        let mut held = std::mem::take(&mut self.held);
        held.extend_from_slice(&data[unchanged..]);
        let mut out = Vec::new();
        loop {
            let passed = self.pass(&held);
            out.extend_from_slice(&held.split_to(passed));
            let Some(end) = self.block_end(&held) else {
                break;
            };
            match self.rewrite(&held[..end], &mut out) {
                Some(()) => held.advance(end),
                None => self.active = false,
            }
        }
        if held.len() > BLOCK_BYTES_MAX {
            let why = format!("the headers of a request exceed {METADATA_BYTES_MAX} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        if !held.is_empty() {
            self.held = held;
        }
        Ok((unchanged, out.into()))
    }

    /// Consumes the prefix of `data` that needs no change, and returns its length.
    fn pass(&mut self, data: &[u8]) -> usize {
        let mut at = (PREFACE.len() - self.preface_seen).min(data.len());
        self.active &= PREFACE[self.preface_seen..].starts_with(&data[..at]);
        self.preface_seen += at;
        if !self.active {
            return data.len();
        }
        loop {
            let step = self.passing.min(data.len() - at);
            self.passing -= step;
            at += step;
            let Some(frame) = data[at..].first_chunk().map(Frame::parse) else {
                return at;
            };
            if frame.kind == HEADERS {
                let plain = frame.flags & (END_HEADERS | PADDED | PRIORITY) == END_HEADERS;
                let block = data[at..]
                    .get(FRAME_HEADER_BYTES..frame.bytes())
                    .filter(|_| plain);
                let mut table = self.table;
                let Some(Cow::Borrowed(_)) = block.and_then(|block| table.filter(block)) else {
                    return at;
                };
                self.table = table;
            }
            self.passing = frame.bytes();
        }
    }

    /// Where the block at the start of `held` ends; None while it is incomplete. A frame that
    /// breaks the protocol ends it after its header, for [`Self::rewrite`] to refuse.
    fn block_end(&mut self, held: &[u8]) -> Option<usize> {
        let first = Frame::parse(held.first_chunk()?);
        loop {
            let rest = &held[self.scanned..];
            let frame = Frame::parse(rest.first_chunk()?);
            if !belongs(frame, first, self.scanned) {
                return Some(std::mem::take(&mut self.scanned) + FRAME_HEADER_BYTES);
            }
            self.scanned += rest.get(..frame.bytes())?.len();
            if frame.flags & END_HEADERS != 0 {
                return Some(std::mem::take(&mut self.scanned));
            }
        }
    }

    /// Filters the frames of one block into `out`, dropping padding and priority, which h2 ignores.
    /// None if they are malformed.
    fn rewrite(&mut self, frames: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let first = Frame::parse(frames.first_chunk()?);
        let mut block = Vec::with_capacity(frames.len());
        let mut at = 0;
        while let Some(frame) = frames[at..].first_chunk().map(Frame::parse) {
            if !belongs(frame, first, at) {
                return None;
            }
            let mut payload = &frames[at + FRAME_HEADER_BYTES..at + frame.bytes()];
            if at == 0 && frame.flags & PADDED != 0 {
                let padding = usize::from(*payload.split_off_first()?);
                payload = &payload[..payload.len().checked_sub(padding)?];
            }
            if at == 0 && frame.flags & PRIORITY != 0 {
                payload = payload.get(PRIORITY_BYTES..)?;
            }
            block.extend_from_slice(payload);
            at += frame.bytes();
        }
        let block = self.table.filter(&block)?;
        let mut rest = &block[..];
        let (mut kind, mut flags) = (HEADERS, first.flags & !(END_HEADERS | PADDED | PRIORITY));
        while rest.len() > PAYLOAD_BYTES_MAX {
            out.extend(frame(kind, flags, first.stream, &rest[..PAYLOAD_BYTES_MAX]));
            (kind, flags, rest) = (CONTINUATION, 0, &rest[PAYLOAD_BYTES_MAX..]);
        }
        out.extend(frame(kind, flags | END_HEADERS, first.stream, rest));
        Some(())
    }
}

/// Whether `frame` is valid at `offset` in the block that `first` begins.
fn belongs(frame: Frame, first: Frame, offset: usize) -> bool {
    let continues = frame.kind == CONTINUATION && frame.stream == first.stream;
    (offset == 0 || continues) && frame.payload_bytes <= PAYLOAD_BYTES_MAX
}

impl<S> AnyAuthority<S> {
    /// If `active` is false, all input passes uninspected.
    pub fn new(io: S, active: bool, account: &Account) -> Self {
        let filter = Filter {
            active,
            ..Filter::default()
        };
        Self {
            io,
            filter,
            ready: Bytes::new(),
            charge: account.charge(0),
            timer: account.receive_timer(),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        while this.ready.is_empty() {
            if Pin::new(&mut this.io).poll_read(cx, buf)?.is_pending() {
                if !this.filter.awaits_preface() && this.filter.held.is_empty() {
                    return Poll::Pending;
                }
                let expired = ready!(this.timer.poll_expired(cx));
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, expired)));
            }
            let read = &buf.filled()[before..];
            if read.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let withheld = this.filter.incomplete_preface();
            let (unchanged, ready) = this.filter.feed(read)?;
            this.charge.set(this.filter.held.len());
            if !this.filter.active {
                this.charge.account().add_unparsed(read.len());
            }
            if !this.filter.awaits_preface() && unchanged + ready.len() > 0 {
                this.timer.reset();
            }

            if this.filter.awaits_preface() {
                buf.set_filled(before);
            } else if withheld.is_empty() {
                this.ready = ready;
                buf.set_filled(before + unchanged);
                if unchanged > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                this.ready = [withheld, &read[..unchanged], &ready].concat().into();
                buf.set_filled(before);
            }
        }
        let length = this.ready.len().min(buf.remaining());
        buf.put_slice(&this.ready.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
