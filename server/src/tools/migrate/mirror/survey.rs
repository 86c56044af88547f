//! Asks every endpoint of a source for its status, and tells one that has stopped from a slow one.
//!
//! An endpoint is silent only if nothing accepts a connection at any of its addresses. Connections
//! and addresses are kept from the first look: a fenced member is not ready, so Kubernetes may take
//! its name and its Service away while it runs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::cluster_client::ClusterClient;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use futures::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::timeout;

use super::{Seal, read_header, write_block};
use crate::consensus::client::{ClientError, Connection, Endpoints};
use crate::transport::net::url::{Scheme, Url};

/// For a connection, a login and the answer, or for a read that needs a quorum.
const FIRST_PATIENCE: Duration = Duration::from_secs(10);
/// For each step of a later look, which writers wait for.
const PATIENCE: Duration = Duration::from_secs(1);
/// A proxy without a backend accepts a connection, and closes it within this time.
const PROXY_PATIENCE: Duration = Duration::from_millis(300);

/// The source has accepted writes since it was compared, or could have.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Broken(pub(super) String);

pub(crate) struct Survey<'a> {
    endpoints: &'a Endpoints,
    posts: Vec<Post<'a>>,
}

struct Post<'a> {
    url: &'a Url,
    addresses: BTreeSet<SocketAddr>,
    connection: Option<Rc<Connection>>,
    seen: Seen,
}

enum Seen {
    Status(Box<StatusResponse>),
    /// Something accepts connections, and this is why it gave no status.
    Listening(String),
    Silent,
}

/// A member that has given its status.
pub(crate) struct Answer<'a> {
    pub(crate) url: &'a Url,
    pub(crate) connection: &'a Rc<Connection>,
    pub(crate) status: &'a StatusResponse,
    pub(crate) cluster_id: u64,
    pub(crate) id: u64,
}

impl<'a> Survey<'a> {
    pub(crate) async fn take(endpoints: &'a Endpoints) -> Self {
        let post = |url| Post {
            url,
            addresses: BTreeSet::new(),
            connection: None,
            seen: Seen::Silent,
        };
        let mut posts: Vec<_> = endpoints.urls.iter().map(post).collect();
        let first = async |post: &mut Post<'_>| {
            post.resolve(FIRST_PATIENCE).await;
            post.look(endpoints, FIRST_PATIENCE).await;
        };
        join_all(posts.iter_mut().map(first)).await;
        Self { endpoints, posts }
    }

    pub(crate) async fn repeat(&mut self) {
        let posts = self.posts.iter_mut();
        join_all(posts.map(|post| post.look(self.endpoints, PATIENCE))).await;
    }

    pub(crate) fn answers(&self) -> impl Iterator<Item = Answer<'_>> {
        self.posts.iter().filter_map(|post| {
            let Seen::Status(status) = &post.seen else {
                return None;
            };
            let header = status.header.unwrap_or_default();
            Some(Answer {
                url: post.url,
                connection: post.connection.as_ref()?,
                status,
                cluster_id: header.cluster_id,
                id: header.member_id,
            })
        })
    }

    /// A voter of that cluster that has just served a linearizable read; the leader if it can.
    pub(crate) async fn quorum(&self, is_source: impl Fn(u64) -> bool) -> Option<Rc<Connection>> {
        let mut led: Vec<_> = self.answers().filter(|it| it.status.leader != 0).collect();
        led.retain(|it| is_source(it.cluster_id) && !it.status.is_learner);
        led.sort_by_key(|it| it.status.leader != it.id);
        for Answer { connection, .. } in led {
            match timeout(FIRST_PATIENCE, read_header(connection, 0)).await {
                Ok(Err(error)) if error.is_transient() => {}
                // The next call reports a refusal.
                Ok(_) => return Some(Rc::clone(connection)),
                Err(_) => {}
            }
        }
        None
    }

    /// What each endpoint without a status has done instead.
    pub(crate) fn failures(&self) -> Vec<String> {
        let failure = |post: &Post<'_>| match &post.seen {
            Seen::Status(_) => None,
            Seen::Listening(why) => Some(why.clone()),
            Seen::Silent => Some(format!("{} does not answer", post.url)),
        };
        self.posts.iter().filter_map(failure).collect()
    }

    /// Fails unless the stop of each member can be seen, or a person has vouched for it.
    pub(crate) fn cover(&self, members: &[(u64, String)], stopped: &[String]) -> Result<()> {
        let is_named = |(id, name): &(u64, String), it: &String| {
            it == name || *it == MemberId(*id).to_string()
        };
        let names: Vec<_> = members.iter().map(|(_, name)| name.as_str()).collect();
        for name in stopped {
            ensure!(
                members.iter().any(|member| is_named(member, name)),
                "the source has no member {name:?}; its members are {}",
                names.join(", ")
            );
        }
        for post in &self.posts {
            if let Seen::Listening(why) = &post.seen {
                bail!("an endpoint accepts connections, but gives no status: {why}");
            }
        }
        let unseen = members.iter().filter(|member| {
            !stopped.iter().any(|it| is_named(member, it))
                && !self.answers().any(|it| it.id == member.0)
        });
        let unseen: Vec<_> = unseen.map(|(_, name)| name.as_str()).collect();
        ensure!(
            unseen.is_empty(),
            "no endpoint leads to the source's {}, so its stop cannot be seen. List each member's \
             own client URL, or name a member that is stopped for good as stopped",
            unseen.join(", ")
        );
        Ok(())
    }

    /// The endpoints at which the sealed source may still run.
    pub(crate) fn running(&self, seal: &Seal) -> Vec<&'a Url> {
        let runs = |post: &&Post<'a>| match &post.seen {
            Seen::Status(status) => status.header.unwrap_or_default().cluster_id == seal.cluster_id,
            Seen::Listening(_) => true,
            Seen::Silent => false,
        };
        self.posts.iter().filter(runs).map(|it| it.url).collect()
    }

    /// Fails if a member has got past the seal.
    pub(crate) fn check(&self, seal: &Seal) -> Result<(), Broken> {
        for Answer { url, status, .. } in
            self.answers().filter(|it| it.cluster_id == seal.cluster_id)
        {
            let revision = status.header.unwrap_or_default().revision;
            if revision > seal.revision {
                return Err(Broken(format!(
                    "the alarm was disarmed during the cut-over: {url} is at revision {revision}, \
                     and the copy at {}",
                    seal.revision
                )));
            }
            if status.raft_applied_index >= seal.index
                && !write_block::alarms_in(status).any(|id| id == seal.alarm_id)
            {
                return Err(Broken(format!(
                    "the alarm was disarmed during the cut-over, as {url} shows"
                )));
            }
        }
        Ok(())
    }
}

