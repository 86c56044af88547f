//! Says what a member that is not ready yet waits for, and what to do about it.
//!
//! Such a member has no client port. So it says this in its log, and on its metrics port.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_text::mismatch;
use parking_lot::Mutex;

use super::Context;
use super::mismatches::blames;
use crate::consensus::peer::identity::CLUSTER_ID_MISMATCH;
use crate::runtime::clock;
use crate::transport::net::url::Url;

const FIRST_WARNING_AFTER: Duration = Duration::from_secs(20);
const REPEAT_AFTER: Duration = Duration::from_mins(1);

/// How far a member's start has come.
#[derive(Debug)]
pub struct Startup {
    began: Instant,
    advertised_peer_urls: Vec<String>,
    stage: Mutex<Stage>,
}

/// The stages of a start, in their order.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    OpeningData,
    /// A member without data looks for the others.
    FindingCluster,
    /// Only with the gate `InitialCorruptCheck`.
    ComparingHashes,
    /// Raft runs, and the member needs a leader and its entries.
    Following(Weak<Context>),
    Ready,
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
            stage: Mutex::new(Stage::OpeningData),
        })
    }

    pub(crate) fn enter(&self, stage: Stage) {
        *self.stage.lock() = stage;
    }

    pub(crate) fn elapsed(&self) -> Duration {
        clock::now() - self.began
    }

    /// Logs the wait for as long as it is polled.
    pub(crate) async fn warn_regularly(&self) -> std::convert::Infallible {
        tokio::time::sleep(FIRST_WARNING_AFTER).await;
        loop {
            if let Some(wait) = self.wait() {
                tracing::warn!(
                    waited = ?Duration::from_secs(self.elapsed().as_secs()),
                    waits_for = wait.what,
                    advice = wait.advice,
                    "this member is not ready"
                );
            }
            tokio::time::sleep(REPEAT_AFTER).await;
        }
    }

    /// None once the member has become ready.
    pub(crate) fn wait(&self) -> Option<Wait> {
        let stage = self.stage.lock().clone();
        Some(match stage {
            Stage::OpeningData => Wait::new(
                "data",
                "its database and its log to open",
                "a large store takes a while after a crash; if this lasts, check the disk with `ballast doctor DIR`",
            ),
            Stage::FindingCluster => Wait::new(
                "cluster",
                "the other members of --initial-cluster, or of its discovery",
                "start them, and check that their names resolve and that their peer ports are open",
            ),
            Stage::ComparingHashes => Wait::new(
                "hashes",
                "the hashes that the gate InitialCorruptCheck compares",
                "each member reads all of its data for that",
            ),
            Stage::Following(context) => self.wait_in_raft(&*context.upgrade()?),
            Stage::Ready => return None,
        })
    }

    fn wait_in_raft(&self, context: &Context) -> Wait {
        let raft = &context.raft;
        if let Some(fault) = raft.disk_fault() {
            let advice = "check the disk's free space and latency";
            return Wait::new("disk", format!("its disk: {fault}"), advice);
        }
        if let Some(wait) = wait_for_right_leader(context) {
            return wait;
        }

        let status = raft.status();
        if let Some(leader) = status.leader {
            let what = format!(
                "the log or a snapshot of leader {}, and has applied entry {}",
                context.name_of(leader),
                status.applied_index
            );
            let advice = "if that number stands still, read the leader's log, and check that it can connect to this member";
            return Wait::new("log", what, self.with_own_address(context, advice));
        }

        let silent = raft.peers().silent();
        let answers = |id: MemberId| silent.iter().all(|silence| silence.id != id);
        if !silent.is_empty() && (raft.other_voters().is_empty() || !raft.is_quorum(answers)) {
            let has_other_cluster = silent
                .iter()
                .any(|silence| silence.error == CLUSTER_ID_MISMATCH);
            let silent = silent.iter().map(|silence| {
                let name = context.name_of(silence.id);
                format!("{name} at {} ({})", silence.urls, silence.error)
            });
            let what = format!(
                "a majority, and gets no answer from {}",
                silent.collect::<Vec<_>>().join(", ")
            );
            let advice = if has_other_cluster {
                "another cluster runs at such an address: read its members' logs, and compare --initial-cluster and its token; a member \
                 that is to get the others' data must start with an empty directory and --initial-cluster-state=existing"
            } else {
                "start those members, and open their peer ports; if all addresses have changed, or a majority is lost for good, \
                 use `ballast restore --from` with a data directory"
            };
            return Wait::new("majority", what, self.with_own_address(context, advice));
        }

        let advice = "check that a majority of the members runs and can connect to this one, and read their logs";
        let advice = self.with_own_address(context, advice);
        Wait::new("leader", "a leader to call", advice)
    }

    /// Adds the likeliest cause: the others look for this member at another address.
    fn with_own_address(&self, context: &Context, advice: &str) -> String {
        let advertised = &self.advertised_peer_urls;
        match context.cluster.member(context.cluster.member_id) {
            Some(own) if !own.peer_ur_ls.iter().any(|url| advertised.contains(url)) => format!(
                "the cluster knows this member as {}, and it now advertises {}, which only `etcdctl member update` or a restore can change; {advice}",
                own.peer_ur_ls.join(","),
                advertised.join(",")
            ),
            _ => advice.to_owned(),
        }
    }
}

/// A member that is behind takes no snapshot from a leader with the wrong data.
fn wait_for_right_leader(context: &Context) -> Option<Wait> {
    let leader = context.raft.status().leader?;
    let known = context.mismatches.get().mismatches;
    let cause = known.iter().find(|mismatch| blames(mismatch, leader))?;
    let what = format!(
        "a leader with the right data: {}",
        mismatch::describe(cause)
    );
    let advice = "keep this data directory, which may hold the only copy; save a snapshot of the leader for the writes that it took; then \
        stop all members, and build a new cluster with `ballast restore --from` and this directory";
    Some(Wait::new("mismatch", what, advice))
}
