//! Judges the timings against the promise of service, and works out the flags that would keep it.

use std::collections::BTreeSet;
use std::path::Path;

use ballast_api::ballast::v1::Timings;
use ballast_api::ballast::v1::slowness::Cause;
use ballast_text::slow::{self, milliseconds};

use super::verdict::{Finding, Kind, Severity, Verdict};
use crate::config::ELECTION_MS_MAX;
use crate::tools::offline::syncs::{HANGS_AFTER, Syncs};

/// The promise of service holds for syncs and round trips of up to these parts of the election
/// timeout, in percent.
const SYNC_PERCENT_MAX: u64 = 80;
const ROUND_TRIP_PERCENT_MAX: u64 = 30;
/// The advised timeout leaves room for times that are this many times the measured ones.
const MARGIN: u64 = 2;
const ELECTION_MS_DEFAULT: u64 = 1000;
const HEARTBEATS_PER_ELECTION: u64 = 10;
/// etcd warns of the same difference.
const CLOCK_DIFFERENCE_MS_MAX: u64 = 1000;

/// What was measured so far.
#[derive(Debug, Default)]
pub(super) struct Speed {
    /// The slow disks and links. How bad they are shows only against the timeouts.
    slow: Vec<String>,
    /// The longest sync and round trip.
    sync_us: u64,
    round_trip_us: u64,
    /// The shortest of the members' election timeouts.
    election_ms: Option<u64>,
}

impl Speed {
    pub(super) fn add_directory(
        &mut self,
        dir: &Path,
        syncs: Option<&Syncs>,
        verdict: &mut Verdict,
    ) {
        let name = dir.display();
        let Some(syncs) = syncs else {
            let message = format!("a sync in {name} hangs for {HANGS_AFTER:?}");
            return verdict.add(Finding::problem(Kind::DiskHangs, message));
        };

        self.sync_us = self.sync_us.max(syncs.p99_us);
        if syncs.p99_us > self.election_ms() * 1000 / HEARTBEATS_PER_ELECTION {
            let took = milliseconds(syncs.p99_us);
            self.slow.push(format!(
                "the disk of {name} is slow: syncs take up to {took}"
            ));
        }
        if syncs.is_in_memory {
            verdict.note(format!(
                "{name} is in memory, and lost with the machine's power"
            ));
        }
    }

    pub(super) fn add_members(&mut self, members: &[Timings], verdict: &mut Verdict) {
        let reports = members
            .iter()
            .map(|member| (member.member.as_str(), &member.slow[..]));
        for found in slow::Finding::all(reports) {
            // No timeout cures a disk or a link that has stopped, or a slow name server.
            let message = format!("{found}; {}", found.advice());
            match (found.cause, found.has_stopped()) {
                (Cause::Disk, true) => verdict.add(Finding::problem(Kind::DiskHangs, message)),
                (_, true) => verdict.add(Finding::problem(Kind::LinkBroken, message)),
                (Cause::NameLookup, false) => verdict.add(Finding::problem(Kind::Slow, message)),
                (_, false) => self.slow.push(message),
            }
        }

        for member in members {
            self.sync_us = self.sync_us.max(member.sync_us.unwrap_or(0));
            self.add_peers(member, verdict);
        }

        let timeouts: BTreeSet<_> = members
            .iter()
            .map(|member| member.election_timeout_ms)
            .collect();
        self.election_ms = timeouts.first().copied();
        if timeouts.len() > 1 {
            let message = "the members' --election-timeout differs; give all the same";
            verdict.add(Finding::problem(Kind::Settings, message.to_owned()));
        }
    }

    fn add_peers(&mut self, member: &Timings, verdict: &mut Verdict) {
        for peer in &member.peers {
            let Some(round_trip_us) = peer.round_trip_us else {
                continue;
            };
            self.round_trip_us = self.round_trip_us.max(round_trip_us);

            let difference = peer.clock_ahead_ms.unwrap_or(0).unsigned_abs();
            if difference > CLOCK_DIFFERENCE_MS_MAX + round_trip_us / 2000 {
                let (own, other) = (&member.member, &peer.peer);
                let message = format!(
                    "the clocks of {} and {} differ, which misdates logs and the archive; run NTP",
                    own.min(other),
                    own.max(other)
                );
                verdict.add(Finding::problem(Kind::Clocks, message));
            }
        }
    }

