//! Says what a member that is not ready yet waits for, and what to do about it.
//!
//! Such a member has no client port. So it says this in its log, and on its metrics port.
//!
//! Promises: a start counts as alive while it reads, however slowly, and while it waits for others.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_text::mismatch;
use parking_lot::Mutex;

use super::Context;
use crate::consensus::bootstrap::forcing::{Forcing, TO_FORCE_AGAIN};
use crate::consensus::peer::identity::{CLUSTER_ID_MISMATCH, MEMBER_ID_MISMATCH};
use crate::runtime::clock;
use crate::runtime::effort::{Effort, LastProgress};
use crate::transport::net::url::Url;

const FIRST_WARNING_AFTER: Duration = Duration::from_secs(20);
const REPEAT_AFTER: Duration = Duration::from_mins(1);
/// A start that has neither read, written nor computed for this long is no longer alive.
const STANDSTILL_MAX: Duration = Duration::from_mins(5);

/// How far a member's start has come.
#[derive(Debug)]
pub struct Startup {
    began: Instant,
    advertised_peer_urls: Vec<String>,
    stage: Mutex<Stage>,
    forcing: Mutex<Forcing>,
    /// None if the kernel does not show progress.
    last_progress: Mutex<Option<LastProgress>>,
}

/// The stages of a start.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// Only with `--adopt-etcd-data`.
    ConvertingEtcdData,
    ReadingLog,
    ReadingDatabase,
    /// A member without data looks for the others.
    FindingCluster,
    /// Only with the gate `InitialCorruptCheck`: first the peers' hashes, then this member's.
    AskingForHashes,
    Hashing,
    /// Raft runs, and the member needs a leader and its entries.
    Following(Weak<Context>),
    Ready,
}

impl Stage {
    /// What the member reads in this stage. None if it depends on other machines.
    fn reads(&self) -> Option<&'static str> {
        match self {
            Self::ConvertingEtcdData => Some("etcd's data, which it converts"),
            Self::ReadingLog => Some("its write-ahead log"),
            Self::ReadingDatabase => Some("its database"),
            Self::Hashing => Some("all of its records, for the gate InitialCorruptCheck"),
            Self::FindingCluster | Self::AskingForHashes | Self::Following(_) | Self::Ready => None,
        }
    }
}

/// What a member waits for.
#[derive(Debug)]
pub(crate) struct Wait {
    /// One word, for a metric.
    pub(crate) label: &'static str,
    /// Completes "it waits for".
    pub(crate) what: String,
    pub(crate) advice: String,
}

impl Wait {
    fn new(label: &'static str, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            label,
            what: what.into(),
            advice: advice.into(),
        }
    }

    /// Names each link that fails, with its direction. Their remedies come first in the advice.
    fn add_broken_links(&mut self, context: &Context) {
        let peers = context.raft.peers();
        let (mut silent, mut advice) = (Vec::new(), Vec::new());
        for silence in peers.silent() {
            let name = context.name_of(silence.id);
            silent.push(format!("{name} at {} ({})", silence.urls, silence.error));
            if let Some(remedy) = peers.remedy(silence.id) {
                advice.push(format!("as to {name}, {remedy}"));
            }
        }
        for complaint in peers.complaints() {
            let name = context.name_of(complaint.id);
            advice.push(format!(
                "{name} cannot connect to this member ({}); as to {name}, {}",
                complaint.error, complaint.remedy
            ));
        }

        if !silent.is_empty() {
            self.what += &format!(", and gets no answer from {}", silent.join(", "));
        }
        advice.push(std::mem::take(&mut self.advice));
        self.advice = advice.join("; ");
    }
}

impl std::fmt::Display for Wait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { what, advice, .. } = self;
        write!(f, "this member is not ready: it waits for {what}; {advice}")
    }
}

impl Startup {
    pub(crate) fn new(advertised_peer_urls: &[Url]) -> Arc<Self> {
        Arc::new(Self {
            began: clock::now(),
            advertised_peer_urls: advertised_peer_urls.iter().map(Url::to_string).collect(),
            stage: Mutex::new(Stage::ReadingLog),
            forcing: Mutex::new(Forcing::NotAsked),
            last_progress: Mutex::new(progress_now()),
        })
    }

    pub(crate) fn enter(&self, stage: Stage) {
        *self.last_progress.lock() = progress_now();
        *self.stage.lock() = stage;
    }

    /// Fails if the member's own work has stood still for minutes. A restart would only begin a
    /// slow start again, and would bring back no peer.
    pub(crate) fn check_alive(&self) -> Result<(), String> {
        let reads = self.stage.lock().reads();
        let Some((source, effort)) = reads.zip(Effort::so_far()) else {
            return Ok(());
        };

        let mut last_progress = self.last_progress.lock();
        let standstill = last_progress
            .as_mut()
            .map_or_default(|last| last.look(clock::now(), effort));
        if standstill < STANDSTILL_MAX {
            return Ok(());
        }
        Err(format!(
            "this member has made no progress for {} s in reading {source}; check its disk",
            standstill.as_secs()
        ))
    }

    pub(crate) fn note_forcing(&self, forcing: Forcing) {
        *self.forcing.lock() = forcing;
    }

    pub(crate) fn elapsed(&self) -> Duration {
        clock::now() - self.began
    }

