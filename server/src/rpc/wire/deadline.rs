//! Ends a call when its `grpc-timeout` expires, even if the client does not reset the stream.
//!
//! etcd: grpc-go gives each handler a context with that deadline.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use http_body::{Body as _, Frame};
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body;

use super::ResponseFuture;
use super::messages::status_frame;
use crate::clock;

pub(crate) static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Parses a number and a unit, such as `250m`.
pub(crate) fn parse(value: &HeaderValue) -> Option<Duration> {
    let (unit, count) = value.as_bytes().split_last()?;
    let count = u64::from(str::from_utf8(count).ok()?.parse::<u32>().ok()?);
    Some(match unit {
        b'H' => Duration::from_secs(count * 3600),
        b'M' => Duration::from_secs(count * 60),
        b'S' => Duration::from_secs(count),
        b'm' => Duration::from_millis(count),
        b'u' => Duration::from_micros(count),
        b'n' => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Applies the timeout to the handler and, if the call `streams`, to the response body too.
pub(in crate::rpc) fn limit(
    handler: ResponseFuture,
    timeout: Duration,
    streams: bool,
) -> ResponseFuture {
    let end = Instant::from_std(clock::now()) + timeout;
    Box::pin(async move {
        Ok(match tokio::time::timeout_at(end, handler).await {
            Ok(Ok(response)) if streams && !response.body().is_end_stream() => {
                let end = Box::pin(tokio::time::sleep_until(end));
                response.map(|body| {
                    Body::new(LimitedStream {
                        body: Some(body),
                        end,
                    })
                })
            }
            Ok(Ok(response)) => response,
            Err(_) => exceeded().into_http(),
        })
    })
}

fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

struct LimitedStream {
    /// None after the trailers.
    body: Option<Body>,
    end: Pin<Box<Sleep>>,
}

impl http_body::Body for LimitedStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        let frame = if this.end.as_mut().poll(cx).is_ready() {
            Some(status_frame(&exceeded()))
        } else {
            ready!(Pin::new(body).poll_frame(cx))
        };
        if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            this.body = None;
        }
        Poll::Ready(frame)
    }
}
