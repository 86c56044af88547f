//! Plays members whose ledgers exchange reports and hashes, against the truth about their data.

use ballast_api::ballast::v1::Mismatches;
use ballast_api::ballastpeerpb::Origin;
use ballast_api::etcdserverpb::HashKvResponse;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::consensus::raft::revisions::Point;

/// A member whose data is a number: members with the same revisions and content are equal.
struct Member {
    id: MemberId,
    /// Added to the revision that the log alone would give.
    offset: i64,
    content: u32,
    applied: u64,
    is_voter: bool,
    runs: bool,
    process: u64,
    revisions: Revisions,
    ledger: Ledger,
}

struct World {
    /// The revision after each entry, from index 0.
    log: Vec<i64>,
    members: Vec<Member>,
    random: StdRng,
}

impl Member {
    fn is_stopped(&self) -> bool {
        let known = self.ledger.mismatches();
        known
            .iter()
            .any(|mismatch| self.ledger.withholds_keys_for(mismatch))
    }

    fn report(&self) -> DataReport {
        let point = self.revisions.last();
        DataReport {
            log_index: point.map_or(0, |point| point.index),
            revision: point.map_or(0, |point| point.revision),
            keys: self.id.0,
            mismatches: Some(Mismatches {
                mismatches: self.ledger.mismatches(),
                stopped: self.is_stopped(),
                ..Mismatches::default()
            }),
            process: self.process,
            outvotes: self.ledger.outvoted_processes(),
            ..DataReport::default()
        }
    }
}

impl World {
    /// One member for each offset and content.
    fn new(seed: u64, data: &[(i64, u32)]) -> Self {
        let member = |(id, &(offset, content))| Member {
            id: MemberId(id),
            offset,
            content,
            applied: 0,
            is_voter: true,
            runs: true,
            process: id + 1,
            revisions: Revisions::default(),
            ledger: Ledger::new(MemberId(id), Start::default(), Vec::new()),
        };
        Self {
            log: vec![1, 1],
            members: (0..).zip(data).map(member).collect(),
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// The member forgets all but its stored mismatches.
    fn restart(&mut self, index: usize) {
        let member = &mut self.members[index];
        let mut stored = member.ledger.mismatches();
        stored.retain(|mismatch| !mismatch.undecided);
        member.ledger = Ledger::new(member.id, Start::default(), stored);
        member.process += 100;
        member.revisions = Revisions::default();
        member.revisions.record(Point {
            index: member.applied,
            revision: self.log[member.applied as usize] + member.offset,
        });
    }

    /// Some entries are written, each member applies some, and all probe each other.
    fn step(&mut self) {
        for _ in 0..self.random.random_range(0..20) {
            let raises = self.random.random_bool(0.7);
            self.log
                .push(self.log[self.log.len() - 1] + i64::from(raises));
        }
        for member in &mut self.members {
            let until = self
                .random
                .random_range(member.applied..self.log.len() as u64);
            for index in member.applied + 1..=until {
                let revision = self.log[index as usize] + member.offset;
                member.revisions.record(Point { index, revision });
            }
            member.applied = until;
        }

        let mut turns: Vec<usize> = (0..self.members.len()).collect();
        turns.retain(|turn| self.members[*turn].runs);
        turns.shuffle(&mut self.random);
        for turn in turns {
            self.compare(turn);
        }
    }

    fn compare(&mut self, index: usize) {
        let own_id = self.members[index].id;
        let peers = self.members.iter().filter(|member| member.id != own_id);
        let listed = peers
            .clone()
            .map(|peer| (peer.id, listed(peer.is_voter, peer.runs)));
        let listed = listed.collect();
        let running = peers.filter(|peer| peer.runs);
        let peers: Vec<_> = running
            .map(|peer| (peer.id, peer.report(), peer.content))
            .collect();

        let member = &mut self.members[index];
        member.ledger.set_peers(&listed);
        member.ledger.set_own(member.report(), member.is_voter);
        for (id, report, _) in &peers {
            (member.ledger).record_report(*id, report.clone(), None, &member.revisions, &[]);
            member.ledger.decide();
        }

        let asked = member.ledger.peers_to_read();
        let answers = peers.iter().filter(|(id, ..)| asked.contains(id));
        let hashes = Hashes {
            log_index: member.applied,
            revision: 1,
            own: member.content,
            peers: answers.map(|(id, _, content)| (*id, *content)).collect(),
        };
        if !asked.is_empty() {
            member.ledger.record_reading(&hashes);
        }
    }

    fn stopped(&self) -> Vec<bool> {
        self.members.iter().map(Member::is_stopped).collect()
    }

    /// Returns who is stopped at the end.
    fn settle(&mut self) -> Vec<bool> {
        for _ in 0..40 {
            self.step();
        }
        self.stopped()
    }
}

fn listed(is_voter: bool, answers: bool) -> Listed {
    Listed {
        is_voter,
        answers,
        past: Past::HasRun,
    }
}

#[test]
fn a_majority_of_the_voters_is_never_blamed_and_all_others_stop_until_they_are_equal() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let (voters, learners) = (random.random_range(1..=5), random.random_range(0..=2));
        let majority = voters / 2 + 1;
        let data: Vec<(i64, u32)> = (0..voters + learners)
            .map(|index| {
                let others = [(9, 0), (9, 1), (8, 2), (10, 3), (500, 4)];
                others[if index < majority {
                    0
                } else {
                    random.random_range(0..5)
                }]
            })
            .collect();
        let mut world = World::new(seed, &data);
        for learner in &mut world.members[voters..] {
            learner.is_voter = false;
        }

        for _ in 0..20 {
            world.step();
            world.restart(random.random_range(0..data.len()));
            for member in &world.members[..majority] {
                assert!(!member.ledger.is_blamed(), "seed {seed}: {data:?}");
            }
        }
        let wrong: Vec<_> = data.iter().map(|own| *own != data[0]).collect();
        assert_eq!(world.settle(), wrong, "seed {seed}: {data:?}");

        for index in 0..data.len() {
            let member = &mut world.members[index];
            (member.offset, member.content) = data[0];
            world.restart(index);
        }
        world.settle();
        for member in &world.members {
            assert_eq!(member.ledger.mismatches(), [], "seed {seed}: {data:?}");
        }
    }
}

