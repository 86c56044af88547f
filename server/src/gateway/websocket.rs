//! The gateway over a WebSocket, for clients that cannot send on a stream while they read it: a message for each request and each answer.
//!
//! etcd: grpc-websocket-proxy, as createMux in server/embed/serve.go sets it up.

use std::convert::Infallible;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::header::{SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderValue, Method, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::Status;
use tonic::body::Body;

use super::{Gateway, routes};
use crate::rpc::mux::Remote;

/// Requests of streams are small, and the library's default is 128 KiB for each connection.
const READ_BUFFER_BYTES: usize = 4096;

/// Serves the WebSocket. The connection's task runs it once HTTP has let go of the socket.
pub type Session = BoxFuture<'static, ()>;

type Socket = WebSocketStream<TokioIo<Upgraded>>;
type Outbound = Mutex<SplitSink<Socket, Message>>;

/// True when the request asks for a WebSocket.
pub fn is_asked<B>(request: &Request<B>) -> bool {
    let upgrade = request.headers().get(UPGRADE);
    upgrade.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The answer to the handshake, and what follows it.
pub fn accept(
    gateway: Gateway,
    mut request: Request<()>,
    remote: Remote,
) -> Result<(Response<Body>, Session), Status> {
    let mut response = create_response_with_body(&request, Body::default)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    // Browsers send a token as the protocols "Bearer, <token>", and give up unless one of them is chosen.
    let protocols = request.headers().get(SEC_WEBSOCKET_PROTOCOL);
    if protocols.is_some_and(|value| value.as_bytes().starts_with(b"Bearer")) {
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    let session = async move {
        if let Ok(upgraded) = hyper::upgrade::on(&mut request).await
            && let Err(error) = serve(&gateway, request, remote, upgraded).await
        {
            tracing::debug!(%error, "a WebSocket ended with an error");
        }
    };
    Ok((response, Box::pin(session)))
}

async fn serve(
    gateway: &Gateway,
    mut request: Request<()>,
    remote: Remote,
    upgraded: Upgraded,
) -> Result<(), Error> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_frame_size(Some(gateway.json_bytes_max))
        .max_message_size(Some(gateway.json_bytes_max));
    let socket =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config));
    let (outbound, inbound) = socket.await.split();
    let outbound = Mutex::new(outbound);

    let streams =
        routes::find(request.uri().path()).is_some_and(|route| route.method.is_client_streaming());
    let (requests, received) = mpsc::channel(1);
    let frames = ReceiverStream::new(received)
        .take(if streams { usize::MAX } else { 1 })
        .map(|json| Ok::<_, Infallible>(Frame::data(json)));
    *request.method_mut() = Method::POST;
    let answer = gateway.answer(request.map(|()| Body::new(StreamBody::new(frames))), remote);
    tokio::select! {
        received = receive(inbound, &outbound, requests) => received?,
        sent = async { send(answer.await.into_body(), &outbound).await } => sent?,
    }
    outbound.into_inner().close().await
}

/// Reads until the client closes, even when the call takes no more requests.
async fn receive(
    mut inbound: SplitStream<Socket>,
    outbound: &Outbound,
    requests: mpsc::Sender<Bytes>,
) -> Result<(), Error> {
    while let Some(message) = inbound.next().await {
        match message? {
            message @ (Message::Text(_) | Message::Binary(_)) => {
                let _ = requests.send(message.into_data()).await;
            }
            // The library has queued a pong. Those must not pile up for a client that does not read.
            Message::Ping(_) => outbound.lock().await.flush().await?,
            _ => {}
        }
    }
    Ok(())
}

/// Sends each line of the answer as one message. A line ends where a chunk ends.
async fn send(answer: Body, outbound: &Outbound) -> Result<(), Error> {
    let mut chunks = answer.into_data_stream();
    let mut line = Vec::new();
    while let Some(chunk) = chunks.next().await {
        line.extend_from_slice(&chunk.map_err(std::io::Error::other)?);
        if line.pop_if(|last| *last == b'\n').is_some() {
            send_line(std::mem::take(&mut line), outbound).await?;
        }
    }
    if !line.is_empty() {
        send_line(line, outbound).await?;
    }
    Ok(())
}

async fn send_line(line: Vec<u8>, outbound: &Outbound) -> Result<(), Error> {
    let message = Message::Text(line.try_into()?);
    outbound.lock().await.send(message).await
}
