//! Has this member compare its data with every peer's, and stop serving keys if its own is wrong.
//!
//!     each reply to a probe   the origin, a log index's revision, the last compaction's hash
//!     after a start           the hash of all records, read in the background
//!     after any difference    the same, to confirm it, and later to see it end
//!
//! Promises: a start waits only for the revisions, and no alarm is raised.
//!
//! Not here: the decisions (`verdict/ledger`), and their effects (`verdicts.rs`).

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballastpeerpb::{DataReport, HashRequest, Inclusion};
use ballast_storage::StorageError;
use ballast_text::mismatch::OTHER_CLUSTER_ID;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::answers::{self, hash_in_background};
use super::{ask_quietly, verdicts};
use crate::consensus::peer::identity::CLUSTER_ID_MISMATCH;
use crate::consensus::peer::probe;
use crate::consensus::raft::refusals::Role;
use crate::request::{Context, mismatches};
use crate::runtime::clock;
use crate::state::cluster::{cluster_id, has_run};
use crate::verdict::ledger::{Evidence, Hashes, Ledger, Listed, Past, Start};
use crate::verdict::majority::comparable;

const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// After a reading, the next waits this many times as long as it took. So a mismatch that lasts, or
/// readings that keep yielding to compactions, cost little.
const READING_PAUSE_FACTOR: u32 = 10;
const READING_PAUSE_MIN: Duration = Duration::from_secs(1);
/// A peer reads slowly, and for one member at a time.
const READING_TIMEOUT: Duration = Duration::from_hours(1);
const OWN_HISTORY_INTERVAL: Duration = Duration::from_secs(1);
const OTHER_CLUSTERS_INTERVAL: Duration = Duration::from_secs(1);
/// A refusal counts as evidence for this many times a probe's time. A refused peer calls again.
const REFUSAL_AGE_FACTOR: u32 = 5;
/// A majority that has lost its leader has this many times a probe's time to elect the next one.
const ELECTION_PATIENCE_FACTOR: u32 = 5;
/// At the start a peer is asked up to this often, with this pause: it may be a few entries ahead,
/// and a difference must be seen twice.
const FIRST_PROBES_MAX: u32 = 10;
const FIRST_PROBES_PAUSE: Duration = Duration::from_millis(5);
/// How often a member that serves no keys looks whether it leads.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(500);

/// This member's part of the check.
#[derive(Debug)]
pub(crate) struct MutualCheck {
    context: Arc<Context>,
    /// The file that keeps the verdicts.
    path: PathBuf,
    ledger: Mutex<Ledger>,
    /// The number of each peer's last reply that the ledger has taken.
    replies_seen: Mutex<HashMap<MemberId, u64>>,
    /// Signalled when the ledger has taken the replies to probes, and when the verdicts change.
    reported: Notify,
    changed: Notify,
}

impl MutualCheck {
    /// Loads the stored mismatches, so that a member that had stopped serving does not begin again.
    pub(crate) fn load(
        context: Arc<Context>,
        path: PathBuf,
        stops_on_mismatch: bool,
    ) -> Result<Arc<Self>, StorageError> {
        let store = &context.store;
        let start = Start {
            revision: store.view().revision(),
            replaced_at: store.installed()?.map_or(0, |installed| installed.index),
            last_entry: context.raft.log.last(),
            only_warns: !stops_on_mismatch,
        };
        let ledger = Ledger::new(context.cluster.member_id, start, mismatches::load(&path)?);

        let check = Self {
            ledger: Mutex::new(ledger),
            context,
            path,
            replies_seen: Mutex::default(),
            reported: Notify::new(),
            changed: Notify::new(),
        };
        check.update(|_| ());
        // The file may hold verdicts that have ended with this start.
        check.changed.notify_one();
        Ok(Arc::new(check))
    }

