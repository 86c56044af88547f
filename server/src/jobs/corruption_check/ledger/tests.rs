//! Plays members whose ledgers exchange reports and hashes, against the truth about their data.

use ballast_api::ballast::v1::Mismatches;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::*;

/// A member whose data is a number: members with the same revisions and content are equal.
struct Member {
    id: MemberId,
    /// Added to the revision that the log alone would give.
    offset: i64,
    content: u32,
    applied: u64,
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
    fn own(&self) -> Own {
        Own {
            log_index: self.applied,
            keys: self.id.0,
        }
    }

    fn is_stopped(&self) -> bool {
        let known = self.ledger.mismatches();
        known.iter().any(|mismatch| blames(mismatch, self.id))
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
            }),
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
        member.ledger = Ledger::new(member.id, Start::default(), member.ledger.mismatches());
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
        turns.shuffle(&mut self.random);
        for turn in turns {
            self.compare(turn);
        }
    }

    fn compare(&mut self, index: usize) {
        let own_id = self.members[index].id;
        let peers = self.members.iter().filter(|member| member.id != own_id);
        let peers: Vec<_> = peers
            .map(|peer| (peer.id, peer.report(), peer.content))
            .collect();
        let ids: Vec<_> = peers.iter().map(|(id, ..)| *id).collect();

        let member = &mut self.members[index];
        let own = member.own();
        member.ledger.set_peers(&ids);
        for (id, report, _) in &peers {
            (member.ledger).record_report(*id, report, own, &member.revisions, &[]);
        }

        let asked = member.ledger.peers_to_read(|_| true);
        let answers = peers.iter().filter(|(id, ..)| asked.contains(id));
        let hashes = Hashes {
            revision: 1,
            own: member.content,
            peers: answers.map(|(id, _, content)| (*id, *content)).collect(),
        };
        member.ledger.record_reading(&hashes, own);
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

/// Who must stop: whoever has a lower revision than another, or differs from a majority.
fn wrong_in(data: &[(i64, u32)]) -> Vec<bool> {
    let count = |wanted| data.iter().filter(|other| **other == wanted).count();
    let is_wrong = |own: &(i64, u32)| {
        let outvotes = |other: &(i64, u32)| {
            other.0 == own.0 && other.1 != own.1 && 2 * count(*other) > data.len()
        };
        data.iter().any(|other| other.0 > own.0 || outvotes(other))
    };
    data.iter().map(is_wrong).collect()
}

#[test]
fn exactly_the_wrong_members_stop_and_they_serve_again_once_all_are_equal() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let data: Vec<(i64, u32)> = (0..random.random_range(2..=5))
            .map(|_| {
                let offset = [0, 0, 0, 0, 0, 1, 500][random.random_range(0..7)];
                (offset, [0, 0, 0, 1, 2][random.random_range(0..5)])
            })
            .collect();
        let (mut world, wrong) = (World::new(seed, &data), wrong_in(&data));

        for _ in 0..20 {
            world.step();
            world.restart(random.random_range(0..data.len()));
            let mut stopped = world.stopped().into_iter().zip(&wrong);
            assert!(
                stopped.all(|(stops, is_wrong)| !stops || *is_wrong),
                "seed {seed}"
            );
        }
        assert_eq!(world.settle(), wrong, "seed {seed}: {data:?}");

        for index in 0..data.len() {
            let member = &mut world.members[index];
            (member.offset, member.content) = (500, 0);
            world.restart(index);
        }
        world.settle();
        for member in &world.members {
            assert_eq!(member.ledger.mismatches(), [], "seed {seed}: {data:?}");
        }
    }
}

#[test]
fn a_lower_side_that_overtakes_the_other_stays_wrong_until_that_is_removed() {
    let mut world = World::new(1, &[(3, 7), (0, 8), (0, 8)]);
    assert_eq!(world.settle(), [false, true, true]);

    for offset in [3, 9] {
        for index in [1, 2] {
            world.members[index].offset = offset;
            world.restart(index);
        }
        assert_eq!(world.settle(), [false, true, true], "at offset {offset}");
    }

    world.members.remove(0);
    assert_eq!(world.settle(), [false, false]);
}

#[test]
fn a_member_that_joins_the_right_side_does_not_yield_to_a_wrong_one_that_has_overtaken() {
    let mut world = World::new(1, &[(3, 7), (0, 8), (3, 7)]);
    assert_eq!(world.settle(), [false, true, false]);
    world.members[1].offset = 9;
    world.restart(1);

    let newcomer = &mut world.members[2];
    newcomer.id = MemberId(9);
    newcomer.ledger = Ledger::new(newcomer.id, Start::default(), Vec::new());
    assert_eq!(world.settle(), [false, true, false]);
}

#[test]
fn a_finding_from_before_a_rebuild_does_not_stop_the_rebuilt_member() {
    let mut world = World::new(1, &[(0, 8), (0, 7), (0, 7)]);
    assert_eq!(world.settle(), [true, false, false]);

    let (stale, rebuilt) = (world.members[1].report(), &mut world.members[0]);
    let start = Start {
        revision: 1,
        replaced_at: world.log.len() as u64,
    };
    rebuilt.ledger = Ledger::new(rebuilt.id, start, rebuilt.ledger.mismatches());
    rebuilt.ledger.set_peers(&[MemberId(1), MemberId(2)]);
    let own = rebuilt.own();
    (rebuilt.ledger).record_report(MemberId(1), &stale, own, &rebuilt.revisions, &[]);
    assert!(!rebuilt.is_stopped());
}

#[test]
fn a_difference_that_is_seen_once_stops_nobody() {
    let mut world = World::new(1, &[(0, 7), (0, 7), (0, 7)]);
    world.settle();
    let (ahead, member) = (world.members[1].report(), &mut world.members[0]);
    let own = member.own();

    let report = DataReport {
        revision: ahead.revision + 1_000,
        ..ahead
    };
    (member.ledger).record_report(MemberId(1), &report, own, &member.revisions, &[]);
    let hashes = Hashes {
        revision: 1,
        own: 8,
        peers: vec![(MemberId(1), 7), (MemberId(2), 7)],
    };
    assert!(member.ledger.record_reading(&hashes, own));

    assert_eq!(member.ledger.mismatches(), []);
    assert_eq!(world.settle(), [false; 3]);
}

#[test]
fn the_hashes_of_compactions_decide_even_if_no_reading_ever_finishes() {
    let (revisions, own) = (
        Revisions::default(),
        Own {
            log_index: 9,
            keys: 1,
        },
    );
    revisions.record(Point {
        index: 9,
        revision: 9,
    });
    let (mut ledger, peers) = (
        Ledger::new(
            MemberId(0),
            Start {
                revision: 4,
                replaced_at: 0,
            },
            Vec::new(),
        ),
        [1, 2].map(MemberId),
    );
    ledger.set_peers(&peers);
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
            ledger.record_report(id, &report, own, &revisions, &[compaction]);
        }
        let known = ledger.mismatches();
        let is_wrong = known.iter().any(|mismatch| blames(mismatch, MemberId(0)));
        (ledger.peers_to_read(|_| true).len(), is_wrong)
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
