//! Runs a member on a simulated host, with the real log, store, openraft and services.
//!
//! The parts are assembled as in the server's `node`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ballast_api::etcdserverpb::{InternalRaftRequest, Member};
use ballast_api::{ClusterId, MemberId};
use ballast_server::config::auth::AuthOptions;
use ballast_server::config::memory_plan::MemoryPlan;
use ballast_server::config::options::WatchConfig;
use ballast_server::consensus::bootstrap::{self, Identity};
use ballast_server::consensus::peer::identity::MemberIdentity;
use ballast_server::consensus::peer::{Peers, probe};
use ballast_server::consensus::raft::members::Change;
use ballast_server::consensus::raft::{End, PeerNode, RaftNode, RaftOptions};
use ballast_server::consensus::replica::Replica;
use ballast_server::jobs::lease_expiry::{follow_leadership, revoke_expired};
use ballast_server::jobs::membership::follow_members;
use ballast_server::request::{AuthSettings, Context, Limits, MemberRules};
use ballast_server::state::apply::{Applied, Applier, Apply, GroupMember};
use ballast_server::state::lease::Lessor;
use ballast_server::state::watch::Hub;
use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{Store, StoreOptions};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::disk::{Disk, Speed};
use crate::findings::Findings;
use crate::links::Links;
use crate::net::{self, Names};

pub(crate) const CLUSTER_ID: ClusterId = ClusterId(0xc1);
pub(crate) const ELECTION: Duration = Duration::from_secs(1);
const HEARTBEAT: Duration = Duration::from_millis(100);
/// Small, so that the log is purged and a member that was away needs a snapshot.
const SNAPSHOT_COUNT: u64 = 60;
const CATCHUP_ENTRIES: u64 = 20;
const WAL_SEGMENT_BYTES: u64 = 64 << 10;

/// An administrative request to a running member.
#[derive(Debug)]
pub(crate) enum AdminRequest {
    Change(Change),
    Transfer(MemberId),
}

/// What all members of a run share.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) seed: u64,
    /// The multiple of the default heartbeat interval and election timeout.
    pub(crate) timeout_factor: u32,
    pub(crate) lease_reads: bool,
    pub(crate) names: Names,
    /// None where no link will be narrowed, which makes a run faster.
    pub(crate) links: Option<Links>,
}

impl Site {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            timeout_factor: 1,
            lease_reads: false,
            names: Names::default(),
            links: None,
        }
    }

    pub(crate) fn with_links(seed: u64) -> Self {
        Self {
            links: Some(Links::default()),
            ..Self::new(seed)
        }
    }

    pub(crate) fn election(&self) -> Duration {
        ELECTION * self.timeout_factor
    }
}

/// A member's host: the state that survives a crash of its process.
#[derive(Debug)]
pub(crate) struct Machine {
    /// The index among the run's machines.
    pub(crate) number: usize,
    pub(crate) name: String,
    pub(crate) id: MemberId,
    pub(crate) dir: PathBuf,
    identity: Identity,
    site: Arc<Site>,
    boots: AtomicU64,
    pub(crate) disk_speed: Arc<Mutex<Speed>>,
    /// The current process, if one is running.
    pub(crate) running: Mutex<Option<Arc<Context>>>,
    pub(crate) ended: Mutex<Option<End>>,
    requests: Mutex<Option<mpsc::UnboundedSender<AdminRequest>>>,
    findings: Arc<Findings>,
}

pub(crate) fn id_of(number: usize) -> MemberId {
    MemberId(0x10 + number as u64)
}

pub(crate) fn name_of(number: usize) -> String {
    format!("m{number}")
}

/// A member's entry in the member list.
pub(crate) fn member_entry(number: usize) -> Member {
    let name = name_of(number);
    Member {
        id: id_of(number).0,
        peer_ur_ls: vec![net::url(&name)],
        name,
        ..Member::default()
    }
}

impl Machine {
    pub(crate) fn new(
        number: usize,
        known: Vec<Member>,
        founds: bool,
        dir: PathBuf,
        site: &Arc<Site>,
        findings: &Arc<Findings>,
    ) -> Arc<Self> {
        let id = id_of(number);
        let identity = Identity {
            cluster_id: CLUSTER_ID,
            member_id: id,
            founds,
            known,
        };
        // This store uses real threads, because the simulated disk does not run yet.
        let store = Store::open(options(&dir)).unwrap();
        bootstrap::save_identity(&store, &identity).unwrap();
        store.close().unwrap();
        Arc::new(Self {
            number,
            name: name_of(number),
            id,
            dir,
            identity,
            site: Arc::clone(site),
            boots: AtomicU64::default(),
            disk_speed: Arc::default(),
            running: Mutex::default(),
            ended: Mutex::default(),
            requests: Mutex::default(),
            findings: Arc::clone(findings),
        })
    }