#[test]
fn a_majority_that_serves_does_not_pause_when_another_revision_arrives() {
    for seed in 0..100 {
        let mut world = World::new(seed, &[(0, 7), (0, 7), (3, 8)]);
        world.members[2].runs = false;
        world.settle();

        world.members[2].runs = true;
        for _ in 0..20 {
            world.step();
            assert_eq!(world.stopped()[..2], [false; 2], "seed {seed}");
        }
        assert!(world.stopped()[2], "seed {seed}");
    }
}

#[test]
fn two_revisions_both_withhold_keys_until_a_majority_decides_and_its_verdict_stands() {
    let mut world = World::new(1, &[(0, 7), (0, 7), (3, 8)]);
    world.members[1].runs = false;
    assert_eq!(world.settle(), [true, false, true]);
    world.members[1].runs = true;
    assert_eq!(world.settle(), [false, false, true]);

    // The revisions may meet again, or change their order.
    world.members[1].runs = false;
    for offset in [3, 0, -1] {
        world.members[2].offset = offset;
        world.restart(0);
        world.restart(2);
        assert_eq!(world.settle(), [false, false, true], "at offset {offset}");
    }

    world.members.pop();
    world.settle();
    assert_eq!(world.members[0].ledger.mismatches(), []);
}

#[test]
fn a_learner_puts_no_voter_in_doubt() {
    let mut world = World::new(1, &[(0, 7), (0, 7), (3, 8)]);
    (world.members[1].runs, world.members[2].is_voter) = (false, false);
    assert_eq!(world.settle(), [false, false, true]);
}

#[test]
fn a_report_from_before_a_rebuild_does_not_stop_the_rebuilt_member() {
    for wrong in [(0, 8), (3, 8)] {
        let mut world = World::new(1, &[wrong, (0, 7), (0, 7)]);
        assert_eq!(world.settle(), [true, false, false]);

        (world.members[0].offset, world.members[0].content) = (0, 7);
        world.restart(0);
        let start = Start {
            revision: 1,
            replaced_at: world.log.len() as u64,
        };
        let rebuilt = &mut world.members[0];
        rebuilt.ledger = Ledger::new(rebuilt.id, start, rebuilt.ledger.mismatches());
        world.compare(0);
        assert!(!world.members[0].is_stopped());
    }
}