impl Post<'_> {
    fn is_socket(&self) -> bool {
        matches!(self.url.scheme, Scheme::Unix | Scheme::Unixs)
    }

    async fn resolve(&mut self, patience: Duration) {
        if !self.is_socket()
            && let Ok(Ok(found)) = timeout(patience, lookup_host(&self.url.address)).await
        {
            self.addresses.extend(found);
        }
    }

    async fn look(&mut self, endpoints: &Endpoints, patience: Duration) {
        let why = match timeout(patience, self.ask(endpoints)).await {
            Ok(Ok(status)) => {
                self.seen = Seen::Status(Box::new(status));
                return;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{} has not answered for {patience:?}", self.url),
        };
        self.resolve(PATIENCE).await;
        let is_listening = if self.is_socket() {
            accepts(UnixStream::connect(&self.url.address)).await
        } else {
            let attempts = self.addresses.iter().map(TcpStream::connect).map(accepts);
            join_all(attempts).await.contains(&true)
        };
        self.seen = if is_listening {
            Seen::Listening(why)
        } else {
            Seen::Silent
        };
    }

    async fn ask(&mut self, endpoints: &Endpoints) -> Result<StatusResponse, ClientError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(Rc::new(endpoints.connect_to(self.url).await?)),
        };
        status(connection).await
    }
}

async fn accepts(connect: impl Future<Output = std::io::Result<impl AsyncRead + Unpin>>) -> bool {
    let Ok(Ok(mut stream)) = timeout(PATIENCE, connect).await else {
        return false;
    };
    !matches!(timeout(PROXY_PATIENCE, stream.read_u8()).await, Ok(Err(_)))
}

pub(crate) async fn status(member: &Connection) -> Result<StatusResponse, ClientError> {
    let call = async |channel| {
        MaintenanceClient::new(channel)
            .status(StatusRequest {})
            .await
    };
    member.call(call).await
}

/// The members of a store, in the order of their names.
pub(crate) async fn members(source: &Connection) -> Result<Vec<Member>, ClientError> {
    let request = MemberListRequest { linearizable: true };
    let call = async |channel| ClusterClient::new(channel).member_list(request).await;
    let mut members = source.call(call).await?.members;
    members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    Ok(members)
}

/// The ID and the name of each member. One that never started has only its ID for a name.
pub(crate) fn named(members: &[Member]) -> Vec<(u64, String)> {
    let name = |member: &Member| match member.name.as_str() {
        "" => MemberId(member.id).to_string(),
        name => name.to_owned(),
    };
    members.iter().map(|it| (it.id, name(it))).collect()
}
