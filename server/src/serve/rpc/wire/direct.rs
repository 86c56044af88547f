//! Serves the gRPC calls of the KV and Lease services without tonic's generated server.
//!
//! That server treats every call as two streams, and hands the caller over in the request's
//! extensions. This takes a dozen allocations, which are much of the cost of a small request.
//!
//! Promises: a unary handler runs only after the whole request has arrived.
//! Not here: the limit on a message's size, which the body enforces (`limit.rs`).

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use ballast_api::codec::{ENCODED_BYTES, encode_framed};
use bytes::Bytes;
use futures::{StreamExt, TryFutureExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;

use super::gzip::Uncompressed;
use super::messages::{Part, Reader};
use super::{Requests, ResponseFuture};
use crate::request::pieces::Pieces;
use crate::request::read::{Answer, Answered};

/// Serves a call of one request and one response.
pub(in crate::serve::rpc) fn unary<Asked: Message + Default, Sent: Message, Handling>(
    body: impl Requests,
    handle: impl FnOnce(Asked) -> Handling + Send + 'static,
) -> ResponseFuture
where
    Handling: Future<Output = Result<Sent, Status>> + Send,
{
    unary_read(body, |request| {
        handle(request).map_ok(|answer| Answer::Whole(answer, None))
    })
}

/// Like [`unary`], for a response that may be large.
pub(in crate::serve::rpc) fn unary_read<Asked: Message + Default, Sent: Message, Handling>(
    body: impl Requests,
    handle: impl FnOnce(Asked) -> Handling + Send + 'static,
) -> ResponseFuture
where
    Handling: Future<Output = Answered<Sent>> + Send,
{
    let mut reader = Reader::new(body, usize::MAX);
    Box::pin(async move {
        let request = match only_message(&mut reader).await.and_then(decode) {
            Ok(request) => request,
            Err(status) => return Ok(status.into_http()),
        };
        // `reader` is kept meanwhile, because a large request's turn ends with its body.
        let answered = handle(request).await.and_then(|answer| {
            let (answer, share) = match answer {
                Answer::Whole(answer, share) => (answer, share),
                Answer::InPieces(pieces) => return Ok(in_pieces(pieces)),
            };
            let mut response = response(Body::new(Reply::Message(encode_framed(&answer)?)));
            if let Some(share) = share {
                response.extensions_mut().insert(share);
            }
            Ok(response)
        });
        Ok(answered.unwrap_or_else(Status::into_http))
    })
}

/// In the extensions of a response whose first frame is gRPC's prefix, and whose other frames each
/// end between two fields of the message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InPieces {
    pub(crate) bytes: usize,
}

fn in_pieces(pieces: Pieces) -> Response<Body> {
    let (bytes, last_read) = (pieces.bytes as usize, pieces.last_read.clone());
    let prefix = [&[0][..], &pieces.bytes.to_be_bytes()].concat();
    let rest = stream::try_unfold(Some(pieces), |pieces| async {
        let Some(mut pieces) = pieces else {
            return Ok::<_, Status>(None);
        };
        Ok(Some(match pieces.next().await? {
            Some(piece) => {
                ENCODED_BYTES.fetch_add(piece.len() as u64, Ordering::Relaxed);
                (Frame::data(piece), Some(pieces))
            }
            None => (success(), None),
        }))
    });
    let frames = stream::iter([Ok(Frame::data(prefix.into()))]).chain(rest);
    let mut response = response(Body::new(StreamBody::new(frames)));
    response.extensions_mut().insert(InPieces { bytes });
    response.extensions_mut().insert(Uncompressed);
    response.extensions_mut().insert(last_read);
    response
}

/// Serves a call of one request and a stream of responses.
pub(in crate::serve::rpc) fn streaming<Asked: Message + Default, Handling>(
    body: impl Requests,
    handle: impl FnOnce(Asked) -> Handling + Send + 'static,
) -> ResponseFuture
where
    Handling: Future<Output = Result<Response<Body>, Status>> + Send,
{
    let mut reader = Reader::new(body, usize::MAX);
    Box::pin(async move {
        let answered = async { handle(decode(only_message(&mut reader).await?)?).await };
        Ok(answered.await.unwrap_or_else(Status::into_http))
    })
}

