//! Plays members that lag and restart at random, against the truth about their data.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatches;
use ballast_api::ballastpeerpb::DataReport;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::verdict::Verdict;
use crate::verdict::ledger::{Hashes, Ledger, Listed, Past, Start};
use crate::verdict::revisions::{Point, Revisions};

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
    verdict: Verdict,
}

struct World {
    /// The revision after each entry, from index 0.
    log: Vec<i64>,
    members: Vec<Member>,
    random: StdRng,
}

impl Member {
    fn decide(&mut self) {
        self.verdict = self.ledger.decide(|_| String::new());
    }

    fn report(&self) -> DataReport {
        let point = self.revisions.last();
        DataReport {
            log_index: point.map_or(0, |point| point.index),
            revision: point.map_or(0, |point| point.revision),
            keys: self.id.0,
            mismatches: Some(self.verdict.published()),
            process: self.process,
            outvotes: self.verdict.outvoted_processes.clone(),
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
            ledger: Ledger::new(MemberId(id), Start::default(), Mismatches::default()),
            verdict: Verdict::new(MemberId(id), Vec::new()),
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
        let mut stored = member.verdict.published();
        stored.mismatches.retain(|mismatch| !mismatch.undecided);
        member.ledger = Ledger::new(member.id, Start::default(), stored);
        member.decide();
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
        member
            .ledger
            .set_members(member.report(), member.is_voter, &listed);
        for (id, report, _) in &peers {
            (member.ledger).record_report(*id, report.clone(), None, &member.revisions, &[]);
            member.decide();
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
        member.decide();
    }

    fn stopped(&self) -> Vec<bool> {
        let verdicts = self.members.iter().map(|member| &member.verdict);
        verdicts.map(|verdict| !verdict.serves_keys()).collect()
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
                assert!(!member.verdict.blames(member.id), "seed {seed}: {data:?}");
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
            assert_eq!(member.verdict.mismatches, [], "seed {seed}: {data:?}");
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