    /// Logs the wait until the member is ready.
    pub(crate) async fn warn_regularly(self: Arc<Self>) {
        tokio::time::sleep(FIRST_WARNING_AFTER).await;
        while let Some(wait) = self.wait() {
            tracing::warn!(
                waited = ?Duration::from_secs(self.elapsed().as_secs()),
                waits_for = wait.what,
                advice = wait.advice,
                "this member is not ready"
            );
            tokio::time::sleep(REPEAT_AFTER).await;
        }
    }

    /// None once the member has become ready.
    pub(crate) fn wait(&self) -> Option<Wait> {
        let stage = self.stage.lock().clone();
        Some(match stage {
            Stage::ConvertingEtcdData | Stage::ReadingLog | Stage::ReadingDatabase => {
                wait_for_reading("data", stage.reads()?)
            }
            Stage::Hashing => wait_for_reading("hashes", stage.reads()?),
            Stage::FindingCluster => Wait::new(
                "cluster",
                "the other members of --initial-cluster, or of its discovery",
                "start them, and check that their names resolve and that their peer ports are open",
            ),
            Stage::AskingForHashes => Wait::new(
                "hashes",
                "the other members' hashes, which the gate InitialCorruptCheck compares",
                "each member reads all of its data for that",
            ),
            Stage::Following(context) => self.wait_in_raft(&*context.upgrade()?),
            Stage::Ready => return None,
        })
    }

    fn wait_in_raft(&self, context: &Context) -> Wait {
        let raft = &context.raft;
        if let Some(fault) = raft.disk.fault() {
            let advice = "check the disk's free space and latency";
            return Wait::new("disk", format!("its disk: {fault}"), advice);
        }
        if let Some(wait) = wait_for_right_leader(context) {
            return wait;
        }

        let (status, silent) = (raft.status(), raft.peers().silent());
        let answers = |id: MemberId| silent.iter().all(|silence| silence.id != id);
        let lacks_majority = !silent.is_empty()
            && (raft.roster.other_voters().is_empty() || !raft.roster.is_quorum(answers));
        let is_refused_with = |error| silent.iter().any(|silence| silence.error == error);

        let mut wait = match status.leader {
            Some(leader) => Wait::new(
                "log",
                format!(
                    "the log or a snapshot of leader {}, and has applied entry {}",
                    context.name_of(leader),
                    status.applied_index
                ),
                "if that number stands still, read the leader's log, and check the connections in both directions",
            ),
            None if lacks_majority && is_refused_with(CLUSTER_ID_MISMATCH) => Wait::new(
                "majority",
                "a majority",
                "another cluster runs at such an address: read its members' logs, and compare --initial-cluster and its token; a member \
                 that is to get the others' data must start with an empty directory and --initial-cluster-state=existing",
            ),
            None if lacks_majority && is_refused_with(MEMBER_ID_MISMATCH) => Wait::new(
                "majority",
                "a majority",
                "another member runs at such an address, so this member's list is out of date: if the others serve and do not call \
                 this member, copy its directories, remove it, and add it again with empty ones",
            ),
            None if lacks_majority => Wait::new(
                "majority",
                "a majority",
                "start the members that are down, and check the network, the names and the firewalls between this member and those \
                 addresses; the manual's page on disaster recovery is for a majority that is lost for good",
            ),
            None => Wait::new(
                "leader",
                "a leader to call",
                "check that a majority of the members runs and can connect to this one, and read their logs",
            ),
        };

        wait.add_broken_links(context);
        wait.advice = self.with_own_address(context, &wait.advice);
        if lacks_majority && *self.forcing.lock() == Forcing::Ignored {
            wait.advice = format!("{}; {TO_FORCE_AGAIN}", wait.advice);
        }
        wait
    }

    /// Adds the likeliest cause: the others look for this member at another address.
    fn with_own_address(&self, context: &Context, advice: &str) -> String {
        let advertised = &self.advertised_peer_urls;
        match context.cluster.member(context.cluster.member_id) {
            Some(own) if !own.peer_ur_ls.iter().any(|url| advertised.contains(url)) => format!(
                "the cluster knows this member as {}, and it now advertises {}, which `etcdctl member update` can change; if all addresses have \
                 changed, use `ballast restore --from` with a data directory; {advice}",
                own.peer_ur_ls.join(","),
                advertised.join(",")
            ),
            _ => advice.to_owned(),
        }
    }
}

fn progress_now() -> Option<LastProgress> {
    Effort::so_far().map(|effort| LastProgress::new(clock::now(), effort))
}

fn wait_for_reading(label: &'static str, source: &str) -> Wait {
    let mut what = format!("its disk, and is reading {source}");
    if let Some(effort) = Effort::so_far() {
        what += &format!(" ({} MB since the start)", effort.read_bytes / 1_000_000);
    }

    let advice = "a large store takes a while, above all after a crash; if the reading stands still, check the disk with \
        `ballast doctor DIR`";
    Wait::new(label, what, advice)
}

/// A member takes no entries or snapshot from a leader with other data.
fn wait_for_right_leader(context: &Context) -> Option<Wait> {
    if let Some(cause) = context.raft.verdict().holding_up_start() {
        let what = format!("a leader with its data: {}", mismatch::describe(cause));
        return Some(Wait::new("mismatch", what, mismatch::advice(cause)));
    }

    let peer = context.name_of(context.raft.origin_guard().incomparable_peer()?);
    let what = format!(
        "a comparison of its restored data with that of {peer}, which has compacted it and does not know with which data it began"
    );
    let advice = "keep the backup; to join the running cluster, stop this member, empty its data and WAL directories, and start it with \
        --initial-cluster-state=existing; to go on from the backup instead, restore it on all members";
    Some(Wait::new("mismatch", what, advice))
}
