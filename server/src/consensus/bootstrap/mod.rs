//! Determines the cluster id and member id at startup: from the data, the flags or the cluster.
//!
//!     data with an identity                       the stored ids; the flags are ignored
//!     none, --initial-cluster-state=new           each founder derives the ids from the flags,
//!                                                 but joins a founder that has data
//!     none, --initial-cluster-state=existing      looked up in the cluster by peer URL
//!
//! Promises: a member that lost its data does not rejoin under its old id. A joining member does
//! not need an exact list of the others.
//!
//! etcd: server/etcdserver/bootstrap.go, server/etcdserver/cluster_util.go.

mod dns;
pub(crate) mod forcing;
mod registry;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_api::ballastpeerpb::MembersRequest;
use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::etcdserverpb::Member;
use ballast_api::{ClusterId, MemberId};
use ballast_storage::mvcc::Store;
use ballast_storage::schema::{Table, meta};
use ballast_storage::{LogPosition, StorageError};
use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::config::initial_cluster::{self, Members};
use crate::consensus::peer::explain;
use crate::consensus::peer::founders::awaits;
use crate::consensus::peer::identity::MemberIdentity;
use crate::runtime::clock;
use crate::runtime::logging::Repeats;
use crate::runtime::tasks::blocking;
use crate::state::cluster::{self, has_run};
use crate::transport::dial::{Dial, channel};
use crate::transport::net::url::Url;

/// A joining member retries, because names may resolve late and members may start together.
const JOIN_ATTEMPTS_MAX: u32 = 60;
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time to ask a peer for its member list: this many election timeouts, or seconds if more.
const REQUEST_TIMEOUT_FACTOR: u32 = 3;

/// Why the member's identity cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0}")]
    InitialCluster(String),
    #[error("discovery failed: {0}")]
    Discovery(String),
    #[error("resolving the names of --initial-cluster: {0}")]
    Resolving(#[source] io::Error),
    #[error("{path} holds entries but no cluster and member id")]
    NoIdentity { path: PathBuf },
    #[error(
        "member {id} has already been bootstrapped, but its data directory is empty. If the data still exists, correct --data-dir or \
         mount its volume. If it is lost, run `etcdctl member remove {id}` and `etcdctl member add`, and start with the flags that \
         this prints. If no majority is left for that, use `ballast restore --from` with another member's directory"
    )]
    AlreadyBootstrapped { id: MemberId },
    #[error(
        "--initial-cluster-state=existing: no member of the cluster has the peer URL {urls}; add it with `member add` first"
    )]
    NotAdded { urls: String },
    #[error(
        "--initial-cluster-state=existing: cannot fetch cluster info from peer urls: none of {urls} answers: {causes}"
    )]
    PeersUnreachable { urls: String, causes: String },
    #[error(
        "--initial-cluster-state=existing needs data, or another member in --initial-cluster to ask"
    )]
    NoPeers,
}

/// This member's ids, and how it enters the cluster.
#[derive(Clone, Debug)]
pub struct Identity {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// If its log is empty, this member initializes the cluster from its member list.
    pub founds: bool,
    /// Members that are known before the first entry is applied.
    pub known: Vec<Member>,
}

/// Loads the identity from the store. For a new member, determines it and saves it.
pub(crate) async fn identity(
    config: &Config,
    dial: &Dial,
    store: &Store,
    path: &Path,
) -> Result<Identity, BootstrapError> {
    if let Some(identity) = load_identity(store)? {
        if config.force_new_cluster {
            remove_other_members(store, identity.member_id).await?;
        }
        return Ok(identity);
    }
    if store.applied() != LogPosition::default() {
        return Err(BootstrapError::NoIdentity {
            path: path.to_owned(),
        });
    }
    let listed = initial_members(config).await?;
    let timeout = REQUEST_TIMEOUT_FACTOR * config.election.max(Duration::from_secs(1));
    let dial = Dial {
        network: dial.network.clone(),
        ..Dial::new(dial.tls.clone(), timeout)
    };
    let identity = if config.initial_cluster.is_new {
        new_cluster(config, &listed, &dial).await?
    } else {
        join(config, &listed, &dial).await?
    };
    save_identity(store, &identity);
    flushed(store).await?;
    tracing::info!(
        cluster_id = %identity.cluster_id,
        local_member_id = %identity.member_id,
        "starting local member"
    );
    Ok(identity)
}

