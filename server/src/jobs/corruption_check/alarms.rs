//! etcd's checks, which are off by default, and raise the CORRUPT alarm on a mismatch.
//!
//! - At start (gate InitialCorruptCheck): a member that the others contradict does not start.
//! - Periodically (`--corrupt-check-time`): the leader compares hashes at its current revision.
//! - After compactions (gate CompactHashCheck): the leader compares each compaction's hash.
//!
//! Promises: a peer of another origin or history counts as absent, because it stops only itself.
//! Without a majority the alarm names member 0. etcd differs: its periodic check trusts the leader,
//! and its initial check refuses on any mismatch.
//!
//! Not here: what the alarm forbids (`apply/quota.rs`).
//!
//! etcd: server/etcdserver/corrupt.go.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use ballast_storage::mvcc::{HashKv, Store};
use pb::alarm_request::AlarmAction;
use tokio_util::sync::CancellationToken;

use super::ask;
use crate::config::options::CorruptionChecks;
use crate::consensus::peer::Peers;
use crate::consensus::raft::OriginGuard;
use crate::request::Context;
use crate::request::startup::{Stage, Startup};
use crate::runtime::tasks::blocking;
use crate::verdict::majority::{self, Answer, corrupt_members};

/// The member of an alarm when no majority says which one is corrupt.
const UNDECIDED: MemberId = MemberId(0);

/// The other members, and how to ask them.
pub(crate) struct Others<'a> {
    pub(crate) ids: Vec<MemberId>,
    pub(crate) peers: &'a Peers,
    pub(crate) guard: &'a OriginGuard,
    pub(crate) timeout: Duration,
}

impl<'a> Others<'a> {
    fn of(context: &'a Context, timeout: Duration) -> Self {
        Self {
            ids: context.cluster.other_ids(),
            peers: context.raft.peers(),
            guard: context.raft.origin_guard(),
            timeout,
        }
    }

    /// The answers of those that share this member's log.
    async fn hashes_at(&self, revision: i64) -> Vec<Answer> {
        let mut answers = ask(self.peers, &self.ids, revision, self.timeout).await;
        answers.retain(|answer| answer.hash.is_ok());

        // A peer may have started a moment ago, so what the last probe has shown is not enough.
        let checked = answers.into_iter().map(|answer| async move {
            let id = answer.member_id;
            if let Err(status) = self.guard.check_log_of(id, self.timeout).await {
                tracing::info!(
                    peer_id = %id,
                    why = status.message(),
                    "left a peer out of the corruption check"
                );
                return None;
            }
            Some(answer)
        });
        let counted = futures::future::join_all(checked).await;
        counted.into_iter().flatten().collect()
    }
}

/// Returns `own` and the answers that have the same compact revision.
fn comparable(own_id: MemberId, own: &HashKv, answers: &[Answer]) -> Vec<(MemberId, u32)> {
    for answer in answers {
        if let Ok(hash) = &answer.hash
            && hash.compact_revision != own.compact_revision
        {
            tracing::warn!(
                peer_id = %answer.member_id,
                compact_revision = hash.compact_revision,
                local_compact_revision = own.compact_revision,
                "skipped peer's hash; its compact revision differs"
            );
        }
    }

    let theirs = majority::comparable(answers, own.compact_revision);
    [vec![(own_id, own.hash)], theirs].concat()
}

