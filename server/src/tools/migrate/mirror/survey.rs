//! Asks every endpoint of a source for its status, and tells one that has stopped from a slow one.
//!
//! An endpoint is silent only if nothing accepts a connection at any of its addresses. Connections
//! and addresses are kept from the first look: a member under a write block is not ready, so
//! Kubernetes may take its name and its Service away while it runs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ballast_api::MemberId;
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::cluster_client::ClusterClient;
use ballast_api::etcdserverpb::{Member, MemberListRequest, StatusResponse};
use futures::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::timeout;

use super::journal::IdAndName;
use super::{CURRENT_REVISION, Seal, read_header, write_block};
use crate::client::{ClientError, Connection, Credentials, Endpoints};
use crate::transport::net::url::Url;

/// The first look at an endpoint has this long to connect, log in and get the status. A read that
/// needs a quorum has as long.
const FIRST_PATIENCE: Duration = Duration::from_secs(10);
/// Each step of a later look has only this long, because writers wait for the cut-over meanwhile.
const PATIENCE: Duration = Duration::from_secs(1);
/// A proxy without a backend accepts a connection, and closes it within this time.
const PROXY_PATIENCE: Duration = Duration::from_millis(300);

/// The source has accepted writes since it was sealed, or could have.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BrokenSeal(String);

/// What each endpoint of a source did at the last look.
pub(crate) struct Survey<'a> {
    endpoints: &'a Endpoints,
    probes: Vec<Probe<'a>>,
}

/// One endpoint, and what the survey keeps about it between looks.
struct Probe<'a> {
    url: &'a Url,
    /// Every address to which the URL's host has resolved so far.
    addresses: BTreeSet<SocketAddr>,
    connection: Option<Rc<Connection>>,
    seen: Seen,
}

enum Seen {
    /// A member has given this status. It may belong to any cluster.
    Status(Box<StatusResponse>),
    /// Something accepts connections, and this is why it gave no status. It may be a member that
    /// hangs, so it does not count as stopped.
    Listening(String),
    /// Nothing accepts connections.
    Silent,
}

/// A member that has given its status.
pub(crate) struct Answer<'a> {
    pub(crate) url: &'a Url,
    pub(crate) connection: &'a Rc<Connection>,
    pub(crate) status: &'a StatusResponse,
    pub(crate) cluster_id: u64,
    /// The member's own ID.
    pub(crate) id: u64,
}

impl<'a> Survey<'a> {
    /// Takes the first look, at all endpoints at once.
    pub(crate) async fn take(endpoints: &'a Endpoints) -> Self {
        let mut probes: Vec<_> = endpoints.urls.iter().map(Probe::new).collect();
        let first_look = async |probe: &mut Probe<'_>| {
            // The addresses are noted even if the member answers, because its name may be gone by
            // the time that they are needed.
            probe.resolve(FIRST_PATIENCE).await;
            probe.look(endpoints, FIRST_PATIENCE).await;
        };
        join_all(probes.iter_mut().map(first_look)).await;

