//! Enforces the request size limit with etcd's error; tonic's has a different code and text.
//!
//! Follows the frames of a gRPC request body (one flag byte, four length bytes, the message) and
//! fails as soon as a length exceeds the limit, before the message is read.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::telemetry::metrics::grpc::{Method, RECEIVED_BYTES};
use crate::transport::net::grpc_frames::FrameFollower;

pub(super) fn too_large(length: usize, bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({length} vs. {bytes_max})"
    ))
}

/// A request body that limits the size of its messages and counts them in the metrics.
#[derive(Debug)]
pub(crate) struct LimitedBody<B> {
    inner: B,
    message_bytes_max: usize,
    follower: FrameFollower,
    method: Option<&'static Method>,
}

impl<B> LimitedBody<B> {
    pub(crate) fn new(inner: B, message_bytes_max: usize, method: Option<&'static Method>) -> Self {
        Self {
            inner,
            message_bytes_max,
            follower: FrameFollower::default(),
            method,
        }
    }

    fn follow(&mut self, data: &[u8]) -> Result<(), Status> {
        let (bytes_max, method) = (self.message_bytes_max, self.method);
        self.follower.try_follow(data, |length| {
            if length > bytes_max {
                return Err(too_large(length, bytes_max));
            }
            if let Some(method) = method {
                method.received.inc();
                RECEIVED_BYTES.inc_by(length as u64);
            }
            Ok(())
        })
    }
}

impl<B> Body for LimitedBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match Pin::new(&mut self.inner).poll_frame(context) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(Err(error))) => {
                return Poll::Ready(Some(Err(Status::from_error(error.into()))));
            }
            Poll::Ready(Some(Ok(frame))) => frame,
        };
        if let Some(data) = frame.data_ref()
            && let Err(status) = self.follow(data)
        {
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(bytes: usize) -> Vec<u8> {
        let mut frame = vec![0];
        frame.extend_from_slice(&(bytes as u32).to_be_bytes());
        frame.extend(vec![7; bytes]);
        frame
    }

    #[test]
    fn messages_within_the_limit_pass_however_the_body_is_split() {
        let stream = [message(10), message(0), message(3)].concat();
        for size in 1..=stream.len() {
            let mut body = LimitedBody::new((), 10, None);
            for piece in stream.chunks(size) {
                body.follow(piece).unwrap();
            }
        }
    }

    #[test]
    fn an_oversized_message_is_rejected_with_etcds_error() {
        let mut body = LimitedBody::new((), 10, None);
        body.follow(&message(10)).unwrap();
        let status = body.follow(&message(11)[..5]).unwrap_err();
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
        assert_eq!(
            status.message(),
            "grpc: received message larger than max (11 vs. 10)"
        );
    }
}