    /// Has no effect on a member that is down.
    pub(crate) fn request(&self, request: AdminRequest) {
        if let Some(requests) = &*self.requests.lock() {
            // The process may be about to exit.
            let _ = requests.send(request);
        }
    }

    /// Drops all references to the process, before it is crashed.
    pub(crate) fn detach(&self) {
        self.running.lock().take();
        self.requests.lock().take();
        self.ended.lock().take();
    }

    /// Runs one process until the simulation crashes it.
    pub(crate) async fn run(self: Arc<Self>) -> turmoil::Result {
        let boot = self.boots.fetch_add(1, Ordering::Relaxed);
        let disk = Disk::new(
            self.site.seed ^ (self.id.0 << 32) ^ boot,
            Arc::clone(&self.disk_speed),
        );
        tokio::spawn(Arc::clone(&disk).run());
        let store = Store::open_on(options(&self.dir), &*disk)?;
        let lessor = Lessor::new(None);
        let replica = Replica::load(&self.identity, Arc::clone(&store), lessor)?;
        let _process = Process {
            store,
            hub: Arc::clone(&replica.hub),
        };
        let raft = self.start_raft(&replica, disk).await?;
        let context = context(&raft, replica, self.site.election());
        let probed = Arc::clone(&raft);
        tokio::spawn(async move {
            probe::run(Arc::clone(probed.peers())).await;
            probed.removed();
        });
        tokio::spawn(follow_members(
            Arc::clone(&context.cluster),
            Arc::clone(&raft),
            CancellationToken::new(),
        ));
        run_leases(&context, self.site.election());
        let (requests, mut received) = mpsc::unbounded_channel();
        *self.requests.lock() = Some(requests);
        *self.running.lock() = Some(Arc::clone(&context));
        let serving = net::serve(Arc::clone(&context), self.site.election());
        tokio::pin!(serving);
        loop {
            tokio::select! {
                biased;
                end = raft.failed() => {
                    *self.ended.lock() = Some(end);
                    // `World` sees `ended` and crashes the host.
                    std::future::pending::<()>().await;
                }
                refusals = raft.refusals().added() => {
                    self.findings.violated(format!("{} refused a peer: {refusals:?}", self.name));
                }
                Some(request) = received.recv() => {
                    let (machine, context) = (Arc::clone(&self), Arc::clone(&context));
                    tokio::spawn(async move { machine.execute(&context, request).await });
                }
                served = serving.as_mut() => served?,
            }
        }
    }

    async fn start_raft(
        &self,
        replica: &Replica,
        disk: Arc<Disk>,
    ) -> turmoil::Result<Arc<RaftNode>> {
        let whose = MemberIdentity {
            cluster_id: CLUSTER_ID,
            member_id: self.id,
        };
        let dial = net::dial(Arc::clone(&self.site), &self.name);
        let peers = Arc::new(Peers::new(whose, dial));
        let members = replica.cluster.members();
        for member in self.identity.known.iter().chain(&members) {
            peers.set(MemberId(member.id), &member.peer_ur_ls);
        }
        let founder =
            |member: &Member| (MemberId(member.id), PeerNode::at(member.peer_ur_ls.clone()));
        let options = RaftOptions {
            founders: self
                .identity
                .founds
                .then(|| members.iter().map(founder).collect()),
            peers,
            wal_segment_bytes: WAL_SEGMENT_BYTES,
            max_wals: Some(2),
            runner: disk,
            heartbeat: HEARTBEAT * self.site.timeout_factor,
            election: self.site.election(),
            lease_reads: self.site.lease_reads,
            snapshot_count: SNAPSHOT_COUNT,
            catchup_entries: CATCHUP_ENTRIES,
            ..RaftOptions::new(self.id, CLUSTER_ID, self.dir.join("wal"))
        };
        let applier = RecordingApplier {
            inner: replica.applier(),
            member: self.name.clone(),
            findings: Arc::clone(&self.findings),
        };
        Ok(RaftNode::start(options, Arc::clone(&replica.store), Arc::new(applier)).await?)
    }