/// The members that `--initial-cluster` lists, or that discovery finds.
async fn initial_members(config: &Config) -> Result<Members, BootstrapError> {
    let given = config.initial_cluster.clone();
    let discovered = match &config.discovery {
        Some(Discovery::Dns(records)) => dns::members(config, records).await,
        Some(Discovery::Service(service)) if given.is_new => {
            registry::members(&given, service).await
        }
        _ => {
            let listed = blocking(move || given.members()).await;
            let listed = listed.map_err(BootstrapError::Resolving)?;
            return listed.map_err(BootstrapError::InitialCluster);
        }
    };
    discovered.map_err(BootstrapError::Discovery)
}

/// Saves a new member's ids and, for a founder, the initial member list. The caller flushes.
pub(crate) fn save_identity(store: &Store, identity: &Identity) {
    let mut txn = store.begin(LogPosition::default());
    let bytes = |id: u64| Bytes::copy_from_slice(&id.to_be_bytes());
    txn.table_put(Table::Meta, meta::CLUSTER_ID, bytes(identity.cluster_id.0));
    txn.table_put(Table::Meta, meta::MEMBER_ID, bytes(identity.member_id.0));
    if identity.founds {
        for member in &identity.known {
            txn.table_put(
                Table::Member,
                &member.id.to_be_bytes(),
                member.encode_to_vec().into(),
            );
        }
    }
    txn.commit();
}

/// Waits until the database has all that was committed to the store.
async fn flushed(store: &Store) -> Result<(), StorageError> {
    let (sender, flushed) = oneshot::channel();
    store.on_flushed(Box::new(|result| drop(sender.send(result))));
    let result = flushed
        .await
        .expect("the committer calls back even if it stops");
    result.map(drop)
}

fn load_identity(store: &Store) -> Result<Option<Identity>, BootstrapError> {
    let Some(MemberIdentity {
        cluster_id,
        member_id,
    }) = MemberIdentity::stored_in(store)?
    else {
        return Ok(None);
    };
    let own = member_id.0.to_be_bytes();
    let is_listed = store
        .table(Table::Member)?
        .iter()
        .any(|(id, _)| id[..] == own);
    Ok(Some(Identity {
        cluster_id,
        member_id,
        // A joining member's list is empty until it receives entries from the leader.
        founds: is_listed,
        known: Vec::new(),
    }))
}

/// Derives the identity from the flags. Every founder derives the same member list, which is the
/// state before the first entry.
async fn new_cluster(
    config: &Config,
    listed: &Members,
    dial: &Dial,
) -> Result<Identity, BootstrapError> {
    let founders = cluster::founders(listed, &config.initial_cluster_token);
    let own = founders
        .iter()
        .find(|member| member.name == config.name)
        .map_or(0, |member| member.id);
    let cluster_id = cluster::cluster_id(&founders, &[]);
    let asked = fetch_views(others(config, listed), dial).await.views;

    // A restored cluster has another id, but the same founders.
    let is_same_cluster = |known: &&ClusterView| {
        let is_listed = |founder: &Member| known.members.iter().any(|row| row.id == founder.id);
        known.cluster_id == cluster_id
            || (known.members.len() == founders.len() && founders.iter().all(is_listed))
    };
    let started = asked
        .iter()
        .filter(is_same_cluster)
        .flat_map(|known| &known.members)
        .any(|member| member.id == own && has_run(member));
    if started {
        return Err(BootstrapError::AlreadyBootstrapped { id: MemberId(own) });
    }

    let has_data =
        |known: &&ClusterView| known.started_with_data && awaits(&known.members, MemberId(own));
    if let Some(known) = asked.iter().find(has_data) {
        return Ok(Identity {
            cluster_id: known.cluster_id,
            member_id: MemberId(own),
            founds: false,
            known: known.members.clone(),
        });
    }

    Ok(Identity {
        cluster_id,
        member_id: MemberId(own),
        founds: true,
        // Name and client URLs are published once the member runs, as etcd does.
        known: founders
            .into_iter()
            .map(|member| Member {
                name: String::new(),
                ..member
            })
            .collect(),
    })
}

