//! Has this member compare its data with every peer's, and stop serving keys if its own is wrong.
//!
//!     each reply to a probe   the revision at one log index, and the last compaction's hash
//!     after a start           the hash of all records, read in the background
//!     after any difference    the same, to confirm it, and later to see it end
//!
//! Promises: no start waits for it, and it raises no alarm. Members of releases before 0.4.0 report
//! nothing, and count for neither side.
//!
//! Not here: the decisions (`ledger`), and the refusal of calls (`rpc/mux.rs`).

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_api::ballastpeerpb::{DataReport, HashRequest};
use ballast_storage::StorageError;
use ballast_text::mismatch::{advice, describe, sides};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::answers::{count_keys, hash_in_background};
use super::ask_quietly;
use super::ledger::{Hashes, Ledger, Own, Start};
use crate::request::Context;
use crate::request::mismatches::{self, blames};
use crate::runtime::clock;
use crate::runtime::tasks::blocking;
use crate::state::cluster::has_run;

const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// After a reading, the next waits this many times as long as it took. So a mismatch that lasts, or
/// readings that keep yielding to compactions, cost little.
const READING_PAUSE_FACTOR: u32 = 10;
const READING_PAUSE_MIN: Duration = Duration::from_secs(1);
/// A peer reads slowly, and for one member at a time.
const READING_TIMEOUT: Duration = Duration::from_hours(1);
const FOUNDERS_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member that serves no keys looks whether it leads.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(500);

/// This member's part of the check.
#[derive(Debug)]
pub(crate) struct MutualCheck {
    context: Arc<Context>,
    /// The file that keeps the mismatches.
    path: PathBuf,
    stops_on_mismatch: bool,
    ledger: Mutex<Ledger>,
    /// Signalled when the ledger has taken the replies to probes, and when it has taken more.
    reported: Notify,
    recorded: Notify,
}

impl MutualCheck {
    /// Loads the stored mismatches, so that a member that had stopped serving does not begin again.
    pub(crate) fn load(
        context: Arc<Context>,
        path: PathBuf,
        stops_on_mismatch: bool,
    ) -> Result<Self, StorageError> {
        let store = &context.store;
        let start = Start {
            revision: store.view().revision(),
            replaced_at: store.installed()?.map_or(0, |installed| installed.index),
        };
        let stored = mismatches::load(&path)?;
        let mut ledger = Ledger::new(context.cluster.member_id, start, stored);
        ledger.set_peers(&context.cluster.other_ids());

        let check = Self {
            context,
            path,
            stops_on_mismatch,
            ledger: Mutex::new(ledger),
            reported: Notify::new(),
            recorded: Notify::new(),
        };
        check.publish();
        Ok(check)
    }

