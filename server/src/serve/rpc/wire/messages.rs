//! Reads and writes length-prefixed gRPC messages, for the parts of a call that bypass tonic.

use std::ops::ControlFlow;

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;

use super::limit::too_large;
use crate::transport::net::grpc_frames::FRAME_HEADER_BYTES;

/// One element of a gRPC body.
#[derive(Debug)]
pub enum Part {
    Message { compressed: bool, bytes: Bytes },
    Trailers(HeaderMap),
}

/// Reads a body part by part.
#[derive(Debug)]
pub struct Reader<B = Body> {
    body: B,
    buffer: BytesMut,
    message_bytes_max: usize,
}

impl<B: http_body::Body<Data = Bytes, Error = Status> + Unpin> Reader<B> {
    pub fn new(body: B, message_bytes_max: usize) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
            message_bytes_max,
        }
    }

    /// Returns `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<Part>, Status> {
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }
            if let ControlFlow::Break(end) = self.read_frame().await? {
                return Ok(end);
            }
        }
    }

    /// Reads only until the length of the next message is known. If no message follows, breaks with
    /// what [`Self::next`] would have returned.
    pub(super) async fn peek(&mut self) -> Result<ControlFlow<Option<Part>, usize>, Status> {
        loop {
            if let Some((_, length)) = self.prefix() {
                return Ok(ControlFlow::Continue(length));
            }
            if let ControlFlow::Break(end) = self.read_frame().await? {
                return Ok(ControlFlow::Break(end));
            }
        }
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Breaks at the trailers, or at the end of the body.
    async fn read_frame(&mut self) -> Result<ControlFlow<Option<Part>>, Status> {
        let trailers = match self.body.frame().await.transpose()?.map(Frame::into_data) {
            Some(Ok(data)) => {
                self.buffer.extend_from_slice(&data);
                return Ok(ControlFlow::Continue(()));
            }
            Some(Err(frame)) => frame.into_trailers().ok(),
            None if self.buffer.is_empty() => None,
            None => return Err(Status::internal("unexpected EOF")),
        };
        Ok(ControlFlow::Break(trailers.map(Part::Trailers)))
    }

    /// The next message's flag of compression, and its length.
    fn prefix(&self) -> Option<(u8, usize)> {
        let &[flag, length @ ..] = self.buffer.first_chunk::<FRAME_HEADER_BYTES>()?;
        Some((flag, u32::from_be_bytes(length) as usize))
    }

    fn take_message(&mut self) -> Result<Option<Part>, Status> {
        let Some((flag, length)) = self.prefix() else {
            return Ok(None);
        };
        if length > self.message_bytes_max {
            return Err(too_large(length, self.message_bytes_max));
        }
        if flag > 1 {
            return Err(Status::internal(format!(
                "grpc: received unexpected payload format {flag}"
            )));
        }
        if let missing @ 1.. = (FRAME_HEADER_BYTES + length).saturating_sub(self.buffer.len()) {
            self.buffer.reserve(missing);
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEADER_BYTES);
        let bytes = self.buffer.split_to(length).freeze();
        if self.buffer.is_empty() {
            // An idle stream must not keep the memory of its largest message.
            self.buffer = BytesMut::new();
        }
        Ok(Some(Part::Message {
            compressed: flag == 1,
            bytes,
        }))
    }
}

/// Prepends gRPC's five-byte prefix to a message.
pub fn framed(compressed: bool, message: &[u8]) -> Bytes {
    let length = (message.len() as u32).to_be_bytes();
    [&[u8::from(compressed)], &length[..], message]
        .concat()
        .into()
}

/// The last frame of a response stream that ends with `status`.
pub(in crate::serve::rpc) fn status_frame(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}