    fn election_ms(&self) -> u64 {
        self.election_ms.unwrap_or(ELECTION_MS_DEFAULT)
    }

    /// The shortest election timeout whose promise covers the measured times.
    fn needed_ms(&self) -> u64 {
        let for_syncs = self.sync_us.div_ceil(10 * SYNC_PERCENT_MAX);
        for_syncs.max(self.round_trip_us.div_ceil(10 * ROUND_TRIP_PERCENT_MAX))
    }

    /// Adds what is slow, and the timeouts that would suit it.
    pub(super) fn conclude(self, verdict: &mut Verdict) {
        let (current, needed) = (self.election_ms(), self.needed_ms());
        let severity = Severity::problem_if(needed > current);
        for message in self.slow {
            verdict.add(Finding::new(severity, Kind::Slow, message));
        }

        let mut message = if needed > ELECTION_MS_MAX {
            "too slow for any timeout".to_owned()
        } else if needed > current {
            format!("too slow for --election-timeout={current}, so the store may stop")
        } else if MARGIN * needed > current {
            format!("slow, and near the limit of --election-timeout={current}")
        } else {
            return;
        };

        let advised = (MARGIN * needed)
            .next_multiple_of(1000)
            .min(ELECTION_MS_MAX);
        if needed <= ELECTION_MS_MAX && advised > current {
            let heartbeat = advised / HEARTBEATS_PER_ELECTION;
            message += &format!(
                ". Set on every member: --heartbeat-interval={heartbeat} \
                 --election-timeout={advised} (in a StoreCluster's spec.options: \
                 heartbeat-interval: \"{heartbeat}\", election-timeout: \"{advised}\")"
            );
        }
        verdict.add(Finding::new(severity, Kind::Timeouts, message));
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::ballast::v1::PeerTimings;

    use super::*;

    /// Two members whose figures are in milliseconds.
    fn members(sync: u64, round_trip: u64, election: u64) -> [Timings; 2] {
        [("a", "b"), ("b", "a")].map(|(member, peer)| Timings {
            member: member.to_owned(),
            election_timeout_ms: election,
            sync_us: Some(sync * 1000),
            peers: vec![PeerTimings {
                peer: peer.to_owned(),
                round_trip_us: Some(round_trip * 1000),
                ..PeerTimings::default()
            }],
            ..Timings::default()
        })
    }

    fn judge(members: &[Timings]) -> (String, bool) {
        let (mut verdict, mut speed) = (Verdict::default(), Speed::default());
        speed.add_members(members, &mut verdict);
        speed.conclude(&mut verdict);
        (verdict.render(), verdict.must_act())
    }

    fn advised(text: &str) -> Option<u64> {
        let (_, flags) = text.split_once("Set on")?;
        flags.rsplit('=').next()?.split(' ').next()?.parse().ok()
    }

    #[test]
    fn the_limits_are_those_of_the_promise_and_the_advised_flags_end_the_advice() {
        for sync in [0, 5, 400, 401, 800, 801, 3000, 20_000] {
            for round_trip in [0, 150, 151, 300, 301, 900] {
                let (text, must_act) = judge(&members(sync, round_trip, 1000));
                assert_eq!(must_act, sync > 800 || round_trip > 300, "{text}");
                assert_eq!(advised(&text).is_some(), sync > 400 || round_trip > 150);
                let election = advised(&text).unwrap_or(1000);
                let (text, must_act) = judge(&members(sync, round_trip, election));
                assert!(!must_act && text.contains("No flags need"), "{text}");
            }
        }
        let (text, must_act) = judge(&members(41_000, 1, 1000));
        assert!(must_act && text.ends_with("too slow for any timeout\n"));
    }

    #[test]
    fn what_no_flag_cures_is_named_once() {
        let mut both = members(1, 1, 1000);
        both[0].peers[0].clock_ahead_ms = Some(5000);
        both[1].peers[0].clock_ahead_ms = Some(-5000);
        both[1].election_timeout_ms = 2000;
        let (text, must_act) = judge(&both);
        assert!(must_act && text.contains("--election-timeout differs"));
        assert_eq!(text.matches("the clocks of a and b").count(), 1, "{text}");
    }
}