        let mut survey = Self { endpoints, probes };
        survey.lend_token_to_learners().await;
        survey
    }

    /// A learner refuses every login, but gives its status for the token of a voter.
    async fn lend_token_to_learners(&mut self) {
        let Some(token) = self.answers().find_map(|answer| answer.connection.token()) else {
            return;
        };
        let mut with_token = self.endpoints.clone();
        with_token.options.credentials = Some(Credentials::Token(token));

        let refusal = EtcdError::NotSupportedForLearner.text();
        for probe in &mut self.probes {
            if matches!(&probe.seen, Seen::Listening(why) if why.ends_with(refusal)) {
                probe.look(&with_token, FIRST_PATIENCE).await;
            }
        }
    }

    /// Looks at all endpoints again, over the connections that exist already.
    pub(crate) async fn repeat(&mut self) {
        let probes = self.probes.iter_mut();
        join_all(probes.map(|probe| probe.look(self.endpoints, PATIENCE))).await;
    }

    /// The members that gave their status at the last look, whichever cluster they belong to.
    pub(crate) fn answers(&self) -> impl Iterator<Item = Answer<'_>> {
        self.probes.iter().filter_map(|probe| {
            let Seen::Status(status) = &probe.seen else {
                return None;
            };
            let header = status.header.unwrap_or_default();
            Some(Answer {
                url: probe.url,
                connection: probe.connection.as_ref()?,
                status,
                cluster_id: header.cluster_id,
                id: header.member_id,
            })
        })
    }

    /// Returns a voter that has a quorum, and the leader if possible. `is_source` says which
    /// cluster IDs count.
    pub(crate) async fn quorum(&self, is_source: impl Fn(u64) -> bool) -> Option<Rc<Connection>> {
        let is_candidate = |answer: &Answer<'_>| {
            let knows_leader = answer.status.leader != 0;
            knows_leader && is_source(answer.cluster_id) && !answer.status.is_learner
        };
        let is_follower = |answer: &Answer<'_>| answer.status.leader != answer.id;
        let mut candidates: Vec<_> = self.answers().filter(is_candidate).collect();
        candidates.sort_by_key(is_follower);

        // A member may name a leader that it has lost. Only a linearizable read proves a quorum.
        for Answer { connection, .. } in candidates {
            let read = timeout(FIRST_PATIENCE, read_header(connection, CURRENT_REVISION)).await;
            let is_usable = match read {
                Ok(Ok(_header)) => true,
                // A refusal, as for a missing permission, is not a lost quorum. The caller's next
                // request will report it.
                Ok(Err(error)) => !error.is_transient(),
                Err(_elapsed) => false,
            };
            if is_usable {
                return Some(Rc::clone(connection));
            }
        }
        None
    }

    /// Says for each endpoint without a status why it gave none.
    pub(crate) fn failures(&self) -> Vec<String> {
        let failure = |probe: &Probe<'_>| match &probe.seen {
            Seen::Status(_) => None,
            Seen::Listening(why) => Some(why.clone()),
            Seen::Silent => Some(format!("{} does not answer", probe.url)),
        };
        self.probes.iter().filter_map(failure).collect()
    }

    /// Fails unless the stop of each of `members` can be seen, or a person has vouched for it.
    ///
    /// A member's stop can be seen if the member answers at an endpoint now. A person vouches for a
    /// member by putting its name or its hexadecimal ID into `stopped`.
    pub(crate) fn cover(&self, members: &[IdAndName], stopped: &[String]) -> Result<()> {
        // A word that fits no member is a mistake, and is not passed over.
        let names: Vec<_> = members.iter().map(|(_, name)| name.as_str()).collect();
        for name in stopped {
            ensure!(
                members.iter().any(|member| is_called(member, name)),
                "the source has no member {name:?}; its members are {}",
                names.join(", ")
            );
        }

        // A listener without a status could be any member, even one that is said to have stopped.
        for probe in &self.probes {
            if let Seen::Listening(why) = &probe.seen {
                bail!("an endpoint accepts connections, but gives no status: {why}");
            }
        }

        let mut unseen = Vec::new();
        for member @ (id, name) in members {
            let is_vouched_for = stopped.iter().any(|word| is_called(member, word));
            let answers = self.answers().any(|answer| answer.id == *id);
            if !is_vouched_for && !answers {
                unseen.push(name.as_str());
            }
        }
        ensure!(
            unseen.is_empty(),
            "no endpoint leads to the source's {}, so its stop cannot be seen. List each member's \
             own client URL, or name a member that is stopped for good as stopped",
            unseen.join(", ")
        );
        Ok(())
    }

    /// The endpoints at which the sealed source may still run. An endpoint at which another cluster
    /// answers is not among them: the new store may have taken it over.
    pub(crate) fn running(&self, seal: &Seal) -> Vec<&'a Url> {
        let may_run = |probe: &&Probe<'a>| match &probe.seen {
            Seen::Status(status) => status.header.unwrap_or_default().cluster_id == seal.cluster_id,
            Seen::Listening(_) => true,
            Seen::Silent => false,
        };
        let running = self.probes.iter().filter(may_run);
        running.map(|probe| probe.url).collect()
    }

    /// Fails if a member of the sealed source has accepted a write since the seal, or could accept
    /// one now. Members that gave no status at the last look are not judged.
    pub(crate) fn check(&self, seal: &Seal) -> Result<(), BrokenSeal> {
        let is_of_source = |answer: &Answer<'_>| answer.cluster_id == seal.cluster_id;
        for Answer { url, status, .. } in self.answers().filter(is_of_source) {
            let revision = status.header.unwrap_or_default().revision;
            if revision > seal.revision {
                return Err(BrokenSeal(format!(
                    "the alarm was disarmed during the cut-over: {url} is at revision {revision}, \
                     and the copy at {}",
                    seal.revision
                )));
            }

            // A member that lags may lack the alarm only because it has yet to apply it.
            let has_reached_seal = status.raft_applied_index >= seal.index;
            if has_reached_seal && !write_block::shows(status, seal) {
                return Err(BrokenSeal(format!(
                    "the alarm was disarmed during the cut-over, as {url} shows"
                )));
            }
        }
        Ok(())
    }
}

