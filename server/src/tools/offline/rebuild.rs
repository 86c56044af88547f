//! Replaces a stopped member's data with the leader's.
//!
//!     1 lock and open the member's data   for its identity and its peers' URLs
//!     2 compare the members' hashes       a majority must agree with the leader, unless the
//!                                         leader has the data of a member known to be higher
//!     3 stream the leader's snapshot      checksums are verified; it comes from a client URL if
//!                                         the peer port asks for credentials
//!     4 install it                        takes effect when CURRENT names the new database
//!
//! Promises: the member keeps its ID, its log and its vote. Without them it could vote twice in a
//! term, or elect a leader that lacks entries it has acknowledged. Only the applied state is
//! replaced, by one that is at least as recent, so the log continues from it. A crash leaves the
//! old database or the new one, and the command can be run again.
//!
//! Not here: sending a snapshot to a running member that lags (`raft/snapshot`).
//!
//! etcd has no such command: there a member is removed, its directory deleted, and a new member
//! added.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatches;
use ballast_api::ballastpeerpb as peerpb;
use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::etcdserverpb::Member;
use ballast_storage::mvcc::{IncomingSnapshot, InstallOptions, Store};
use ballast_storage::runner::Threads;
use ballast_storage::schema::Table;
use ballast_storage::{LogPosition, StorageError};
use ballast_text::mismatch::{advice, describe};
use prost::Message as _;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Status, Streaming};

use crate::client::{ClientError, Connection, Endpoints};
use crate::config::Config;
use crate::config::data_dir::{DataDir, DataDirError};
use crate::config::nesting;
use crate::consensus::bootstrap::forcing;
use crate::consensus::peer::identity::MemberIdentity;
use crate::consensus::peer::{Peers, Purpose};
use crate::consensus::raft::{landmarks, origin, snapshot};
use crate::jobs::corruption_check;
use crate::node;
use crate::request::mismatches;
use crate::transport::dial::Dial;
use crate::transport::tls::{Tls, TlsError};
use crate::verdict::{Verdict, origins};

/// Attempts to get a snapshot that is not behind this member's applied index.
const ATTEMPTS_MAX: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST: peerpb::FetchSnapshotRequest = peerpb::FetchSnapshotRequest {
    format: snapshot::FORMAT,
};

type Parts = Streaming<peerpb::SnapshotPart>;

/// Says where and how to reach a member as a client, given the client URLs that it advertises.
pub(crate) trait AsClient: AsyncFn(&[String]) -> Result<Endpoints, ClientError> {}

impl<F: AsyncFn(&[String]) -> Result<Endpoints, ClientError>> AsClient for F {}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RebuildError {
    #[error("failed to start the runtime: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// `transparent` would hide this cause from the advice for a full disk.
    #[error("{0}")]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Start(#[from] node::StartError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("found no member ID and cluster ID in {path}; check --data-dir")]
    NoIdentity { path: PathBuf },
    #[error("found no leader among the other members: {0}")]
    NoLeader(String),
    #[error(
        "the leader {leader} gives its data only for a member's peer certificate, or for the \
         credentials of a snapshot: pass --user, or --cacert, --cert and --key, and --endpoints \
         if its client URLs cannot be reached from here: {why}"
    )]
    Credentials { leader: MemberId, why: String },
    #[error(
        "the store has no other member to copy from; if `ballast check` finds damage in this \
         directory, restore a backup"
    )]
    OnlyMember,
    #[error(
        "most members do not agree with the leader {leader}, or are unreachable: start them, \
         or move leadership to a healthy member; a rebuild needs at least three members"
    )]
    LeaderWrong { leader: MemberId },
    #[error("this member may hold the only copy of some writes, so it is not rebuilt: {0}")]
    OnlyCopy(String),
    #[error("failed to receive the leader's snapshot: {0}")]
    Snapshot(String),
    #[error("the leader's applied index is behind this member's: retry once it has caught up")]
    LeaderBehind,
}

/// Returns the log position of the new data.
pub(crate) fn rebuild(
    config: &Config,
    as_client: &impl AsClient,
) -> Result<LogPosition, RebuildError> {
    let runtime = tokio::runtime::Runtime::new().map_err(RebuildError::Runtime)?;
    runtime.block_on(open_and_replace(config, as_client))
}