    /// Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let all = async {
            tokio::join!(
                self.follow_reports(),
                self.follow_refusals(),
                self.follow_elections(),
                self.ask_other_clusters(),
                self.look_for_own_history(),
                self.read_when_in_doubt(),
                self.hand_over_while_stopped(),
                self.repeat_warnings(),
            )
        };
        tokio::join!(stop.run_until_cancelled(all), self.store_changes(&stop));
    }

    /// Compares revisions with the voters that answer, so that a member with the wrong data serves
    /// not even its first request. It returns as soon as a quorum agrees.
    pub(crate) async fn compare_at_start(&self) {
        let Context { raft, cluster, .. } = &*self.context;
        let agrees_with = |id| self.ledger.lock().agrees_with(id);
        let compare = |id| async move {
            for _ in 0..FIRST_PROBES_MAX {
                probe::refresh(raft.peers(), id).await;
                self.record_reports();
                if raft.peers().report_of(id).is_none() || agrees_with(id).is_some() {
                    return;
                }
                sleep(FIRST_PROBES_PAUSE).await;
            }
        };

        let mut voters = raft.roster.other_voters();
        voters.retain(|id| raft.peers().active_since(*id).is_some());
        let mut comparisons: FuturesUnordered<_> = voters.into_iter().map(compare).collect();
        let is_vouched_for = || {
            raft.roster
                .is_quorum(|id| id == cluster.member_id || agrees_with(id) == Some(true))
        };
        let compared = async { while !is_vouched_for() && comparisons.next().await.is_some() {} };
        let _ = timeout(2 * raft.peers().patience(), compared).await;
    }

    /// Brings the ledger up to date, lets `record` add to it, and carries out what it concludes.
    fn update<T>(&self, record: impl FnOnce(&mut Ledger) -> T) -> T {
        let Context { raft, cluster, .. } = &*self.context;
        let mut ledger = self.ledger.lock();

        let (members, voters) = (cluster.members(), raft.roster.voters());
        let others = members
            .iter()
            .filter(|member| member.id != cluster.member_id.0);
        let listed = others.map(|member| {
            let id = MemberId(member.id);
            let past = if has_run(member) {
                Past::HasRun
            } else if cluster_id(&members, &[]) == cluster.cluster_id {
                Past::AbsentFounder
            } else {
                Past::Absent
            };
            let listed = Listed {
                is_voter: voters.contains(&id),
                answers: raft.peers().probed(id).is_some(),
                past,
            };
            (id, listed)
        });
        let is_voter = voters.contains(&cluster.member_id);
        ledger.set_members(answers::report(&self.context), is_voter, &listed.collect());

        let result = record(&mut ledger);
        if verdicts::publish(&self.context, &mut ledger) {
            self.changed.notify_one();
        }
        result
    }

    async fn follow_reports(&self) {
        let mut member_changes = self.context.cluster.changes();
        let mut leader_changes = self.context.raft.changes();
        loop {
            // The context holds both senders, so these do not fail.
            tokio::select! {
                () = self.context.raft.peers().probe_answered() => {}
                _ = member_changes.changed() => {}
                _ = leader_changes.changed() => {}
            }
            self.record_reports();
        }
    }

    /// Gives the ledger each new reply to a probe.
    fn record_reports(&self) {
        let Context { raft, cluster, .. } = &*self.context;
        let compactions = self.context.store.compaction_hashes();
        self.update(|ledger| {
            let (ids, mut replies_seen) = (cluster.other_ids(), self.replies_seen.lock());
            replies_seen.retain(|id, _| ids.contains(id));

            for id in ids {
                if let Some(probed) = raft.peers().probed(id).filter(|probed| probed.replies > 0)
                    && replies_seen.insert(id, probed.replies) != Some(probed.replies)
                {
                    let report = probed.data.unwrap_or_default();
                    let evidence = self.refusal_of(id, &report);
                    if ledger.record_report(id, report, evidence, &raft.revisions(), &compactions) {
                        tracing::info!(peer_id = %id, "compared all records with the peer's by a compaction; they are equal");
                    }
                }
            }
        });
        self.reported.notify_one();
    }

    /// Why the guards have lately refused the peer's leader, or else the peer itself.
    fn refusal_of(&self, id: MemberId, report: &DataReport) -> Option<Evidence> {
        let raft = &self.context.raft;
        let age_max = REFUSAL_AGE_FACTOR * raft.peers().patience();
        let recent = |id| {
            raft.refusals()
                .of(id)
                .filter(|refusal| clock::now() - refusal.at < age_max)
        };

        let of_leader = recent(MemberId(report.leader)).filter(|refusal| match refusal.role {
            Role::Leader { term } => term.is_none_or(|term| term == report.term),
            Role::Other => false,
        });

        let is_of_leader = of_leader.is_some();
        let refusal = of_leader.or_else(|| recent(id))?;
        Some(Evidence {
            kind: refusal.kind,
            text: refusal.evidence,
            is_of_leader,
        })
    }

    /// Warns at once, because no verdict follows if this member cannot reach its peers.
    async fn follow_refusals(&self) {
        let raft = &self.context.raft;
        loop {
            let refusals = raft.refusals().added().await;
            if let Some(latest) = refusals.iter().max_by_key(|refusal| refusal.at) {
                tracing::warn!(
                    why = latest.evidence,
                    "refused a peer whose data differs; keep this data directory"
                );
            }
            let probes = raft
                .peers()
                .ids()
                .into_iter()
                .map(|id| probe::refresh(raft.peers(), id));
            futures::future::join_all(probes).await;
        }
    }

    /// Tells the ledger for how long the lack of a leader may be no more than an election.
    async fn follow_elections(&self) {
        let raft = &self.context.raft;
        let patience = ELECTION_PATIENCE_FACTOR * raft.peers().patience();
        // The context holds the sender, so these do not fail.
        let elected = || async {
            let mut changes = raft.changes();
            let _ = changes.wait_for(|status| status.leader.is_some()).await;
        };
        let lost = || async {
            let mut changes = raft.changes();
            let _ = changes.wait_for(|status| status.leader.is_none()).await;
        };

        loop {
            elected().await;
            self.update(|ledger| ledger.surroundings.has_recent_leader = true);

            lost().await;
            if timeout(patience, elected()).await.is_err() {
                self.update(|ledger| ledger.surroundings.has_recent_leader = false);
            }
        }
    }

    /// Our own restores derive the cluster ID from the data too. So a founder of another origin may
    /// answer no probe, and is asked in another way.
    async fn ask_other_clusters(&self) {
        let mut member_changes = self.context.cluster.changes();
        loop {
            // A member that is alone needs no timer.
            while self.context.cluster.other_ids().is_empty() {
                let _ = member_changes.changed().await;
            }

            self.look_for_used_store().await;
            for id in self.peers_of_other_clusters() {
                self.ask_other_cluster(id).await;
            }
            sleep(OTHER_CLUSTERS_INTERVAL).await;
        }
    }

    async fn ask_other_cluster(&self, id: MemberId) {
        let raft = &self.context.raft;
        let Some(report) = raft.peers().report_from_other_cluster(id).await else {
            return self.update(|ledger| ledger.forget_undecided(id));
        };

        if report.started_with_data || report.log_index > 1 {
            let evidence = Evidence {
                kind: Kind::Origin,
                text: OTHER_CLUSTER_ID.to_owned(),
                is_of_leader: report.leader != 0,
            };
            self.update(|ledger| {
                ledger.record_report(id, report, Some(evidence), &raft.revisions(), &[])
            });
        }
    }

    /// Tells the ledger whether a store that has no place for this member runs at a listed address.
    async fn look_for_used_store(&self) {
        let raft = &self.context.raft;
        let (peers, status) = (raft.peers(), raft.status());
        if status.leader.is_some() {
            self.ledger.lock().surroundings.is_beside_used_store = false;
            return;
        }

        // A restored member may find a tie before a probe has shown any other cluster ID.
        let is_newly_restored = raft.started_with_data() && status.applied_index <= 1;
        let suspects = if is_newly_restored {
            peers.ids()
        } else {
            self.peers_of_other_clusters()
        };

        let asked = suspects
            .into_iter()
            .map(|id| peers.is_address_of_used_store(id));
        let is_beside = futures::future::join_all(asked).await.contains(&true);
        self.update(|ledger| ledger.surroundings.is_beside_used_store = is_beside);
    }

    fn peers_of_other_clusters(&self) -> Vec<MemberId> {
        let silent = self.context.raft.peers().silent().into_iter();
        silent
            .filter(|silence| silence.error == CLUSTER_ID_MISMATCH)
            .map(|silence| silence.id)
            .collect()
    }

    /// The others may get their right disks back, while this member refuses all their messages.
    async fn look_for_own_history(&self) {
        let raft = &self.context.raft;
        let is_new_leader = |id: &MemberId| {
            raft.peers().report_of(*id).is_some_and(|report| {
                report.leader == id.0 && !raft.refusals().has_refused_leader(*id, report.term)
            })
        };

        loop {
            self.context.next_mismatch_refusal().await;
            sleep(OWN_HISTORY_INTERVAL).await;

            let Some(outvoted_at) = raft.verdict().history_outvoted_at() else {
                continue;
            };

            // The proof covers only applied entries. It must cover the conflict, or the history
            // that has outvoted this member would pass, and overwrite the end of its log.
            let status = raft.status();
            let covers_conflict = status.applied_index == status.last_index
                || (status.applied_index >= outvoted_at && raft.history().ends_in_applied_term());
            if covers_conflict
                && let Some(leader) = raft.peers().ids().into_iter().find(is_new_leader)
                && raft.history().ask_for_inclusion(raft.peers(), leader).await
                    == Some(Inclusion::Included)
            {
                self.update(Ledger::end_verdicts_on_history);
            }
        }
    }

    /// A stop waits for this, because the member may have shown a verdict that is not stored yet.
    async fn store_changes(&self, stop: &CancellationToken) {
        loop {
            tokio::select! {
                biased;
                () = self.changed.notified() => verdicts::store(&self.context, &self.path).await,
                () = stop.cancelled() => return,
            }
        }
    }

    async fn repeat_warnings(&self) {
        loop {
            sleep(WARNING_INTERVAL).await;
            verdicts::warn_of_all(&self.context);
        }
    }

    async fn read_when_in_doubt(&self) {
        // A reading would yield to the compactions that a start replays.
        sleep(READING_PAUSE_MIN).await;
        loop {
            let ids = self.ledger.lock().peers_to_read();
            if ids.is_empty() {
                self.reported.notified().await;
                continue;
            }

            let began = clock::now();
            let hashes = self.read_records(&ids).await;
            if hashes
                .as_ref()
                .is_none_or(|hashes| hashes.peers.len() < ids.len())
            {
                self.ledger.lock().record_unfinished_reading();
            }
            let must_confirm = hashes.is_some_and(|hashes| {
                log_reading(&hashes, clock::now() - began);
                self.update(|ledger| ledger.record_reading(&hashes))
            });

            if !must_confirm {
                let took = clock::now() - began;
                sleep((took * READING_PAUSE_FACTOR).max(READING_PAUSE_MIN)).await;
            }
        }
    }

    /// The hashes at this member's current revision. None if its own reading has yielded.
    async fn read_records(&self, ids: &[MemberId]) -> Option<Hashes> {
        let context = &self.context;
        let log_index = context.raft.status().applied_index;
        let revision = context.store.view().revision();
        let request = HashRequest {
            revision,
            in_background: true,
        };

        // If this member's reading ends early, so do the others'.
        let own = hash_in_background(context, revision);
        let theirs = ask_quietly(context.raft.peers(), ids, request, READING_TIMEOUT);
        let (own, answers) = tokio::try_join!(own, theirs.map(Ok)).ok()?;

        Some(Hashes {
            log_index,
            revision,
            own: own.hash,
            peers: comparable(&answers, own.compact_revision),
        })
    }

    /// A member may lead when its verdict comes. Under a verdict that no majority has given, it
    /// even stands for election.
    async fn hand_over_while_stopped(&self) {
        let raft = &self.context.raft;
        for attempt in 0..usize::MAX {
            self.context.next_mismatch_refusal().await;
            let successors = self.successors();
            if raft.is_leader() && !successors.is_empty() {
                let successor = successors[attempt % successors.len()];
                raft.transfers.transfer_leadership(successor).await;
            }
            sleep(HAND_OVER_INTERVAL).await;
        }
    }

    /// The voters that serve keys, among those whose data is right where this member's is wrong.
    fn successors(&self) -> Vec<MemberId> {
        let raft = &self.context.raft;
        let (peers, voters) = (raft.peers(), raft.roster.other_voters());
        let serves_keys = |id| peers.active_since(id).is_some() && !peers.withholds_keys(id);

        let mut successors = raft.verdict().right_peers();
        successors.retain(|id| voters.contains(id) && serves_keys(*id));
        successors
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