/// Whether `word` is the member's name or its hexadecimal ID.
fn is_called((id, name): &IdAndName, word: &str) -> bool {
    word == name || word == MemberId(*id).to_string()
}

impl<'a> Probe<'a> {
    fn new(url: &'a Url) -> Self {
        Self {
            url,
            addresses: BTreeSet::new(),
            connection: None,
            seen: Seen::Silent,
        }
    }

    /// Adds the host's present addresses to the known ones. A failed lookup changes nothing.
    async fn resolve(&mut self, patience: Duration) {
        if self.url.host().is_some()
            && let Ok(Ok(found)) = timeout(patience, lookup_host(&self.url.address)).await
        {
            self.addresses.extend(found);
        }
    }

    /// Asks the endpoint for its status, and records what it does.
    async fn look(&mut self, endpoints: &Endpoints, patience: Duration) {
        let why_no_status = match timeout(patience, self.ask(endpoints)).await {
            Ok(Ok(status)) => {
                self.seen = Seen::Status(Box::new(status));
                return;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => format!("{} has not answered for {patience:?}", self.url),
        };

        // A member that gives no status may only be slow, or have come back at another address. It
        // has stopped only if nothing listens at any address, old or new.
        self.resolve(PATIENCE).await;
        self.seen = if self.is_listening().await {
            Seen::Listening(why_no_status)
        } else {
            Seen::Silent
        };
    }

    /// Gets the status over the kept connection, which is opened if there is none yet.
    async fn ask(&mut self, endpoints: &Endpoints) -> Result<StatusResponse, ClientError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(Rc::new(endpoints.connect_to(self.url).await?)),
        };
        connection.status().await
    }

    async fn is_listening(&self) -> bool {
        // Only a Unix socket has no host.
        if self.url.host().is_none() {
            return accepts(UnixStream::connect(&self.url.address)).await;
        }
        let attempts = self.addresses.iter().map(TcpStream::connect).map(accepts);
        join_all(attempts).await.contains(&true)
    }
}

/// Whether something accepts the connection, and does not close it at once.
async fn accepts(connect: impl Future<Output = std::io::Result<impl AsyncRead + Unpin>>) -> bool {
    let Ok(Ok(mut stream)) = timeout(PATIENCE, connect).await else {
        return false;
    };

    // A server sends its greeting, or waits for the client's. A proxy whose backend has stopped
    // closes the connection, which makes this read fail.
    let first_byte = timeout(PROXY_PATIENCE, stream.read_u8()).await;
    let was_closed = matches!(first_byte, Ok(Err(_)));
    !was_closed
}

/// Lists the members of a store in the order of their names. The store needs a quorum.
pub(crate) async fn members(source: &Connection) -> Result<Vec<Member>, ClientError> {
    let request = MemberListRequest { linearizable: true };
    let call = async |channel| ClusterClient::new(channel).member_list(request).await;
    let mut members = source.call(call).await?.members;
    members.sort_by(|left, right| left.name.cmp(&right.name).then(left.id.cmp(&right.id)));
    Ok(members)
}

/// The ID and the name of each member. A member that has never started has no name yet, and gets
/// its hexadecimal ID for one.
pub(crate) fn named(members: &[Member]) -> Vec<IdAndName> {
    let id_and_name = |member: &Member| {
        let name = match member.name.as_str() {
            "" => MemberId(member.id).to_string(),
            name => name.to_owned(),
        };
        (member.id, name)
    };
    members.iter().map(id_and_name).collect()
}
