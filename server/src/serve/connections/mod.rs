//! Accepts connections and serves HTTP/1 and HTTP/2 on them until a graceful shutdown.
//!
//! etcd: server/embed/{etcd,serve}.go.

pub mod authority;
mod charged;
mod closing;
mod head_timer;
mod listener;
mod ports;
mod route;
pub(crate) mod tcp;

use std::fmt::Display;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use http::Request;
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::runtime::threads::{Spawner, noticing_moves};
use crate::transport::net::account::{Account, Eviction};
use crate::transport::net::coalesce::{self, CoalescingWriter, OpenCalls};
use crate::transport::net::connection_limit::{ConnectionLimit, Handshake};
use crate::transport::net::metered::MeteredStream;
use crate::transport::net::ping_limit::PingLimiter;
use crate::transport::net::stream::{Security, Socket, Stream};
use crate::transport::net::unread::Event;
use authority::AnyAuthority;
use charged::ChargedBody;
use closing::{Closing, only_confirmation_is_missing};
use head_timer::HeadTimer;
pub use listener::{Accept, Listener};
pub use ports::Ports;
use route::{Client, framing};
pub(crate) use route::{Routes, Served};

/// The headers of one HTTP/2 request: grpc-go's limit.
const METADATA_BYTES_MAX: u32 = 16 * 1024 * 1024;
/// The head of one HTTP/1 request: the limit of Go's HTTP server.
const HTTP1_HEAD_BYTES_MAX: usize = 1024 * 1024 + 4096;
/// The streams' windows that fit a connection's. On a client's connection they are more than the
/// large requests that may wait, whose unread bytes would otherwise hold up all other streams.
const CLIENT_STREAM_WINDOWS: u32 = 512;
const PEER_STREAM_WINDOWS: u32 = 4;
/// A peer sees its bytes arrive only in whole frames (`consensus/peer/flow.rs`). On a thin link, a
/// larger frame would look like a stall, and its connection would be closed again and again.
const FRAME_BYTES: u32 = 16 * 1024;
/// The limit of one stream's send buffer.
const SEND_BUFFER_BYTES: usize = 1024 * 1024;
/// How many stream resets count as an attack. High, because ordinary clients reset a stream
/// whenever a deadline expires.
const PENDING_RESETS_MAX: usize = 100_000;
/// The pause after a failed accept, which usually means too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Each listener keeps this many connections over the limit open for one request, to tell their
/// clients why they are refused. Further ones are closed at once.
const OVER_LIMIT_CONNECTIONS_MAX: usize = 8;
const OVER_LIMIT_TIME_MAX: Duration = Duration::from_secs(5);

/// Settings of every connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionSettings {
    pub concurrent_streams_max: u32,
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
    /// The minimum interval between a client's pings. None means no limit.
    pub keepalive_min_time: Option<Duration>,
}

