//! Reads and writes length-prefixed gRPC messages, for the parts of a call that bypass tonic.

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use super::limit::too_large;
use crate::transport::net::grpc_frames::FRAME_HEADER_BYTES;

/// A larger message is recoded on a blocking thread, so that it does not delay other calls.
const INLINE_BYTES_MAX: usize = 16 * 1024;

/// Recoding takes several times the size of a message, so few large ones are recoded at once.
static RECODING: Semaphore = Semaphore::const_new(8);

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
            let Some(frame) = self.body.frame().await else {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(Status::internal("unexpected EOF"));
            };
            match frame?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => return Ok(frame.into_trailers().ok().map(Part::Trailers)),
            }
        }
    }

    fn take_message(&mut self) -> Result<Option<Part>, Status> {
        let Some(&[flag, length @ ..]) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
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

/// Runs `work` on a message, on a blocking thread if the message is large.
pub async fn recode(
    message: Bytes,
    work: impl FnOnce(Bytes) -> Result<Bytes, Status> + Send + 'static,
) -> Result<Bytes, Status> {
    if message.len() <= INLINE_BYTES_MAX {
        return work(message);
    }
    let permit = RECODING.acquire().await;
    let done = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work(message)
    })
    .await;
    done.map_err(|_| ballast_api::error::Error::Stopped)?
}