/// Refuses to start with data that the other members contradict. Unreachable members do not count.
pub(crate) async fn check_at_start(
    own_id: MemberId,
    store: &Arc<Store>,
    others: &Others<'_>,
    startup: &Startup,
) -> Result<(), String> {
    tracing::info!(
        local_member_id = %own_id,
        timeout = ?others.timeout,
        "starting initial corruption check"
    );

    // The peers come first, because without an answer there is no reason to read every record.
    startup.enter(Stage::AskingForHashes);
    let answers = others.hashes_at(store.view().revision()).await;
    let log_success = |compared_with: usize| {
        tracing::info!(
            local_member_id = %own_id,
            compared_with,
            "initial corruption checking passed; no corruption"
        );
    };
    if answers.is_empty() {
        log_success(0);
        return Ok(());
    }

    startup.enter(Stage::Hashing);
    let own = hash(store, 0)
        .await
        .map_err(|error| format!("{own_id} failed to fetch hash ({error})"))?;
    let hashes = comparable(own_id, &own, &answers);
    let mismatches = hashes.iter().filter(|(_, hash)| *hash != own.hash);
    for (id, hash) in mismatches {
        tracing::warn!(
            local_member_id = %own_id,
            local_member_revision = own.hash_revision,
            local_member_hash = own.hash,
            remote_peer_id = %id,
            remote_peer_hash = hash,
            "found different hash values from remote peer"
        );
    }
    match corrupt_members(&hashes, others.ids.len() + 1) {
        Some(wrong) if wrong.is_empty() => {
            log_success(hashes.len() - 1);
            Ok(())
        }
        Some(wrong) if !wrong.contains(&own_id) => {
            tracing::warn!(
                peer_ids = %ids_text(&wrong),
                "hash mismatch with a minority of peers; starting, run `ballast rebuild` on them"
            );
            Ok(())
        }
        _ => Err(format!(
            "{own_id} found data inconsistency with peers; `ballast rebuild` replaces this member's data by the leader's"
        )),
    }
}

/// Runs the periodic and the compaction checks while this member leads, until `stop`.
pub(crate) async fn run(context: Arc<Context>, checks: CorruptionChecks, stop: CancellationToken) {
    if let Some(interval) = checks.periodic_interval {
        tracing::info!(
            local_member_id = %context.cluster.member_id,
            interval = ?interval,
            "enabled corruption checking"
        );
    }
    let mut checked = i64::MIN;
    let mut periodic = ticks(checks.periodic_interval);
    let mut compactions = ticks(checks.compaction_interval);
    loop {
        let compaction_due = tokio::select! {
            () = stop.cancelled() => return,
            () = tick(&mut periodic) => false,
            () = tick(&mut compactions) => true,
        };
        if !context.raft.is_leader() {
            continue;
        }
        if compaction_due {
            checked = check_compactions(&context, checks.timeout, checked).await;
        } else if let Err(why) = check_now(&context, checks.timeout).await {
            tracing::warn!(error = %why, "failed to check hash KV");
        }
    }
}

fn ticks(every: Option<Duration>) -> Option<tokio::time::Interval> {
    every.map(|every| {
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + every, every);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        ticks
    })
}

async fn tick(ticks: &mut Option<tokio::time::Interval>) {
    match ticks {
        Some(ticks) => {
            ticks.tick().await;
        }
        None => std::future::pending().await,
    }
}

/// Compares the hashes of all members at the leader's current revision.
async fn check_now(context: &Context, timeout: Duration) -> Result<(), String> {
    let own_id = context.cluster.member_id;
    let own = hash(&context.store, 0).await.map_err(|e| e.to_string())?;
    let others = Others::of(context, timeout);
    let answers = others.hashes_at(own.hash_revision).await;
    // After the barrier, this member has applied everything that the peers had when they answered.
    let barrier = context.raft.read_barrier().await;
    barrier.map_err(|error| error.to_string())?;
    let now = hash(&context.store, 0).await.map_err(|e| e.to_string())?;
    let unstable = now.hash_revision == own.hash_revision
        && now.compact_revision == own.compact_revision
        && now.hash != own.hash;
    if unstable {
        tracing::warn!(revision = own.hash_revision, "found hash mismatch");
        raise(context, own_id).await;
        return Ok(());
    }
    for answer in &answers {
        let Ok(hash) = &answer.hash else { continue };
        let revision = hash.header.map_or(0, |header| header.revision);
        // A follower cannot be ahead of the leader.
        if revision > now.current_revision || hash.compact_revision > now.compact_revision {
            tracing::warn!(
                leader_revision = now.current_revision,
                leader_compact_revision = now.compact_revision,
                follower_revision = revision,
                follower_compact_revision = hash.compact_revision,
                follower_peer_id = %answer.member_id,
                "revision from follower must be less than or equal to leader's"
            );
            raise(context, answer.member_id).await;
        }
    }
    let hashes = comparable(own_id, &own, &answers);
    raise_alarms(context, &hashes, others.ids.len() + 1, &own).await;
    tracing::info!(
        number_of_peers_checked = hashes.len() - 1,
        "finished peer corruption check"
    );
    Ok(())
}

