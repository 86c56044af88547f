//! Handles what gRPC calls have in common, below the services: framing, limits and refusals.
//!
//! - `messages.rs` frames messages, and `direct.rs` and `batches.rs` serve KV and Lease calls.
//! - `recode.rs` bounds the memory for converting messages to gzip or JSON.
//! - `gzip.rs`, `limit.rs`, `deadline.rs` and `require_leader.rs` apply to every client call.

pub(super) mod batches;
pub(crate) mod deadline;
pub(crate) mod direct;
pub(super) mod gzip;
pub(super) mod limit;
pub mod messages;
pub(in crate::serve) mod recode;
pub(super) mod require_leader;

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::request::status;

pub(super) const RANGE_STREAM_PATH: &str = "/etcdserverpb.KV/RangeStream";
const FIRST_DATA_WAIT: Duration = Duration::from_millis(200);

pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, !>> + Send>>;

/// The body of a call.
pub trait Requests: http_body::Body<Data = Bytes, Error = Status> + Send + Unpin + 'static {}

impl<B: http_body::Body<Data = Bytes, Error = Status> + Send + Unpin + 'static> Requests for B {}

/// In the extensions of a call whose messages are converted from and to gzip or JSON.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recoded;

/// Refuses a call to a known service.
pub(super) fn unknown_method(request: Request<impl Requests>) -> ResponseFuture {
    let path = &request.uri().path()[1..];
    let (service, method) = path.rsplit_once('/').unwrap_or_default();
    let status = Status::unimplemented(format!("unknown method {method} for service {service}"));
    refuse(request, status)
}

/// The response to a call that this member cannot serve, although another one could.
///
/// After Unavailable, etcd's client repeats a Range at its next endpoint, but never a RangeStream.
/// So that stream is reset as unprocessed, and gRPC itself then sends it again, once.
pub(crate) fn send_elsewhere(path: &str, status: Status) -> Response<Body> {
    if path != RANGE_STREAM_PATH || status.code() != Code::Unavailable {
        return status.into_http();
    }
    let reset = futures::stream::iter([Err::<Frame<Bytes>, _>(status::cut_off())]);
    direct::response(Body::new(StreamBody::new(reset)))
}

pub(super) fn refuse<B>(request: Request<B>, status: Status) -> ResponseFuture
where
    B: http_body::Body + Send + Unpin + 'static,
{
    refuse_with(request, status.into_http())
}

/// Waits briefly for the request's first data. An earlier response resets the stream, and curl then
/// reports the reset instead of the status.
pub(super) fn refuse_with<B>(request: Request<B>, refusal: Response<Body>) -> ResponseFuture
where
    B: http_body::Body + Send + Unpin + 'static,
{
    let mut body = request.into_body();
    Box::pin(async move {
        let _ = tokio::time::timeout(FIRST_DATA_WAIT, body.frame()).await;
        Ok(refusal)
    })
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use futures::poll;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_waits_for_the_first_data_but_only_briefly() {
        for (sends, waited) in [(true, Duration::ZERO), (false, FIRST_DATA_WAIT)] {
            let (mut client, frames) = mpsc::channel::<Result<Frame<Bytes>, Status>>(1);
            let request = Request::post("/etcdserverpb.KV/Nothing").body(StreamBody::new(frames));
            let started = Instant::from_std(crate::runtime::clock::now());
            let mut refusal = unknown_method(request.unwrap());
            assert!(poll!(&mut refusal).is_pending());
            if sends {
                client.try_send(Ok(Frame::data("data".into()))).unwrap();
            }
            let Ok(response) = refusal.await;
            let status = Status::from_header_map(response.headers()).unwrap();
            let text = "unknown method Nothing for service etcdserverpb.KV";
            assert_eq!((status.message(), started.elapsed()), (text, waited));
        }
    }
}
