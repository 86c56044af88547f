//! Judges the timings against the promise of service, and works out the flags that would keep it.

use std::collections::BTreeSet;

use ballast_api::ballast::v1::Timings;
use ballast_api::ballast::v1::slowness::Cause;
use ballast_text::escape_controls;
use ballast_text::slow::{Finding, milliseconds};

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

/// What was found so far.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// What no timeout cures.
    problems: Vec<String>,
    slow: Vec<String>,
    notes: Vec<String>,
    /// The longest sync and round trip.
    sync_us: u64,
    round_trip_us: u64,
    /// The shortest of the members' election timeouts.
    election_ms: Option<u64>,
}

impl Verdict {
    pub(super) fn add_problem(&mut self, problem: String) {
        self.problems.push(problem);
    }

    pub(super) fn add_directory(&mut self, name: &str, syncs: Option<&Syncs>) {
        let Some(syncs) = syncs else {
            return self.add_problem(format!("a sync in {name} hangs for {HANGS_AFTER:?}"));
        };
        self.sync_us = self.sync_us.max(syncs.p99_us);
        if syncs.p99_us > self.election_ms() * 1000 / HEARTBEATS_PER_ELECTION {
            let took = milliseconds(syncs.p99_us);
            (self.slow).push(format!(
                "the disk of {name} is slow: syncs take up to {took}"
            ));
        }
        if syncs.is_in_memory {
            (self.notes).push(format!(
                "{name} is in memory, and lost with the machine's power"
            ));
        }
    }

    pub(super) fn add_members(&mut self, members: &[Timings]) {
        let reports = members.iter().map(|it| (it.member.as_str(), &it.slow[..]));
        for finding in Finding::all(reports) {
            let text = format!("{finding}; {}", finding.advice());
            if finding.has_stopped() || finding.cause == Cause::NameLookup {
                self.problems.push(text);
            } else {
                self.slow.push(text);
            }
        }
        self.add_peers(members);
        for member in members {
            for reminder in &member.reminders {
                self.add_problem(escape_controls(format!("{} {reminder}", member.member)));
            }
        }

        let syncs = members.iter().filter_map(|member| member.sync_us);
        self.sync_us = syncs.fold(self.sync_us, u64::max);
        let timeouts: BTreeSet<u64> = members.iter().map(|it| it.election_timeout_ms).collect();
        self.election_ms = timeouts.first().copied();
        if timeouts.len() > 1 {
            self.add_problem("the members' --election-timeout differs; give all the same".into());
        }
    }

    fn add_peers(&mut self, members: &[Timings]) {
        let (mut problems, mut unasked) = (BTreeSet::new(), BTreeSet::new());
        for member in members {
            let own = escape_controls(member.member.clone());
            for peer in &member.peers {
                let name = escape_controls(peer.peer.clone());
                let Some(round_trip_us) = peer.round_trip_us else {
                    let problem = match escape_controls(peer.failure.clone()).as_str() {
                        "" => format!("{own} gets no answer from {name}"),
                        failure => format!("{own} gets no answer from {name}: {failure}"),
                    };
                    problems.insert(problem);
                    continue;
                };
                self.round_trip_us = self.round_trip_us.max(round_trip_us);
                let difference = peer.clock_ahead_ms.unwrap_or(0).unsigned_abs();
                if difference > CLOCK_DIFFERENCE_MS_MAX + round_trip_us / 2000 {
                    problems.insert(format!(
                        "the clocks of {} and {} differ, which misdates logs and the archive; run NTP",
                        (&own).min(&name),
                        (&own).max(&name)
                    ));
                }
                if members.iter().all(|other| other.member != peer.peer) {
                    unasked.insert(format!("add {name} to --endpoints to see its disk"));
                }
            }
        }
        self.problems.extend(problems);
        self.notes.extend(unasked);
    }

    fn election_ms(&self) -> u64 {
        self.election_ms.unwrap_or(ELECTION_MS_DEFAULT)
    }

    /// The shortest election timeout whose promise covers the measured times.
    fn needed_ms(&self) -> u64 {
        let for_syncs = self.sync_us.div_ceil(10 * SYNC_PERCENT_MAX);
        for_syncs.max(self.round_trip_us.div_ceil(10 * ROUND_TRIP_PERCENT_MAX))
    }

    /// The text, and whether somebody must act.
    pub(super) fn render(&self) -> (String, bool) {
        let (current, needed) = (self.election_ms(), self.needed_ms());
        let advised = (MARGIN * needed)
            .next_multiple_of(1000)
            .min(ELECTION_MS_MAX);
        let is_tight = MARGIN * needed > current;
        let summary = if needed > ELECTION_MS_MAX {
            "too slow for any timeout".to_owned()
        } else if needed > current {
            format!("too slow for --election-timeout={current}, so the store may stop")
        } else if !self.problems.is_empty() {
            "there are problems that no flag cures".to_owned()
        } else if is_tight {
            format!("slow, and near the limit of --election-timeout={current}")
        } else if !self.slow.is_empty() {
            format!("slow, but well within --election-timeout={current}")
        } else {
            "fast enough".to_owned()
        };
        let mut text = format!("Verdict: {summary}.\n");
        for line in self.problems.iter().chain(&self.slow).chain(&self.notes) {
            text += &format!("  - {line}\n");
        }
        if is_tight && needed <= ELECTION_MS_MAX && advised > current {
            let heartbeat = advised / HEARTBEATS_PER_ELECTION;
            text += &format!(
                "Set on every member: --heartbeat-interval={heartbeat} --election-timeout={advised}\n\
                 In a StoreCluster's spec.options: heartbeat-interval: \"{heartbeat}\", \
                 election-timeout: \"{advised}\"\n"
            );
        } else if self.problems.is_empty() && needed <= current {
            text += "No flags need to change.\n";
        }
        (text, needed > current || !self.problems.is_empty())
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
        let mut verdict = Verdict::default();
        verdict.add_members(members);
        verdict.render()
    }

    fn advised(text: &str) -> Option<u64> {
        let line = text.lines().find(|line| line.starts_with("Set on"))?;
        line.rsplit('=').next()?.parse().ok()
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
        assert!(must_act && text == "Verdict: too slow for any timeout.\n");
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

        let [mut one, _] = members(1, 1, 1000);
        assert!(judge(&[one.clone()]).0.contains("add b to --endpoints"));
        one.peers[0].round_trip_us = None;
        let (text, must_act) = judge(&[one]);
        assert!(must_act && text.contains("a gets no answer from b"));
    }
}