/// Compares the hashes of compactions after revision `checked`, newest first, until all members
/// agree on one. Returns the newest revision that is now checked.
async fn check_compactions(context: &Context, timeout: Duration, checked: i64) -> i64 {
    let own_id = context.cluster.member_id;
    let others = Others::of(context, timeout);
    let left = context.store.compaction_hashes();
    let unchecked = left.iter().filter(|hash| hash.hash_revision > checked);
    for own in unchecked {
        let answers = others.hashes_at(own.hash_revision).await;
        let hashes = comparable(own_id, own, &answers);
        if raise_alarms(context, &hashes, others.ids.len() + 1, own).await {
            return checked;
        }
        if hashes.len() == others.ids.len() + 1 {
            tracing::info!(
                number_of_peers_checked = others.ids.len(),
                revision = own.hash_revision,
                compact_revision = own.compact_revision,
                "successfully checked hash on whole cluster"
            );
            return own.hash_revision;
        }
        tracing::warn!(
            number_of_peers_checked = hashes.len() - 1,
            number_of_peers = others.ids.len(),
            revision = own.hash_revision,
            "skipped revision in compaction hash check; was not able to check all peers"
        );
    }
    checked
}

/// Raises the alarm for each member that differs. Returns true on a mismatch.
async fn raise_alarms(
    context: &Context,
    hashes: &[(MemberId, u32)],
    members: usize,
    own: &HashKv,
) -> bool {
    // Leave out members that already have the alarm: their hash could outvote a healthy one while
    // another member is unreachable.
    let known = context.alarms.get(pb::AlarmType::Corrupt as i32);
    let trusted: Vec<(MemberId, u32)> = hashes
        .iter()
        .filter(|(id, _)| known.iter().all(|alarm| alarm.member_id != id.0))
        .copied()
        .collect();
    let wrong = corrupt_members(&trusted, members).unwrap_or_else(|| vec![UNDECIDED]);
    if wrong.is_empty() {
        return false;
    }

    tracing::error!(
        leader_id = %context.cluster.member_id,
        leader_revision = own.hash_revision,
        leader_compact_revision = own.compact_revision,
        leader_hash = own.hash,
        peer_ids = %ids_text(&wrong),
        quorum_exist = wrong != [UNDECIDED],
        "Detected hash mismatch"
    );
    for id in wrong {
        raise(context, id).await;
    }
    true
}

async fn raise(context: &Context, member_id: MemberId) {
    let known = context.alarms.get(pb::AlarmType::Corrupt as i32);
    if known.iter().any(|alarm| alarm.member_id == member_id.0) {
        return;
    }
    let request = pb::InternalRaftRequest {
        header: Some(context.ids.header()),
        alarm: Some(pb::AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: member_id.0,
            alarm: pb::AlarmType::Corrupt as i32,
        }),
        ..Default::default()
    };
    if let Err(error) = context.raft.propose(request).await {
        tracing::warn!(%error, "failed to raise CORRUPT alarm; the next check will retry");
    }
}

fn ids_text(ids: &[MemberId]) -> String {
    let texts: Vec<String> = ids.iter().map(ToString::to_string).collect();
    texts.join(",")
}

async fn hash(store: &Arc<Store>, revision: i64) -> Result<HashKv, ReadError> {
    let store = Arc::clone(store);
    let hashed = blocking(move || store.hash_kv(revision)).await;
    match hashed {
        Ok(Err(ReadError::Storage(error))) => {
            crate::runtime::fatal::stop_on_storage_error(&error);
            Err(error.into())
        }
        Ok(hashed) => hashed,
        // The task fails only by panicking.
        Err(error) => panic!("failed to compute a hash: {error}"),
    }
}