async fn open_and_replace(
    config: &Config,
    as_client: &impl AsClient,
) -> Result<LogPosition, RebuildError> {
    nesting::check_before_reading(&config.data_dir)?;
    if !config.data_dir.join("member").exists() {
        return Err(RebuildError::NoIdentity {
            path: config.data_dir.clone(),
        });
    }
    let data_dir = DataDir::open(&config.data_dir, config.wal_dir.as_deref())?;
    let tls = Tls::load(config.peer_tls.clone(), &config.data_dir, &[])?;
    let store = node::open_store(config, &data_dir.db, Arc::new(Threads)).await?;
    forcing::record_if_left_over(&config.data_dir, &data_dir)?;
    let replaced = replace(config, &data_dir, &store, &tls, as_client).await;
    let closing = Arc::clone(&store);
    // A failure to close the old database does not affect the result.
    let _ = tokio::task::spawn_blocking(move || closing.close()).await;
    replaced
}

async fn replace(
    config: &Config,
    data_dir: &DataDir,
    store: &Arc<Store>,
    tls: &Arc<Tls>,
    as_client: &impl AsClient,
) -> Result<LogPosition, RebuildError> {
    let identity = MemberIdentity::stored_in(store)?.ok_or_else(|| RebuildError::NoIdentity {
        path: config.data_dir.clone(),
    })?;
    let mut others = Vec::new();
    let dial =
        Dial::new(Some(Arc::clone(tls)), config.election).bound_to(config.peer_local_address);
    let peers = Peers::new(identity, dial);
    for (_, stored) in store.table(Table::Member)? {
        let Ok(member) = Member::decode(stored) else {
            continue;
        };
        let id = MemberId(member.id);
        if id != identity.member_id {
            peers.set(id, &member.peer_ur_ls);
            others.push(member);
        }
    }
    let other_ids: Vec<_> = others.iter().map(|member| MemberId(member.id)).collect();
    let stored = mismatches::load(&data_dir.mismatches())?;
    let verdict = Verdict::new(identity.member_id, stored.mismatches);
    let (own_applied, own_origin) = (store.applied(), origin::open(store)?);

    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let (leader, mut parts) = request_snapshot(&peers, &others, as_client).await?;
        if let Some(found) = verdict.forbidding_rebuild(leader) {
            let why = format!("{}; {}", describe(found), advice(found));
            return Err(RebuildError::OnlyCopy(why));
        }
        if !verdict.higher_peers().contains(&leader) {
            let timeout = config.corruption.timeout;
            check_leader(&peers, leader, &other_ids, &verdict, timeout).await?;
        }

        let head = read_head(&mut parts).await?;
        check_origins(own_origin, head.origin)?;
        let applied = head.applied.unwrap_or_default();
        let applied = LogPosition {
            term: applied.term,
            index: applied.index,
        };
        if applied.index < own_applied.index {
            continue;
        }
        let file = data_dir.received_snapshot();
        let received = snapshot::receive(store, &file, parts).await;
        let mut received =
            received.map_err(|status| RebuildError::Snapshot(status.message().to_owned()))?;
        let options = InstallOptions {
            applied,
            membership: head.membership,
        };
        if verdict.blames(identity.member_id) {
            received.allow_lower_revision();
        }

        // The landmarks are those of the old history, and must never stand beside the new one.
        let path = data_dir.landmarks();
        let save_landmarks = |landmarks| {
            landmarks::save(&path, landmarks)
                .map_err(|error| StorageError::io("write", &path, error))
        };
        save_landmarks(&[])?;
        origin::expect_snapshot(store, applied.index, head.origin)?;
        install(store, received, options).await?;
        save_landmarks(&head.landmarks)?;
        forget_verdicts(data_dir)?;
        return Ok(applied);
    }
    Err(RebuildError::LeaderBehind)
}

fn check_origins(
    own: Option<peerpb::Origin>,
    leaders: Option<peerpb::Origin>,
) -> Result<(), RebuildError> {
    match own.zip(leaders) {
        Some((own, leaders)) if own != leaders => Err(RebuildError::OnlyCopy(format!(
            "it began with {}, and the leader with {}; start it, and follow the advice in its log",
            origins::describe(&own),
            origins::describe(&leaders)
        ))),
        _ => Ok(()),
    }
}

/// The stored verdicts are about the data that is gone.
fn forget_verdicts(data_dir: &DataDir) -> Result<(), StorageError> {
    let path = data_dir.mismatches();
    mismatches::save(&path, &Mismatches::default())
        .map_err(|error| StorageError::io("remove", &path, error))
}

