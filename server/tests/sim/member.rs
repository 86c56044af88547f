//! A member's machine in a run of faults: its flags, its data, and what its processes report.
//!
//! Not here: the process itself (`process.rs`).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::etcdserverpb::Member;
use ballast_server::consensus::raft::members::Change;
use ballast_server::node::Ending;
use ballast_server::request::Context;
use ballast_server::state::cluster;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::disk::{Disk, Speed};
use crate::findings::Findings;
use crate::links::Links;
use crate::net::{self, CLIENT_PORT, Names, PEER_PORT};
use crate::process::Process;

pub(crate) const ELECTION: Duration = Duration::from_secs(1);
const HEARTBEAT: Duration = Duration::from_millis(100);
const TOKEN: &str = "simulation";
/// The log is purged early, so that a member that was away needs a snapshot.
const SHORT_LOG: [&str; 3] = [
    "--snapshot-count=60",
    "--snapshot-catchup-entries=20",
    "--max-wals=2",
];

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
    /// Further flags of every member. They override the others.
    pub(crate) flags: Vec<String>,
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
            flags: Vec::new(),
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
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// The members in `--initial-cluster`, apart from this one.
    others: Vec<Member>,
    founds: bool,
    site: Arc<Site>,
    boots: AtomicU64,
    pub(crate) disk_speed: Arc<Mutex<Speed>>,
    /// The current process, if one is running.
    pub(crate) running: Mutex<Option<Arc<Context>>>,
    pub(crate) ended: Mutex<Option<anyhow::Result<Ending>>>,
    requests: Mutex<Option<mpsc::UnboundedSender<AdminRequest>>>,
    findings: Arc<Findings>,
}

/// The ID that a founder derives from its flags. A later member is added under the same one.
pub(crate) fn id_of(number: usize) -> MemberId {
    cluster::member_id(&[net::peer_url(&name_of(number))], TOKEN)
}

pub(crate) fn name_of(number: usize) -> String {
    format!("m{number}")
}

/// A member's entry in the member list.
pub(crate) fn member_entry(number: usize) -> Member {
    let name = name_of(number);
    Member {
        id: id_of(number).0,
        peer_ur_ls: vec![net::peer_url(&name)],
        name,
        ..Member::default()
    }
}

impl Machine {
    pub(crate) fn new(
        number: usize,
        mut known: Vec<Member>,
        founds: bool,
        dir: PathBuf,
        site: &Arc<Site>,
        findings: &Arc<Findings>,
    ) -> Arc<Self> {
        let id = id_of(number);
        known.retain(|member| member.id != id.0);
        Arc::new(Self {
            number,
            name: name_of(number),
            id,
            dir,
            others: known,
            founds,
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
        let process = Process::new(
            &self.name,
            &self.site,
            disk,
            Some(Arc::clone(&self.findings)),
        );
        let on_start = |context: &Arc<Context>| {
            *self.running.lock() = Some(Arc::clone(context));
            tokio::spawn(Arc::clone(&self).attend(Arc::clone(context)));
        };

        let ended = process.run(self.flags(), on_start, std::future::pending());
        let ended = ended.await;
        *self.ended.lock() = Some(ended);
        // `World` sees `ended` and crashes the host.
        std::future::pending().await
    }

    fn flags(&self) -> Vec<String> {
        let (name, site) = (&self.name, &self.site);
        let listed = self
            .others
            .iter()
            .cloned()
            .chain([member_entry(self.number)]);
        let listed = listed.map(|member| format!("{}={}", member.name, member.peer_ur_ls[0]));
        let state = if self.founds { "new" } else { "existing" };
        let heartbeat = HEARTBEAT * site.timeout_factor;

        let mut flags = vec![
            format!("--name={name}"),
            format!("--data-dir={}", self.dir.display()),
            format!("--listen-client-urls=http://0.0.0.0:{CLIENT_PORT}"),
            format!("--listen-peer-urls=http://0.0.0.0:{PEER_PORT}"),
            format!("--advertise-client-urls={}", net::url(name)),
            format!("--initial-advertise-peer-urls={}", net::peer_url(name)),
            format!("--initial-cluster={}", listed.collect::<Vec<_>>().join(",")),
            format!("--initial-cluster-state={state}"),
            format!("--initial-cluster-token={TOKEN}"),
            format!("--heartbeat-interval={}", heartbeat.as_millis()),
            format!("--election-timeout={}", site.election().as_millis()),
            format!("--leader-lease-reads={}", site.lease_reads),
        ];
        flags.extend(SHORT_LOG.map(str::to_owned));
        flags.extend(site.flags.iter().cloned());
        flags
    }

    /// Takes the administrator's requests, and reports each refusal of a peer.
    async fn attend(self: Arc<Self>, context: Arc<Context>) {
        let (requests, mut received) = mpsc::unbounded_channel();
        *self.requests.lock() = Some(requests);
        loop {
            tokio::select! {
                biased;
                refusals = context.raft.refusals().added() => {
                    self.findings.violated(format!("{} refused a peer: {refusals:?}", self.name));
                }
                Some(request) = received.recv() => {
                    let (machine, context) = (Arc::clone(&self), Arc::clone(&context));
                    tokio::spawn(async move { machine.execute(&context, request).await });
                }
            }
        }
    }

    async fn execute(&self, context: &Context, request: AdminRequest) {
        let raft = &context.raft;
        let outcome = match &request {
            AdminRequest::Transfer(target) => {
                format!("{}", raft.transfers.transfer_leadership(*target).await)
            }
            AdminRequest::Change(change) => {
                let lock = raft.members.lock().await;
                // After the barrier the member list shows whether an earlier attempt succeeded.
                if raft.read_barrier().await.is_err() {
                    return;
                }
                let Ok(mut group) = raft.members.group(&lock).await else {
                    return;
                };
                if !is_still_needed(context, change) {
                    return;
                }
                format!("{:?}", raft.members.change(&mut group, change).await)
            }
        };
        self.findings
            .note(format!("{} {request:?}: {outcome}", self.name));
    }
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