/// Returns `None` at the end of the requests.
pub(super) async fn next_message(
    reader: &mut Reader<impl Requests>,
) -> Result<Option<Bytes>, Status> {
    match reader.next().await? {
        Some(Part::Message {
            compressed: true, ..
        }) => Err(Status::internal(
            "grpc: compressed flag set with identity or empty encoding",
        )),
        Some(Part::Message { bytes, .. }) => Ok(Some(bytes)),
        Some(Part::Trailers(_)) | None => Ok(None),
    }
}

/// Reads the requests to their end, and returns the first. Further ones are ignored.
async fn only_message(reader: &mut Reader<impl Requests>) -> Result<Bytes, Status> {
    let mut first = None;
    while let Some(message) = next_message(reader).await? {
        first.get_or_insert(message);
    }
    first.ok_or_else(|| Status::internal("Missing request message."))
}

pub(super) fn decode<Asked: Message + Default>(message: Bytes) -> Result<Asked, Status> {
    Asked::decode(message).map_err(|error| Status::internal(error.to_string()))
}

pub(in crate::serve::rpc) fn response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

pub(in crate::serve::rpc) fn success() -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    Frame::trailers(trailers)
}

/// The body of a successful unary response, by the frame that it sends next.
enum Reply {
    Message(Bytes),
    Trailers,
    Ended,
}

impl http_body::Body for Reply {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match std::mem::replace(&mut *self, Self::Ended) {
            Self::Message(bytes) => {
                *self = Self::Trailers;
                Some(Ok(Frame::data(bytes)))
            }
            Self::Trailers => Some(Ok(success())),
            Self::Ended => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Ended)
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::etcdserverpb::PutRequest;
    use http_body_util::BodyExt;
    use tonic::Code;

    use super::*;
    use crate::serve::rpc::wire::messages::framed;

    type Chunk = Result<Bytes, Status>;

    fn put(key: &'static str) -> Bytes {
        let request = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        framed(false, &request.encode_to_vec())
    }

    /// Calls a method that returns its request.
    async fn echo(chunks: Vec<Chunk>) -> Result<Bytes, Code> {
        let frames = chunks.into_iter().map(|chunk| chunk.map(Frame::data));
        let body = StreamBody::new(futures::stream::iter(frames));
        let Ok(response) = unary(body, async |request: PutRequest| Ok(request)).await;
        assert_eq!(response.headers()[CONTENT_TYPE], "application/grpc");
        if let Some(status) = Status::from_header_map(response.headers()) {
            assert!(http_body::Body::is_end_stream(response.body()));
            return Err(status.code());
        }
        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        Ok(body.to_bytes())
    }

    #[tokio::test]
    async fn the_first_message_is_served_however_the_body_is_cut() {
        for first in [put("first"), put("")] {
            let sent = [first.clone(), put("second")].concat();
            for cut in 1..=sent.len() {
                let chunks = sent.chunks(cut).map(Bytes::copy_from_slice).map(Ok);
                assert_eq!(echo(chunks.collect()).await, Ok(first.clone()));
            }
        }
    }

    #[tokio::test]
    async fn a_missing_truncated_or_malformed_message_is_an_internal_error() {
        for sent in [
            Bytes::new(),
            put("key").slice(..3),
            put("key").slice(..7),
            [&put("key")[..], &[0]].concat().into(),
            framed(true, b""),
            Bytes::from_static(&[2, 0, 0, 0, 0]),
            framed(false, &[0xff]),
        ] {
            assert_eq!(echo(vec![Ok(sent)]).await, Err(Code::Internal));
        }
    }

    #[tokio::test]
    async fn a_request_whose_body_fails_after_the_message_is_not_served() {
        let chunks = vec![Ok(put("key")), Err(Status::cancelled(""))];
        assert_eq!(echo(chunks).await, Err(Code::Cancelled));
    }
}