async fn join(config: &Config, listed: &Members, dial: &Dial) -> Result<Identity, BootstrapError> {
    let own = &listed[&config.name];
    let others = others(config, listed);
    if others.is_empty() {
        return Err(BootstrapError::NoPeers);
    }
    let asked = texts(&others).join(",");
    let founders = cluster::founders(listed, &config.initial_cluster_token);

    let (mut answered, mut causes) = (false, String::new());
    let warnings = Repeats::<1>::new();
    for attempt in 0..JOIN_ATTEMPTS_MAX {
        if attempt > 0 {
            tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
        }
        let Answers { views, failures } = fetch_views(others.clone(), dial).await;
        // A member that is itself still joining returns an empty list.
        answered = views.iter().any(|known| !known.members.is_empty());
        let own = own_urls_in(&views, own.clone()).await;
        let own = own.map_err(BootstrapError::Resolving)?;
        let is_me = |member: &&Member| member.peer_ur_ls.iter().any(|url| own.contains(url));
        // Some members may lag, so one report that this member has run is enough.
        let mut listed = views.iter().flat_map(|known| &known.members);
        if let Some(me) = listed.find(|member| is_me(member) && has_run(member)) {
            return Err(BootstrapError::AlreadyBootstrapped {
                id: MemberId(me.id),
            });
        }

        // A member that was restored alone lists this one as a founder of its own cluster. The
        // cluster to which this one was added by `member add` is the one that is meant.
        // Under another token a founder's ID looks like an added one, and only a leader tells.
        let places = views
            .iter()
            .filter_map(|known| Some((known, known.members.iter().find(is_me)?.id)));
        let is_founder = |id| founders.iter().any(|founder| founder.id == id);
        let doubt = |(known, id): &(&ClusterView, u64)| {
            (is_founder(*id), is_founder(*id) || !known.has_leader)
        };
        if let Some((known, id)) = places.min_by_key(doubt) {
            return Ok(Identity {
                cluster_id: known.cluster_id,
                member_id: MemberId(id),
                founds: false,
                known: known.members.clone(),
            });
        }
        if answered {
            break;
        }

        causes = failures.join("; ");
        if warnings.pass("", &causes, clock::now()).is_some() {
            let advice = explain::Link::OUTBOUND.remedy(&causes);
            tracing::warn!(urls = %asked, error = causes, advice, "failed to reach any member of the cluster to join");
        }
    }
    if answered {
        return Err(BootstrapError::NotAdded {
            urls: texts(own).join(","),
        });
    }
    Err(BootstrapError::PeersUnreachable {
        urls: asked,
        causes,
    })
}

/// This member's peer URLs as the cluster spells them.
async fn own_urls_in(views: &[ClusterView], own: Vec<Url>) -> io::Result<Vec<String>> {
    let members = views.iter().flat_map(|known| &known.members);
    let urls = members
        .flat_map(|member| member.peer_ur_ls.clone())
        .collect();
    blocking(move || initial_cluster::spelling_in(urls, &own)).await
}

/// One member's view of its cluster.
struct ClusterView {
    cluster_id: ClusterId,
    members: Vec<Member>,
    removed: Vec<u64>,
    started_with_data: bool,
    has_leader: bool,
}

