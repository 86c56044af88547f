//! Runs the server's HTTP/2 connections and gRPC services over turmoil's TCP.
//!
//! Not here: the layers between a client's socket and HTTP/2 (`serve/connections`), which need real
//! sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballastpeerpb::peer_server::PeerServer;
use ballast_server::consensus::peer::addresses::LookUp;
use ballast_server::consensus::peer::channel::{ACCEPTED_PING_INTERVAL, Network};
use ballast_server::consensus::peer::{Dial, Purpose};
use ballast_server::request::Context;
use ballast_server::serve::rpc::kv::KvService;
use ballast_server::serve::rpc::lease::LeaseService;
use ballast_server::serve::rpc::peer::PeerService;
use ballast_server::serve::rpc::peer_access::Standing;
use ballast_server::transport::caller::Caller;
use ballast_server::transport::net::stream::Socket;
use futures::future::BoxFuture;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tonic::body::Body;
use tower::Service;
use turmoil::net::{TcpListener, TcpStream};

use crate::links;
use crate::member::Site;

pub(crate) const PORT: u16 = 2380;

pub(crate) fn url(host: &str) -> String {
    format!("http://{host}:{PORT}")
}

/// The name server that members ask.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub(crate) answer: Mutex<Answer>,
    /// Names that lead to another host than their own.
    pub(crate) wrong: Mutex<BTreeMap<String, String>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Answer {
    #[default]
    AtOnce,
    After(Duration),
    FailureAfter(Duration),
}

impl Answer {
    pub(crate) const SLOW: Self = Self::After(Duration::from_millis(1200));
    /// glibc gives up after two tries of five seconds.
    pub(crate) const SILENT: Self = Self::FailureAfter(Duration::from_secs(10));
    pub(crate) const FAILING: Self = Self::FailureAfter(Duration::ZERO);
}

#[derive(Debug)]
struct Simulated {
    site: Arc<Site>,
    host: String,
}

impl Network for Simulated {
    fn look_up(&self, address: &str) -> LookUp {
        let (host, _) = address.split_once(':').unwrap();
        let host = turmoil::lookup(
            self.site
                .names
                .wrong
                .lock()
                .get(host)
                .map_or(host, String::as_str),
        );
        let answer = *self.site.names.answer.lock();
        Box::pin(async move {
            match answer {
                Answer::AtOnce => {}
                Answer::After(time) => tokio::time::sleep(time).await,
                Answer::FailureAfter(time) => {
                    tokio::time::sleep(time).await;
                    return Err(io::Error::other("temporary failure in name resolution"));
                }
            }
            Ok(vec![SocketAddr::new(host, PORT)])
        })
    }

    fn connect(&self, addresses: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(async move {
            // A simulated name has one address.
            let stream = TcpStream::connect(addresses[0]).await?;
            Ok(Socket::Other(match self.site.links.clone() {
                Some(links) => Box::new(links::carry(stream, links, self.host.clone())),
                None => Box::new(stream),
            }))
        })
    }
}

pub(crate) fn dial(site: Arc<Site>, host: &str) -> Dial {
    let (election, host) = (site.election(), host.to_owned());
    Dial {
        network: Arc::new(Simulated { site, host }),
        ..Dial::new(None, election)
    }
}

/// Serves the peer, KV and Lease services on one port.
pub(crate) async fn serve(context: Arc<Context>, election: Duration) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    let peer = PeerServer::new(PeerService {
        context: Arc::clone(&context),
        standing: Standing::Anonymous,
    })
    .max_decoding_message_size(usize::MAX)
    .max_encoding_message_size(usize::MAX);
    let ping_timeout = election * Purpose::Snapshot.ping_timeout_factor();
    let kv = KvService { context };
    loop {
        let (stream, _) = listener.accept().await?;
        let (peer, kv) = (peer.clone(), kv.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            let (mut peer, kv) = (peer.clone(), kv.clone());
            async move {
                if request.uri().path().starts_with("/etcdserverpb.KV/") {
                    kv.serve(request.map(Body::new), Caller::default()).await
                } else if request.uri().path().starts_with("/etcdserverpb.Lease/") {
                    let lease = LeaseService {
                        context: kv.context,
                    };
                    lease.serve(request.map(Body::new), Caller::default()).await
                } else {
                    peer.call(kv.context.raft.peers().count_received(request))
                        .await
                }
            }
        });
        let connection = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(Some(ACCEPTED_PING_INTERVAL))
            .keep_alive_timeout(ping_timeout)
            // The date would come from the real clock.
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // Broken connections are expected under faults.
            let _ = connection.await;
        });
    }
}
