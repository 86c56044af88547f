//! Pings each peer periodically, to track reachability and round-trip time.
//!
//! Followers exchange no other messages, and a new leader must already know which peers are up.
//!
//! etcd: server/etcdserver/api/rafthttp/probing_status.go.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::{PingReply, PingRequest};
use futures::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::{Response, Status};

use super::identity::is_removed_member;
use super::{Client, Peers, Purpose, floor};
use crate::runtime::clock;
use crate::runtime::logging::Repeats;

/// The time between two probes of the same member.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this many rounds of probes, names are looked up again, and broken links are logged.
const ROUNDS_PER_LOOK_UP: u32 = 10;

/// The longest time between two probes from a member that runs.
pub(crate) fn gap_max(peers: &Peers) -> Duration {
    INTERVAL + peers.patience()
}

/// Probes until a peer reports that this member was removed.
pub async fn run(peers: Arc<Peers>) {
    // A member could become ready beside older peers before its first probe. Peers may still be
    // starting, so a failure counts for nothing yet.
    let releases = peers.ids().into_iter().map(|id| peers.ask_for_release(id));
    tokio::join!(join_all(releases), probe_until_removed(&peers));
}

async fn probe_until_removed(peers: &Peers) {
    // A silent peer must not delay the probes of the others, which bring their counts of bytes.
    let mut ticks = interval_at(Instant::from_std(clock::now()) + INTERVAL, INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let warnings = Repeats::new();
    loop {
        for _ in 0..ROUNDS_PER_LOOK_UP {
            ticks.tick().await;
            if is_removed(peers).await {
                return;
            }
        }
        peers.refresh_names();
        warn_of_broken_links(peers, &warnings);
    }
}

/// A peer that has never answered this process appears in no other warning.
fn warn_of_broken_links(peers: &Peers, warnings: &Repeats<1>) {
    let now = clock::now();
    let is_due = |id: MemberId, cause: &str| warnings.pass(&id.to_string(), cause, now).is_some();

    for silence in peers.silent() {
        if !is_due(silence.id, &silence.error) {
            continue;
        }
        if let Err(refusal) = peers.check_release(silence.id) {
            floor::log_refusal(silence.id, refusal.message());
        } else {
            tracing::warn!(
                peer_id = %silence.id,
                urls = silence.urls,
                error = silence.error,
                advice = peers.remedy(silence.id),
                "peer does not answer; check that it runs, and that these are its peer URLs"
            );
        }
    }

    for complaint in peers.complaints() {
        if is_due(complaint.id, &complaint.remedy) {
            tracing::warn!(
                peer_id = %complaint.id,
                error = complaint.error,
                advice = complaint.remedy,
                "peer answers, but cannot connect to this member"
            );
        }
    }
}

/// Probes all peers, and returns whether one reports that this member was removed.
pub(crate) async fn is_removed(peers: &Peers) -> bool {
    let probes = peers.ids().into_iter().map(|id| probe(peers, id));
    join_all(probes).await.contains(&true)
}

/// Pings a member, and fails if it does not reply within `timeout`.
pub(crate) async fn ping(client: &mut Client, timeout: Duration) -> Result<PingReply, Status> {
    send(client, PingRequest::default(), timeout).await
}

/// Asks a member which members it cannot reach, after a new attempt to reach this one. None if it
/// does not reply.
pub(crate) async fn unreachable_from(peers: &Peers, id: MemberId) -> Option<Vec<MemberId>> {
    let mut client = peers.client(id, Purpose::Control)?;
    let request = PingRequest {
        call_back: true,
        applied: None,
    };
    let reply = send(&mut client, request, 2 * peers.patience())
        .await
        .ok()?;
    Some(reply.unreachable.into_iter().map(MemberId).collect())
}

/// Probes a member now, without waiting for its turn.
pub(crate) async fn refresh(peers: &Peers, id: MemberId) {
    probe(peers, id).await;
}

pub(crate) async fn send(
    client: &mut Client,
    request: PingRequest,
    timeout: Duration,
) -> Result<PingReply, Status> {
    let answer = tokio::time::timeout(timeout, client.ping(request)).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("ping timed out")));
    answer.map(Response::into_inner)
}

/// Returns true if the peer reports that this member was removed.
async fn probe(peers: &Peers, id: MemberId) -> bool {
    let Err(status) = try_probe(peers, id).await else {
        return false;
    };
    peers.record_failure(id, &status);
    is_removed_member(&status)
}

async fn try_probe(peers: &Peers, id: MemberId) -> Result<(), Status> {
    peers.reconnect_if_misdirected(id);
    let Some(mut client) = peers.client_for_probes(id) else {
        return Ok(());
    };
    let began = clock::now();
    let reply = ping(&mut client, peers.patience()).await?;
    let took = clock::now() - began;

    // The question is needed only beside release 0.6.0, whose reply names no release, like those of
    // the releases below the floor.
    if reply.release.is_empty() {
        peers.ask_for_release(id).await?;
    } else {
        peers.record_release(id, &reply.release);
    }
    peers.check_release(id)?;

    peers.record_reply(id);
    peers.record_ping(id, took, &reply);
    Ok(())
}
