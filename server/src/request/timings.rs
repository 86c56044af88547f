//! Collects what this member has measured of its disk, its links and its name look-ups.
//!
//! A sync or a round trip is slow if it takes longer than `--heartbeat-interval`, and a look-up if
//! it takes longer than `--election-timeout`. So flags that suit a slow machine end its warnings.
//!
//! The same report feeds the warning (`jobs/slowness.rs`), the metric and the Status metadata.

use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::slowness::Cause;
use ballast_api::ballast::v1::{PeerTimings, Slowness, Timings};

use super::Context;
use crate::consensus::raft::DiskFault;
use crate::runtime::clock;
use crate::telemetry::metrics::disk::RECENT_SYNCS;

impl Context {
    pub(crate) fn timings(&self) -> Timings {
        let (heartbeat, syncs) = (self.raft.heartbeat_interval(), RECENT_SYNCS.lock().clone());
        let mut timings = Timings {
            member: self.name_of(self.cluster.member_id),
            heartbeat_ms: heartbeat.as_millis() as u64,
            election_timeout_ms: self.watch.election_timeout.as_millis() as u64,
            sync_us: syncs.median().map(micros),
            reminders: self.reminders(),
            ..Timings::default()
        };
        // A full disk has reports of its own.
        if let Some(DiskFault::LogHangs | DiskFault::DatabaseHangs | DiskFault::ApplyHangs) =
            self.raft.disk.fault()
        {
            timings.slow.push(slowness(Cause::Disk, "", None));
        } else if let took @ Some(_) = syncs.median_above(heartbeat, clock::now()) {
            timings.slow.push(slowness(Cause::Disk, "", took));
        }
        for id in self.cluster.other_ids() {
            self.add_peer(id, &mut timings);
        }
        timings
    }

    fn add_peer(&self, id: MemberId, timings: &mut Timings) {
        let (peers, peer) = (self.raft.peers(), self.name_of(id));
        let (probed, look_up) = (peers.probed(id), peers.look_up_state(id));
        let mut note = |cause, took| timings.slow.push(slowness(cause, &peer, took));
        match look_up {
            // Kubernetes drops the name of a pod that is gone; that is not the name server's fault.
            Some(it) if it.has_failed && (probed.is_some() || it.took > peers.patience()) => {
                note(Cause::NameLookup, None);
            }
            Some(it) if it.took > peers.patience() => note(Cause::NameLookup, Some(it.took)),
            _ => {}
        }
        let probed = probed.unwrap_or_default();
        let (round_trips, heartbeat) = (&probed.round_trips, self.raft.heartbeat_interval());
        if peers.stall(id).is_some() {
            note(Cause::Link, None);
        } else if let took @ Some(_) = round_trips.median_above(heartbeat, clock::now()) {
            note(Cause::Link, took);
        }
        let silence = peers.silent().into_iter().find(|silence| silence.id == id);
        timings.peers.push(PeerTimings {
            failure: silence.map_or_default(|silence| silence.error),
            peer,
            round_trip_us: round_trips.median().map(micros),
            applied_index: probed.recent_index(),
            clock_ahead_ms: probed.clock_ahead_ms,
            look_up_us: look_up.map(|it| micros(it.took)),
            still_calls: peers.still_calls(id),
            inbound_failure: peers.inbound_failure(id),
        });
    }

    /// A member's name, or its ID if it has never run.
    pub(crate) fn name_of(&self, id: MemberId) -> String {
        let name = self.cluster.member(id).map(|member| member.name);
        name.filter(|name| !name.is_empty())
            .unwrap_or_else(|| id.to_string())
    }
}

fn slowness(cause: Cause, peer: &str, took: Option<Duration>) -> Slowness {
    Slowness {
        cause: cause.into(),
        peer: peer.to_owned(),
        took_us: took.map(micros),
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}