impl Listener {
    /// Accepts connections within `limit` until `stop`, and spawns a task for each.
    pub(crate) async fn serve(
        self: Arc<Self>,
        served: Served,
        security: Security,
        settings: ConnectionSettings,
        limit: ConnectionLimit,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) {
        let is_peer = matches!(served, Served::Peer(_));
        let spare = Arc::new(Semaphore::new(OVER_LIMIT_CONNECTIONS_MAX));
        while let Some(accepted) = stop.run_until_cancelled(self.accept()).await {
            let socket = match accepted {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::warn!(error = %error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            };
            let permit = limit.try_acquire();
            let over_limit = permit.is_none();
            let Some(permit) = permit.or_else(|| Arc::clone(&spare).try_acquire_owned().ok())
            else {
                continue;
            };
            let serving = connection(
                socket,
                limit.begin_handshake(),
                security.clone(),
                served.clone(),
                settings,
                over_limit,
                Closing::new(stop.child_token()),
            );
            // Boxed, because each future that wraps this large one would hold another copy of it.
            let serving = Box::pin(serving);
            let serving = tasks.track_future(async move {
                let _permit = permit;
                if over_limit {
                    let _ = tokio::time::timeout(OVER_LIMIT_TIME_MAX, serving).await;
                } else {
                    serving.await;
                }
            });
            spawner(is_peer).execute(serving);
        }
    }
}

const fn spawner(is_peer: bool) -> Spawner {
    if is_peer {
        Spawner::Staying
    } else {
        Spawner::Movable
    }
}

fn http_builder(
    settings: ConnectionSettings,
    is_peer: bool,
    account: &Account,
    head_timer: HeadTimer,
) -> auto::Builder<Spawner> {
    // h2 remembers twice as many of the streams that it has reset as may be open, or 8,192 if that
    // number is not set. So the default, which means no limit, must not be passed on.
    let streams_max = Some(settings.concurrent_streams_max).filter(|max| *max != u32::MAX);
    let window = account.stream_window_bytes() as u32;
    let windows = if is_peer {
        PEER_STREAM_WINDOWS
    } else {
        CLIENT_STREAM_WINDOWS
    };

    let mut builder = auto::Builder::new(spawner(is_peer));
    builder
        .http1()
        .timer(head_timer)
        .max_buf_size(HTTP1_HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        // gRPC has no use for a date.
        .auto_date_header(false)
        .initial_stream_window_size(window)
        .initial_connection_window_size(window * windows)
        .max_frame_size(FRAME_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_concurrent_streams(streams_max)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(PENDING_RESETS_MAX)
        .keep_alive_interval(settings.keepalive_interval)
        .keep_alive_timeout(settings.keepalive_timeout);
    if !is_peer {
        builder.http2().max_header_list_size(METADATA_BYTES_MAX);
    }
    builder
}

/// Serves one connection, until its client or `closing` ends it.
async fn connection(
    socket: Socket,
    handshake: Handshake,
    security: Security,
    served: Served,
    settings: ConnectionSettings,
    over_limit: bool,
    closing: Closing,
) {
    let remote = socket.remote();
    let opening = Box::pin(Stream::open(socket, security));
    let opened = tokio::select! {
        opened = opening => opened,
        () = closing.wait() => None,
    };
    drop(handshake);
    let Some(stream) = opened else { return };

    let is_peer = matches!(served, Served::Peer(_));
    let client = Client {
        caller: served.caller(remote, stream.certified_names()),
        secure: stream.is_secure(),
        over_limit,
        upgrade: Arc::default(),
    };
    let account = client.caller.account.clone();
    let head_timer = HeadTimer::new(&account);
    let builder = http_builder(settings, is_peer, &account, head_timer.clone());
    let upgrade = Arc::clone(&client.upgrade);
    let ping_min_time = settings
        .keepalive_min_time
        .filter(|_| served.limits_pings(&client));

    let calls = OpenCalls::default();
    let service = service_fn(|request: Request<Incoming>| {
        closing.note_request();
        if over_limit {
            closing.stop.cancel();
        }
        let call = charged::call(&request, &account);
        let framing = framing(request.uri().path());
        let answer = served.answer(request, framing, &client);
        let open = calls.clone();
        answer.map_ok(move |response| ChargedBody::wrap(response, call, open, framing))
    });

    let mut stream = CoalescingWriter::new(MeteredStream::new(stream, &account), &account);
    let ping_limited = PingLimiter::new(stream.clone(), ping_min_time);
    let receiving = account.clone();
    let counted = InspectReader::new(ping_limited, move |bytes| {
        receiving.note_unread(Event::Arrived(bytes.len()));
        head_timer.note_input();
    });
    let io = TokioIo::new(AnyAuthority::new(counted, !is_peer, &account));
    let connection = builder.serve_connection_with_upgrades(io, service);

    let metered = stream.clone();
    let serving = pin!(coalesce::drive(stream.clone(), &calls, async {
        tokio::pin!(connection);
        let outcome = tokio::select! {
            outcome = connection.as_mut() => outcome,
            () = closing.wait() => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    biased;
                    outcome = connection => outcome,
                    () = only_confirmation_is_missing(&calls, &account) => Ok(()),
                }
            }
        };
        let session = upgrade.lock().take();
        if let (Ok(()), Some(session)) = (&outcome, session) {
            closing.stop.run_until_cancelled(session).await;
            // Sends the bytes that are still buffered.
            stream.shutdown().await?;
        }
        outcome
    }));
    let serving = noticing_moves(serving, || {
        metered.with_stream(MeteredStream::register_here);
    });
    until_drained_or_evicted(serving, &metered, &account, remote).await;
}

async fn until_drained_or_evicted<E: Display>(
    serving: impl Future<Output = Result<(), E>>,
    metered: &CoalescingWriter<MeteredStream>,
    account: &Account,
    remote: Option<SocketAddr>,
) {
    let serving = async {
        if let Err(error) = serving.await {
            // Clients may disconnect at any time.
            tracing::debug!(error = %error, "connection closed with an error");
        }

        // The kernel keeps the unsent bytes of a closed socket, where no account would see them.
        // And it would drop them, with the end of a response, at the client's next frame.
        if !account.drain().await {
            metered.with_stream(MeteredStream::reset_on_close);
        }
    };
    tokio::select! {
        biased;
        eviction = account.evicted() => log_eviction(eviction, remote),
        () = serving => {}
    }
}

fn log_eviction(eviction: Eviction, remote: Option<SocketAddr>) {
    let (remote, held_bytes) = (remote.map(tracing::field::display), eviction.held_bytes);
    if let Some(stalled_for) = eviction.stalled_for {
        tracing::warn!(
            "remote-addr" = remote,
            held_bytes,
            ?stalled_for,
            "client connections are short of memory; closing one that has stalled"
        );
    } else {
        tracing::warn!(
            "remote-addr" = remote,
            held_bytes,
            "client connections exceed --connection-memory-bytes; closing the largest"
        );
    }
}
