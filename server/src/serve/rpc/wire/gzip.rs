//! Inflates the requests and compresses the responses of calls with `grpc-encoding: gzip`.
//!
//! Promises: the size limit applies both before and after inflating, and inflating stops at it.
//!
//! tonic's own compression is not used: it compresses for every client that merely accepts gzip,
//! which most do and grpc-go ignores; its errors are not grpc-go's; and the watch service writes
//! its responses without tonic.
//!
//! etcd: grpc-go's encoding/gzip, which etcd's trace exporter links in.

use std::io::Read;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::{GzEncoder, MultiGzDecoder};
use futures::stream::try_unfold;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body as _, Frame};
use http_body_util::StreamBody;
use tonic::Status;
use tonic::body::Body;

use super::messages::{Part, Reader, framed};
use super::recode;
use crate::request::admission::budget::Share;
use crate::request::call::within_budget;
use crate::transport::net::account::Account;

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// In the extensions of a large response that is sent as it is read. Compressing it would hold
/// memory that the budget does not know of. gRPC allows plain messages in any call.
#[derive(Clone, Copy, Debug)]
pub(in crate::serve::rpc) struct Uncompressed;

/// Returns whether the call uses gzip. Removes the header, since services see only plain messages.
pub(in crate::serve::rpc) fn take_encoding(headers: &mut HeaderMap) -> Result<bool, Status> {
    match headers
        .remove(&ENCODING)
        .as_ref()
        .map(HeaderValue::as_bytes)
    {
        None | Some(b"" | b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(other) => Err(Status::unimplemented(format!(
            "grpc: Decompressor is not installed for grpc-encoding {:?}",
            String::from_utf8_lossy(other)
        ))),
    }
}

/// Inflates the messages of a request body.
pub(in crate::serve::rpc) fn inflate(body: Body, bytes_max: usize) -> Body {
    let frames = try_unfold(Reader::new(body, bytes_max), move |mut reader| async move {
        let frame = match reader.next().await? {
            None => return Ok::<_, Status>(None),
            Some(Part::Trailers(trailers)) => Frame::trailers(trailers),
            Some(Part::Message { compressed, bytes }) => {
                let work = move |message: Bytes| inflate_message(compressed, &message, bytes_max);
                Frame::data(recode::request(bytes, work).await?)
            }
        };
        Ok(Some((frame, reader)))
    });
    Body::new(StreamBody::new(frames))
}

fn inflate_message(compressed: bool, message: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    // The client decides for each message whether to compress it.
    if !compressed {
        return Ok(framed(false, message));
    }
    let mut plain = Vec::new();
    let mut decoder = MultiGzDecoder::new(message).take(bytes_max as u64 + 1);
    decoder.read_to_end(&mut plain).map_err(|error| {
        Status::internal(format!("grpc: failed to decompress the message: {error}"))
    })?;
    if plain.len() > bytes_max {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {bytes_max}"
        )));
    }
    Ok(framed(false, &plain))
}

/// Compresses the messages of a response.
pub(in crate::serve::rpc) fn compress(
    mut response: Response<Body>,
    mut account: Account,
) -> Response<Body> {
    // A trailers-only error must remain a single HEADERS frame that ends the stream.
    if response.body().is_end_stream() {
        return response;
    }
    if response.extensions().get::<Uncompressed>().is_some() {
        return response;
    }
    response
        .headers_mut()
        .insert(&ENCODING, HeaderValue::from_static("gzip"));

    // A response that has a share of the budget is paid for.
    if response.extensions().get::<Share>().is_some() {
        account = Account::default();
    }
    within_budget(response.map(|body| compress_body(body, account)))
}

fn compress_body(body: Body, account: Account) -> Body {
    let work = |message: Bytes| {
        let mut compressed = Vec::new();
        GzEncoder::new(&message[..], Compression::fast()).read_to_end(&mut compressed)?;
        Ok(framed(true, &compressed))
    };

    let reader = Reader::new(body, usize::MAX);
    let frames = try_unfold((reader, account), move |(mut reader, account)| async move {
        let frame = match recode::next_response(&mut reader, &account, work).await? {
            None => return Ok::<_, Status>(None),
            Some(Part::Trailers(trailers)) => Frame::trailers(trailers),
            Some(Part::Message { bytes, .. }) => Frame::data(bytes),
        };
        Ok(Some((frame, (reader, account))))
    });
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tonic::Code;

    use super::*;

    fn gzip(plain: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        GzEncoder::new(plain, Compression::best())
            .read_to_end(&mut compressed)
            .unwrap();
        compressed
    }

    /// Inflates `sent`, delivered in frames of `cut` bytes, with a limit of 100 bytes.
    async fn inflated(sent: &[u8], cut: usize) -> Result<Bytes, Status> {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames: Vec<_> = sent.chunks(cut).map(frame).collect();
        let body = Body::new(StreamBody::new(futures::stream::iter(frames)));
        Ok(inflate(body, 100).collect().await?.to_bytes())
    }

    #[tokio::test]
    async fn compressed_and_plain_messages_mix_however_the_body_is_cut() {
        let sent = [
            framed(true, &gzip(&[7; 100])),
            framed(false, b"plain"),
            framed(true, &gzip(b"")),
            framed(true, &[gzip(b"two "), gzip(b"members")].concat()),
        ]
        .concat();
        let plain = [&[7; 100][..], b"plain", b"", b"two members"];
        let expected = plain.map(|message| framed(false, message)).concat();
        for cut in 1..=sent.len() {
            assert_eq!(inflated(&sent, cut).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn damaged_and_oversized_messages_are_refused() {
        let whole = gzip(b"value");
        let mut flipped = whole.clone();
        flipped[whole.len() - 6] ^= 1;
        for (sent, code) in [
            (framed(true, &gzip(&[7; 101])), Code::ResourceExhausted),
            (framed(true, &[7; 101]).slice(..5), Code::ResourceExhausted),
            (framed(true, b"this is not gzip"), Code::Internal),
            (framed(true, &flipped), Code::Internal),
            (framed(true, &whole[..whole.len() - 1]), Code::Internal),
            (framed(true, &whole).slice(..9), Code::Internal),
            (Bytes::from_static(&[2, 0, 0, 0, 0]), Code::Internal),
        ] {
            assert_eq!(
                inflated(&sent, 7).await.unwrap_err().code(),
                code,
                "{sent:?}"
            );
        }
    }
}