    async fn execute(&self, context: &Context, request: AdminRequest) {
        let raft = &context.raft;
        let outcome = match &request {
            AdminRequest::Transfer(target) => {
                format!("{}", raft.transfer_leadership(*target).await)
            }
            AdminRequest::Change(change) => {
                let lock = raft.lock_changes().await;
                // After the barrier the member list shows whether an earlier attempt succeeded.
                if raft.read_barrier().await.is_err() {
                    return;
                }
                let Ok(mut group) = raft.group(&lock).await else {
                    return;
                };
                if !is_still_needed(context, change) {
                    return;
                }
                format!("{:?}", raft.change(&mut group, change).await)
            }
        };
        self.findings
            .note(format!("{} {request:?}: {outcome}", self.name));
    }
}

fn run_leases(context: &Arc<Context>, election: Duration) {
    let (lessor, raft) = (Arc::clone(&context.lessor), Arc::clone(&context.raft));
    let (ids, stop) = (Arc::clone(&context.ids), CancellationToken::new());
    tokio::spawn(follow_leadership(
        Arc::clone(context),
        election,
        stop.clone(),
    ));
    tokio::spawn(revoke_expired(lessor, raft, ids, stop));
}

fn is_still_needed(context: &Context, change: &Change) -> bool {
    let member = |id: &MemberId| context.cluster.member(*id);
    match change {
        Change::AddVoter { id, .. } | Change::AddLearner { id, .. } => {
            member(id).is_none() && !context.cluster.is_removed(*id)
        }
        Change::Promote { id } => member(id).is_some_and(|member| member.is_learner),
        Change::Remove { id } | Change::Update { id, .. } => member(id).is_some(),
    }
}

/// On drop, acts like a killed process: writes nothing more and closes its files.
struct Process {
    store: Arc<Store>,
    hub: Arc<Hub>,
}

impl Drop for Process {
    fn drop(&mut self) {
        self.hub.close();
        self.store.abandon();
    }
}

fn options(dir: &std::path::Path) -> StoreOptions {
    StoreOptions {
        dir: dir.join("db"),
        engine: EngineKind::Redb,
        value_cache_bytes: 1 << 20,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::from_millis(1),
        // The simulated disk decides when a batch is written.
        batch_interval: Duration::ZERO,
        batch_limit: 1000,
    }
}

fn context(raft: &Arc<RaftNode>, replica: Replica, election: Duration) -> Arc<Context> {
    let second = Duration::from_secs(1);
    let limits = Limits {
        memory: MemoryPlan::new(1 << 30),
        receive_timeout: 30 * second,
        txn_ops_max: 128,
        request_bytes_max: 1 << 20,
        quota_bytes: None,
        quota_reported: 0,
        prefix_quotas: Vec::new(),
        request_timeout: 5 * second + 2 * election,
        lease_ttl_secs_min: 2,
        slow_request: second,
        slow_apply: second,
        client_share: None,
    };
    let rules = MemberRules {
        strict: false,
        learners_max: 1,
    };
    let watch = WatchConfig {
        progress_interval: 600 * second,
        fragment_bytes: 1 << 20,
        election_timeout: election,
    };
    let auth = AuthSettings::load(&AuthOptions::default()).unwrap();
    Context::new(replica, Arc::clone(raft), limits, rules, watch, None, auth)
}

/// Wraps the applier and reports every entry to [`Findings`].
#[derive(Debug)]
struct RecordingApplier {
    inner: Applier,
    member: String,
    findings: Arc<Findings>,
}

impl Apply for RecordingApplier {
    fn apply(&self, at: LogPosition, request: &InternalRaftRequest) -> Applied {
        self.findings
            .applied(&self.member, at, &request.encode_to_vec());
        self.inner.apply(at, request)
    }

    fn apply_empty(&self, at: LogPosition) {
        self.findings.applied(&self.member, at, b"");
        self.inner.apply_empty(at);
    }

    fn apply_membership(&self, at: LogPosition, members: &[GroupMember], stored: Bytes) {
        self.findings.applied(&self.member, at, &stored);
        self.inner.apply_membership(at, members, stored);
    }

    fn finish_batch(&self) {
        self.inner.finish_batch();
    }
}
