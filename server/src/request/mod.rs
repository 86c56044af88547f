//! Carries out requests, whichever service or job makes them.
//!
//! All of them go through [`Context`]: `propose.rs` sends a write through the log, and `read.rs`
//! serves a read. Before either, `admission` decides whether the request may run now.

pub(crate) mod admission;
mod authorize;
pub(crate) mod call;
pub(crate) mod compactions;
mod delete;
mod gate;
pub(crate) mod header;
pub(crate) mod held_body;
pub(crate) mod losses;
pub(crate) mod mismatches;
pub(crate) mod pieces;
pub(crate) mod propose;
pub(crate) mod read;
pub(crate) mod reminders;
mod request_ids;
pub(crate) mod samples;
pub(crate) mod startup;
pub(crate) mod status;
mod timings;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ballast_api::error::Error;
use ballast_storage::mvcc::Store;
use tonic::Status;

use crate::config::Config;
use crate::config::auth::Tokens;
use crate::config::options::WatchConfig;
use crate::consensus::raft::{ProposeError, RaftNode};
use crate::consensus::replica::Replica;
use crate::request::admission::budget::Budget;
use crate::request::admission::fair_share::FairShares;
use crate::request::admission::memory::MemoryUse;
use crate::request::admission::prefix_quota::InFlight;
use crate::request::admission::scans::ScanLimit;
use crate::request::compactions::Compactions;
use crate::request::header::Headers;
use crate::request::losses::KnownLosses;
use crate::request::reminders::Launch;
use crate::request::samples::Samples;
use crate::state::apply::Alarms;
use crate::state::apply::waiters::Waiters;
use crate::state::auth::AuthStore;
use crate::state::cluster::Cluster;
use crate::state::defrag::Defragmenter;
use crate::state::insight::Insight;
use crate::state::lease::Lessor;
use crate::state::watch::Hub;
use crate::transport::net::account::MemoryAccounts;
use crate::transport::tls::Tls;
pub use admission::data_limit::DataLimit;
pub use admission::limits::{FollowerLimit, Limits, MemberRules, WorkLimit};
pub use authorize::AuthSettings;
pub use request_ids::RequestIds;

/// The state that all services and jobs share.
#[derive(Debug)]
pub struct Context {
    pub store: Arc<Store>,
    pub raft: Arc<RaftNode>,
    pub lessor: Arc<Lessor>,
    pub alarms: Arc<Alarms>,
    pub auth: Arc<AuthStore>,
    pub auth_settings: AuthSettings,
    pub cluster: Arc<Cluster>,
    pub hub: Arc<Hub>,
    pub insight: Arc<Insight>,
    pub headers: Headers,
    pub ids: Arc<RequestIds>,
    pub limits: Limits,
    pub rules: MemberRules,
    pub budget: Budget,
    pub(crate) accounts: Arc<MemoryAccounts>,
    memory: MemoryUse,
    growing: InFlight,
    waiters: Arc<Waiters>,
    pub data_limit: DataLimit,
    pub watch: WatchConfig,
    pub large_ranges: WorkLimit,
    index_scans: WorkLimit,
    small_reads: WorkLimit,
    pub reports: WorkLimit,
    pub defragmenter: Arc<Defragmenter>,
    snapshots: ScanLimit,
    hashes: ScanLimit,
    pub followers: FollowerLimit,
    /// Held while a hash is computed in the background, so that their share of the CPU is bounded.
    pub(crate) background_hash: Arc<tokio::sync::Mutex<()>>,
    /// The client port is open only so that the member can be examined and saved.
    is_open_early: AtomicBool,
    pub(crate) losses: KnownLosses,
    pub(crate) samples: Samples,
    pub(crate) compactions: Compactions,
    fair_shares: Option<Arc<FairShares>>,
    pub client_tls: Arc<Tls>,
    pub(crate) launch: Launch,
}

impl Context {
    pub(crate) fn new(
        replica: Replica,
        raft: Arc<RaftNode>,
        limits: Limits,
        rules: MemberRules,
        config: &Config,
        client_tls: Arc<Tls>,
        auth_settings: AuthSettings,
    ) -> Arc<Self> {
        let Replica {
            store,
            lessor,
            alarms,
            auth,
            cluster,
            hub,
            insight,
            waiters,
        } = replica;
        if let Tokens::Simple(ttl) = auth_settings.tokens {
            auth.set_token_ttl(ttl);
        }
        let defragmenter = Defragmenter::new(Arc::clone(&store), limits.quota_bytes);
        let context = Arc::new(Self {
            headers: Headers::new(&raft, &cluster),
            ids: Arc::new(RequestIds::new(cluster.member_id)),
            // These get their sizes below.
            budget: Budget::new(0),
            accounts: MemoryAccounts::new(0, limits.receive_timeout),
            memory: MemoryUse::new(&limits.memory),
            growing: InFlight::default(),
            waiters,
            data_limit: DataLimit::default(),
            large_ranges: WorkLimit::for_large_ranges(limits.memory.cores()),
            index_scans: WorkLimit::for_index_scans(limits.memory.cores()),
            small_reads: WorkLimit::for_small_reads(),
            reports: WorkLimit::for_reports(),
            snapshots: ScanLimit::default(),
            hashes: ScanLimit::default(),
            followers: FollowerLimit::default(),
            background_hash: Arc::default(),
            is_open_early: AtomicBool::default(),
            losses: KnownLosses::default(),
            samples: Samples::default(),
            compactions: Compactions::default(),
            launch: Launch::new(config),
            fair_shares: limits
                .client_share
                .map(|config| FairShares::new(config, limits.request_timeout)),
            defragmenter: Arc::new(defragmenter),
            store,
            raft,
            lessor,
            alarms,
            auth,
            auth_settings,
            cluster,
            hub,
            insight,
            limits,
            rules,
            watch: config.watch_config(),
            client_tls,
        });
        context.divide_memory();
        context
    }

    /// Waits for the read barrier in a request that etcd would only propose. Without a leader it
    /// fails as a proposal would.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        self.raft.read_barrier().await.map_err(|error| {
            let leaderless = error == ProposeError::Timeout && self.raft.status().leader.is_none();
            status::from_propose(if leaderless {
                ProposeError::NeverProposed
            } else {
                error
            })
        })
    }

    /// Confirms with a quorum that this member leads, and waits until it has applied every
    /// acknowledged write. Fails with `NotLeader` on a follower.
    pub async fn confirm_leads(&self) -> Result<(), Status> {
        if !self.raft.is_leader() {
            return Err(Error::NotLeader.into());
        }
        let barrier = self.raft.read_barrier().await;
        barrier.map_err(status::from_propose)
    }
}