    /// Runs until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let all = async {
            tokio::join!(
                self.follow_reports(),
                self.look_for_founders_apart(),
                self.read_when_in_doubt(),
                self.hand_over_while_stopped(),
                self.repeat_warnings(),
            )
        };
        stop.run_until_cancelled(all).await;
    }

    /// Gives the ledger each new report, and publishes and stores what it concludes.
    async fn follow_reports(&self) {
        let context = &self.context;
        let mut member_changes = context.cluster.changes();
        let mut replies_seen = HashMap::new();
        loop {
            tokio::select! {
                () = context.raft.peers().probe_answered() => {}
                () = self.recorded.notified() => {}
                // The cluster holds the sender, so this does not fail.
                _ = member_changes.changed() => {}
            }

            self.record_reports(&mut replies_seen);
            self.reported.notify_one();
            if let Some(changed) = self.publish() {
                let path = self.path.clone();
                if let Ok(Err(error)) = blocking(move || mismatches::save(&path, &changed)).await {
                    tracing::warn!(%error, "failed to store the data mismatches; a restart finds them again only while the other side runs");
                }
            }
        }
    }

    fn record_reports(&self, replies_seen: &mut HashMap<MemberId, u64>) {
        let Context { raft, store, .. } = &*self.context;
        let ids = self.context.cluster.other_ids();
        replies_seen.retain(|id, _| ids.contains(id));

        let mut ledger = self.ledger.lock();
        ledger.set_peers(&ids);
        for id in ids {
            if let Some(probed) = raft.peers().probed(id)
                && replies_seen.insert(id, probed.replies) != Some(probed.replies)
                && let Some(report) = probed.data
                && !self.has_begun_again(id, &report)
            {
                let compactions = store.compaction_hashes();
                ledger.record_report(id, &report, self.own(), raft.revisions(), &compactions);
            }
        }
    }

    /// Whether a member that has run here is back at the first entry. It was emptied or restored,
    /// and exits when a leader calls it. Until then, restored data would look like the higher side.
    fn has_begun_again(&self, id: MemberId, report: &DataReport) -> bool {
        let member = || self.context.cluster.member(id);
        report.log_index <= 1 && member().is_some_and(|member| has_run(&member))
    }

    /// A founder that was restored under another cluster ID answers no probe. If this cluster began
    /// empty without it, it is asked in another way, for as long as it has neither run here nor
    /// found a leader there.
    async fn look_for_founders_apart(&self) {
        let Context { raft, cluster, .. } = &*self.context;
        loop {
            let members = cluster.members();
            let absent = members.iter().filter(|member| !has_run(member));
            let absent: Vec<_> = absent.map(|member| MemberId(member.id)).collect();
            // The list of a member that joins is empty at first.
            if absent.is_empty() && !members.is_empty() {
                return;
            }

            let began_empty = raft.revisions().at(1) == Some(1..=1);
            let absent = if began_empty { &absent[..] } else { &[] };
            for founder in raft.peers().founders_with_data(absent).await {
                if founder.is_in_other_cluster && founder.report.log_index == 1 {
                    let (id, report, own) = (founder.id, &founder.report, self.own());
                    (self.ledger.lock()).record_founder_apart(id, report, own, raft.revisions());
                    self.recorded.notify_one();
                }
            }
            sleep(FOUNDERS_INTERVAL).await;
        }
    }

    fn own(&self) -> Own {
        let point = self.context.raft.revisions().last();
        Own {
            log_index: point.map_or(0, |point| point.index),
            keys: count_keys(&self.context.store),
        }
    }

    /// Makes the ledger's mismatches the member's. Returns them if they have changed.
    fn publish(&self) -> Option<Mismatches> {
        let context = &self.context;
        let mut mismatches = self.ledger.lock().mismatches();
        for mismatch in &mut mismatches {
            for side in mismatch.wrong.iter_mut().chain(&mut mismatch.other) {
                side.name = self.name_of(MemberId(side.member_id));
            }
        }
        let is_wrong = |mismatch: &Mismatch| blames(mismatch, context.cluster.member_id);
        let now = Mismatches {
            stopped: self.stops_on_mismatch && mismatches.iter().any(is_wrong),
            mismatches,
        };

        let before = context.mismatches.get();
        if now == before {
            return None;
        }
        context.mismatches.set(now.clone());

        for mismatch in &now.mismatches {
            if !before.mismatches.contains(mismatch) {
                self.warn(mismatch, now.stopped);
            }
        }
        if now.mismatches.len() < before.mismatches.len() {
            tracing::info!(serves_keys = !now.stopped, "a data mismatch has ended");
        }
        Some(now)
    }

    /// A founder that has never run here has no name yet, and is known by its address.
    fn name_of(&self, id: MemberId) -> String {
        match self.context.cluster.member(id) {
            Some(member) if member.name.is_empty() => member.peer_ur_ls.join(","),
            _ => self.context.name_of(id),
        }
    }

    fn warn(&self, mismatch: &Mismatch, is_stopped: bool) {
        let (what, advice) = (describe(mismatch), advice(mismatch));
        if is_stopped && blames(mismatch, self.context.cluster.member_id) {
            tracing::error!(what, advice, "data mismatch; this member serves no keys");
        } else {
            tracing::warn!(what, advice, "data mismatch between members");
        }
    }

    async fn repeat_warnings(&self) {
        loop {
            sleep(WARNING_INTERVAL).await;
            let known = self.context.mismatches.get();
            for mismatch in &known.mismatches {
                self.warn(mismatch, known.stopped);
            }
        }
    }

    async fn read_when_in_doubt(&self) {
        let peers = self.context.raft.peers();
        // A peer that was taken back to an earlier release would read at full speed.
        let answers = |id| peers.probed(id).is_some_and(|probed| probed.data.is_some());
        loop {
            let ids = self.ledger.lock().peers_to_read(answers);
            if ids.is_empty() {
                self.reported.notified().await;
                continue;
            }

            let (began, own) = (clock::now(), self.own());
            let hashes = self.read_records(&ids).await;
            if hashes
                .as_ref()
                .is_none_or(|hashes| hashes.peers.len() < ids.len())
            {
                self.ledger.lock().record_unfinished_reading();
            }
            let must_confirm = hashes.is_some_and(|hashes| {
                log_reading(&hashes, clock::now() - began);
                self.ledger.lock().record_reading(&hashes, own)
            });
            self.recorded.notify_one();

            if !must_confirm {
                let took = clock::now() - began;
                sleep((took * READING_PAUSE_FACTOR).max(READING_PAUSE_MIN)).await;
            }
        }
    }

    /// The hashes at this member's current revision. None if its own reading has yielded.
    async fn read_records(&self, ids: &[MemberId]) -> Option<Hashes> {
        let context = &self.context;
        let revision = context.store.view().revision();
        let request = HashRequest {
            revision,
            in_background: true,
        };

        // If this member's reading ends early, so do the others'.
        let own = hash_in_background(context, revision);
        let theirs = ask_quietly(context.raft.peers(), ids, request, READING_TIMEOUT);
        let (own, answers) = tokio::try_join!(own, theirs.map(Ok)).ok()?;

        let comparable = answers.into_iter().filter_map(|answer| {
            let theirs = answer.hash.ok()?;
            let is_comparable = theirs.compact_revision == own.compact_revision;
            is_comparable.then_some((answer.member_id, theirs.hash))
        });
        Some(Hashes {
            revision,
            own: own.hash,
            peers: comparable.collect(),
        })
    }

    /// A member that serves no keys still votes and stands, so it may be elected at any time.
    async fn hand_over_while_stopped(&self) {
        let Context {
            raft, mismatches, ..
        } = &*self.context;
        for attempt in 0.. {
            mismatches.next_refusal().await;
            let successors = self.successors();
            if raft.is_leader() && !successors.is_empty() {
                let successor = successors[attempt % successors.len()];
                raft.transfer_leadership(successor).await;
            }
            sleep(HAND_OVER_INTERVAL).await;
        }
    }

    /// The voters that serve keys, among those whose data is right where this member's is wrong.
    fn successors(&self) -> Vec<MemberId> {
        let context = &self.context;
        let serves_keys = |id: &MemberId| {
            let report = context
                .raft
                .peers()
                .probed(*id)
                .and_then(|probed| probed.data);
            report.is_some_and(|report| !report.mismatches.unwrap_or_default().stopped)
        };
        let voters = context.raft.other_voters();

        let known = context.mismatches.get().mismatches.into_iter();
        known
            .filter(|mismatch| blames(mismatch, context.cluster.member_id))
            .map(|mismatch| MemberId(sides(&mismatch).1.member_id))
            .filter(|id| voters.contains(id) && serves_keys(id))
            .collect()
    }
}

fn log_reading(hashes: &Hashes, took: Duration) {
    let equal = hashes.peers.iter().filter(|(_, hash)| *hash == hashes.own);
    let equal = equal.count();
    // Differences are warned of once they are confirmed.
    if equal > 0 && equal == hashes.peers.len() {
        tracing::info!(
            revision = hashes.revision,
            peers = equal,
            ?took,
            "compared all records with the peers'; they are equal"
        );
    }
}