#[test]
fn a_difference_that_is_seen_once_stops_nobody() {
    let mut world = World::new(1, &[(0, 7), (0, 7), (0, 7)]);
    world.settle();
    let (ahead, member) = (world.members[1].report(), &mut world.members[0]);

    let report = DataReport {
        revision: ahead.revision + 1_000,
        ..ahead
    };
    (member.ledger).record_report(MemberId(1), report, None, &member.revisions, &[]);
    let hashes = Hashes {
        log_index: member.applied,
        revision: 1,
        own: 8,
        peers: vec![(MemberId(1), 7), (MemberId(2), 7)],
    };
    assert!(member.ledger.record_reading(&hashes));

    assert_eq!(member.ledger.mismatches(), []);
    assert_eq!(world.settle(), [false; 3]);
}

#[test]
fn the_hashes_of_compactions_decide_even_if_no_reading_ever_finishes() {
    let revisions = Revisions::default();
    revisions.record(Point {
        index: 9,
        revision: 9,
    });
    let start = Start {
        revision: 4,
        replaced_at: 0,
    };
    let (mut ledger, peers) = (
        Ledger::new(MemberId(0), start, Vec::new()),
        [1, 2].map(MemberId),
    );
    ledger.set_peers(&peers.map(|id| (id, listed(true, true))).into());
    ledger.record_unfinished_reading();

    let mut compact = |at: i64, their_previous: i64, their_hash: u32| {
        let compaction = HashKv {
            hash: 7,
            compact_revision: at - 1,
            hash_revision: at,
            current_revision: 9,
        };
        let report = DataReport {
            log_index: 9,
            revision: 9,
            compaction: Some(HashKvResponse {
                header: None,
                hash: their_hash,
                compact_revision: their_previous,
                hash_revision: at,
            }),
            ..DataReport::default()
        };
        for id in [peers, peers].concat() {
            ledger.record_report(id, report.clone(), None, &revisions, &[compaction]);
        }
        let known = ledger.mismatches();
        let is_wrong = known.iter().any(|mismatch| mismatch.blames(MemberId(0)));
        (ledger.peers_to_read().len(), is_wrong)
    };

    assert_eq!(compact(3, 2, 7), (2, false), "it covers too few records");
    assert_eq!(compact(4, 3, 7), (0, false));
    assert_eq!(
        compact(5, 1, 8),
        (0, false),
        "they compacted at other points"
    );
    assert_eq!(compact(6, 5, 8), (2, false));
    assert_eq!(compact(7, 6, 8), (2, true));
}

/// Member 0 of three, which has lately had a leader, and no report of either peer so far.
fn member_that_names(leader: Option<MemberId>) -> Member {
    let mut member = World::new(1, &[(0, 7)]).members.remove(0);
    let peers = [1, 2].map(|id| (MemberId(id), listed(true, false)));
    member.ledger.set_peers(&peers.into());

    let report = DataReport {
        leader: MemberId::to_wire(leader),
        origin: Some(Origin::default()),
        ..member.report()
    };
    member.ledger.set_own(report, true);
    member.ledger.set_recent_leader(true);
    member
}

fn hear_of_difference(member: &mut Member, peer: MemberId, kind: Kind) {
    let evidence = Evidence {
        kind,
        text: "the guards have refused the peer".to_owned(),
        is_of_leader: false,
    };
    let origin = Origin {
        digest: u64::from(kind == Kind::Origin),
        ..Origin::default()
    };
    let report = DataReport {
        origin: Some(origin),
        ..DataReport::default()
    };

    (member.ledger).record_report(peer, report, Some(&evidence), &member.revisions, &[]);
    member.ledger.decide();
}

#[test]
fn a_member_between_two_leaders_stops_for_a_tie_only_if_no_election_ends_it() {
    let peer = MemberId(2);
    for (kind, leader) in [
        (Kind::Origin, None),
        (Kind::Origin, Some(peer)),
        (Kind::History, None),
    ] {
        let mut member = member_that_names(leader);
        hear_of_difference(&mut member, peer, kind);
        assert!(!member.is_stopped(), "{kind:?}, {leader:?}");
        // The known mismatch keeps the peer's snapshots out meanwhile.
        assert_eq!(member.ledger.mismatches().len(), 1, "{kind:?}, {leader:?}");

        member.ledger.set_recent_leader(false);
        assert!(member.is_stopped(), "{kind:?}, {leader:?}");
    }
}

#[test]
fn a_member_that_differs_from_both_peers_awaits_no_election() {
    for kind in [Kind::Origin, Kind::History] {
        let mut member = member_that_names(None);
        hear_of_difference(&mut member, MemberId(1), kind);
        hear_of_difference(&mut member, MemberId(2), kind);
        assert!(member.is_stopped(), "{kind:?}");
    }
}