/// Requests a snapshot from each member in turn; only the leader accepts. Returns its ID too.
async fn request_snapshot(
    peers: &Peers,
    others: &[Member],
    as_client: &impl AsClient,
) -> Result<(MemberId, Parts), RebuildError> {
    if others.is_empty() {
        return Err(RebuildError::OnlyMember);
    }

    let mut refusals = Vec::new();
    for member in others {
        let id = MemberId(member.id);
        let Some(mut client) = peers.client(id, Purpose::Snapshot) else {
            continue;
        };
        match client.fetch_snapshot(REQUEST).await {
            Ok(parts) => return Ok((id, parts.into_inner())),
            Err(status) if status.code() == Code::PermissionDenied => {
                let parts = request_as_client(peers, member, as_client).await;
                let parts = parts.map_err(|why| RebuildError::Credentials { leader: id, why })?;
                return Ok((id, parts));
            }
            Err(status) => refusals.push(format!("{id}: {}", status.message())),
        }
    }
    Err(RebuildError::NoLeader(refusals.join("; ")))
}

/// Requests the snapshot at the leader's client URLs. A plain peer URL could not take a client
/// certificate, and would expose a token.
async fn request_as_client(
    peers: &Peers,
    leader: &Member,
    as_client: &impl AsClient,
) -> Result<Parts, String> {
    let endpoints = as_client(&leader.client_ur_ls).await;
    let endpoints = endpoints.map_err(|error| error.to_string())?;

    let mut failures = Vec::new();
    for url in &endpoints.urls {
        let request = async {
            let connection = endpoints.connect_to(url).await?;
            request_if_leader(peers, MemberId(leader.id), &connection).await
        };
        match request.await {
            Ok(Some(parts)) => return Ok(parts),
            Ok(None) => failures.push(format!("{url} belongs to another member")),
            Err(error) => failures.push(error.to_string()),
        }
    }
    Err(failures.join("; "))
}

/// None if another member answers, which would take the request for a sign of a wrong peer URL.
async fn request_if_leader(
    peers: &Peers,
    leader: MemberId,
    connection: &Connection,
) -> Result<Option<Parts>, ClientError> {
    let header = connection.status().await?.header.unwrap_or_default();
    if header.member_id != leader.0 {
        return Ok(None);
    }

    let fetch = async |channel| {
        let channel = InterceptedService::new(channel, peers.header_for(leader));
        let mut client = PeerClient::new(channel).max_decoding_message_size(usize::MAX);
        client.fetch_snapshot(REQUEST).await
    };
    connection.call(fetch).await.map(Some)
}

/// Checks that other members vouch for the leader's hash at the leader's revision.
async fn check_leader(
    peers: &Peers,
    leader: MemberId,
    others: &[MemberId],
    verdict: &Verdict,
    timeout: Duration,
) -> Result<(), RebuildError> {
    // Ask the leader first, to learn the revision.
    let revision = corruption_check::ask(peers, &[leader], 0, timeout).await;
    let revision = match revision.first().map(|answer| &answer.hash) {
        Some(Ok(hash)) => hash.header.map_or(0, |header| header.revision),
        Some(Err(why)) => return Err(RebuildError::NoLeader(why.clone())),
        None => return Err(RebuildError::NoLeader(String::new())),
    };

    let answers = corruption_check::ask(peers, others, revision, timeout).await;
    if verdict.trusts_hash_of(leader, &answers) {
        return Ok(());
    }
    Err(RebuildError::LeaderWrong { leader })
}

async fn read_head(parts: &mut Parts) -> Result<peerpb::SnapshotHead, RebuildError> {
    let failure = |status: Status| RebuildError::Snapshot(status.message().to_owned());
    let first = parts.message().await.map_err(failure)?;
    let head = first.and_then(|part| part.head);
    let head =
        head.ok_or_else(|| RebuildError::Snapshot("the stream has no snapshot header".to_owned()))?;
    snapshot::check_format(head.format).map_err(failure)?;
    Ok(head)
}

async fn install(
    store: &Arc<Store>,
    received: IncomingSnapshot,
    options: InstallOptions,
) -> Result<(), RebuildError> {
    let store = Arc::clone(store);
    let installed = tokio::task::spawn_blocking(move || store.install(received, &options)).await;
    match installed {
        Ok(installed) => Ok(installed?),
        // The task is never cancelled, so it has panicked.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
