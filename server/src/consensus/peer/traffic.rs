//! Counts the bytes of all calls between members, and of their replies, for etcd's metrics.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use prometheus::IntCounter;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

use super::{Peers, identity};
use crate::telemetry::metrics::peer::PeerMetrics;

/// A channel to a peer, or this member's service for one.
#[derive(Clone, Debug)]
pub struct Counted<S> {
    service: S,
    /// None if the other end is no peer.
    requests: Option<IntCounter>,
    replies: Option<IntCounter>,
}

impl Counted<Channel> {
    pub(super) fn calling(service: Channel, peer: Option<&PeerMetrics>) -> Self {
        Self {
            service,
            requests: peer.map(|peer| peer.sent.clone()),
            replies: peer.map(|peer| peer.received.clone()),
        }
    }
}

impl Peers {
    /// Wraps the service that answers `request`.
    pub fn answering<S>(&self, service: S, request: &Request<Body>) -> Counted<S> {
        let known = self.known.read();
        let peer = identity::claimed_sender(request.headers()).and_then(|id| known.get(&id));
        Counted {
            service,
            requests: peer.map(|peer| peer.metrics.received.clone()),
            replies: peer.map(|peer| peer.metrics.sent.clone()),
        }
    }
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let request = request.map(|body| count(body, self.requests.clone()));
        let replies = self.replies.clone();
        let counted = |reply: Response<Body>| reply.map(|body| count(body, replies));
        self.service.call(request).map_ok(counted).boxed()
    }
}

fn count(body: Body, counter: Option<IntCounter>) -> Body {
    let Some(counter) = counter else { return body };
    Body::new(body.map_frame(move |frame: Frame<Bytes>| {
        counter.inc_by(frame.data_ref().map_or(0, Bytes::len) as u64);
        frame
    }))
}