/// The result of asking several members for their views.
#[derive(Default)]
struct Answers {
    views: Vec<ClusterView>,
    /// Why the others gave none.
    failures: Vec<String>,
}

/// Drops each member that any reply lists as removed, because the other replies may be stale.
fn drop_removed(views: &mut [ClusterView]) {
    let removed: HashSet<(ClusterId, u64)> = views
        .iter()
        .flat_map(|known| known.removed.iter().map(|id| (known.cluster_id, *id)))
        .collect();
    for known in views {
        let cluster_id = known.cluster_id;
        known
            .members
            .retain(|member| !removed.contains(&(cluster_id, member.id)));
    }
}

/// The peer URLs of all but this member.
fn others(config: &Config, listed: &Members) -> Vec<Url> {
    let others = listed.iter().filter(|(name, _)| **name != config.name);
    others.flat_map(|(_, urls)| urls.clone()).collect()
}

/// Queries all URLs concurrently, and returns the replies that arrive in time. Those of members
/// with data come first, because an empty founder may have yet to learn of a restored one. Among
/// those, a cluster that has a leader comes before a member that was restored from other data.
async fn fetch_views(urls: Vec<Url>, dial: &Dial) -> Answers {
    let asked = urls.into_iter().map(|url| async move {
        match tokio::time::timeout(dial.patience, fetch_view(&url, dial)).await {
            Ok(answer) => answer.map_err(|status| explain::cause(&status)),
            Err(_) => Err(channel::describe_timeout(&url, dial)),
        }
    });

    let mut answers = Answers::default();
    for answer in futures::future::join_all(asked).await {
        match answer {
            Ok(known) => answers.views.push(known),
            Err(failure) => answers.failures.push(failure),
        }
    }

    drop_removed(&mut answers.views);
    (answers.views).sort_by_key(|known| (!known.started_with_data, !known.has_leader));
    answers
}

async fn fetch_view(url: &Url, dial: &Dial) -> Result<ClusterView, tonic::Status> {
    let channel = channel::open(std::slice::from_ref(url), dial);
    let reply = PeerClient::new(channel).members(MembersRequest {}).await?;
    let reply = reply.into_inner();
    Ok(ClusterView {
        cluster_id: ClusterId(reply.cluster_id),
        members: reply.members,
        removed: reply.removed,
        has_leader: reply.data.as_ref().is_some_and(|data| data.leader != 0),
        started_with_data: reply.data.is_some_and(|data| data.started_with_data),
    })
}

/// Removes all other members from the member list. Their ids are never reused.
async fn remove_other_members(store: &Store, member_id: MemberId) -> Result<(), StorageError> {
    let at = store.applied();
    let members = store.table(Table::Member)?;
    let mut txn = store.begin(at);
    for (id, _) in members {
        if id != member_id.0.to_be_bytes().as_slice() {
            txn.table_delete(Table::Member, &id);
            txn.table_put(Table::MemberRemoved, &id, Bytes::new());
        }
    }
    txn.commit();
    // Every entry in the database was synced in the log first.
    store.set_log_synced(at.index);
    flushed(store).await
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_removal_overrides_a_stale_member_list() {
        let member = |id| Member {
            id,
            ..Member::default()
        };
        let known = |cluster_id, members: &[u64], removed: &[u64]| ClusterView {
            cluster_id: ClusterId(cluster_id),
            members: members.iter().copied().map(member).collect(),
            removed: removed.to_vec(),
            started_with_data: false,
            has_leader: false,
        };
        let mut views = [
            known(1, &[7, 8], &[]),
            known(1, &[7, 9], &[8]),
            known(2, &[8], &[]),
        ];
        drop_removed(&mut views);
        let left = views.map(|known| known.members.iter().map(|m| m.id).collect::<Vec<_>>());
        assert_eq!(left, [vec![7], vec![7, 9], vec![8]]);
    }
}
