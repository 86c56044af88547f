//! Ends a call when its `grpc-timeout` expires, even if the client does not reset the stream.
//!
//! etcd: grpc-go gives each handler a context with that deadline.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue};
use http_body::{Body as _, Frame};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::ResponseFuture;
use super::messages::status_frame;
use crate::runtime::clock;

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
pub(in crate::serve::rpc) fn limit(
    handler: ResponseFuture,
    timeout: Duration,
    streams: bool,
) -> ResponseFuture {
    let end = Instant::from_std(clock::now()) + timeout;
    let exceeded = async move {
        tokio::time::sleep_until(end).await;
        Status::deadline_exceeded("context deadline exceeded")
    };
    end_with(handler, exceeded, streams)
}

/// Ends the handler with the status of `end` when that comes first. If the call `streams`, the same
/// holds for the response body.
pub(in crate::serve::rpc) fn end_with(
    handler: ResponseFuture,
    end: impl Future<Output = Status> + Send + 'static,
    streams: bool,
) -> ResponseFuture {
    if !streams {
        return Box::pin(async move {
            tokio::select! {
                biased;
                response = handler => response,
                status = end => Ok(status.into_http()),
            }
        });
    }

    let mut end = end.boxed();
    Box::pin(async move {
        let Ok(response) = tokio::select! {
            biased;
            response = handler => response,
            status = &mut end => Ok(status.into_http()),
        };
        if response.body().is_end_stream() {
            return Ok(response);
        }
        Ok(response.map(|body| {
            let body = Some(body);
            Body::new(LimitedStream { body, end })
        }))
    })
}

struct LimitedStream {
    /// None after the trailers.
    body: Option<Body>,
    end: BoxFuture<'static, Status>,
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
        let frame = match this.end.poll_unpin(cx) {
            Poll::Ready(status) => Some(status_frame(&status)),
            Poll::Pending => ready!(Pin::new(body).poll_frame(cx)),
        };
        if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            this.body = None;
        }
        Poll::Ready(frame)
    }
}
