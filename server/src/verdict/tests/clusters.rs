//! Plays the cases of `clusters.txt`: members exchange reports and hashes, and reach verdicts.

use std::collections::BTreeMap;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_api::ballastpeerpb::DataReport;
use ballast_api::etcdserverpb::HashKvResponse;
use ballast_api::verdict::Standing;
use ballast_storage::LogPosition;
use ballast_storage::mvcc::HashKv;
use ballast_text::mismatch::label;

use super::{Row, Words, assert_no_corrections, id_of, name_of, names_of};
use crate::verdict::ledger::{Evidence, Hashes, Ledger, Listed, Past, Start};
use crate::verdict::revisions::{Point, Revisions};
use crate::verdict::{Verdict, origins};

/// How often the members probe each other in a step. That is more than any patience in the ledger.
const ROUNDS: usize = 10;
/// The log index of the first step. Each further step is one entry later.
const FIRST_INDEX: u64 = 100;
/// Each member has started at this revision.
const START_REVISION: i64 = 4;

/// What a member keeps from one step to the next.
struct Process {
    number: u64,
    ledger: Ledger,
    verdict: Verdict,
}

/// A member during one step.
struct Member<'a> {
    id: MemberId,
    words: Words<'a>,
    index: u64,
    revisions: Revisions,
    process: Process,
}

impl<'a> Member<'a> {
    fn new(row: &Row<'a>, index: u64, earlier: &mut BTreeMap<MemberId, Process>) -> Self {
        let (name, words) = row.evidence.split_once(' ').unwrap();
        let (id, words) = (id_of(name), Words::parse(words));

        let is_new = words.has("late") || words.has("unused");
        let index = if is_new { 1 } else { index };
        let first_revision = match words.origin("origin") {
            Some(origin) => Some(origin.revision),
            None => words.number("began"),
        };
        let mut revisions = Revisions::default();
        if let Some(revision) = first_revision {
            revisions.record(Point { index: 1, revision });
        }
        if !is_new {
            let revision = words.number("revision").unwrap_or(9);
            revisions.record(Point { index, revision });
        }

        let process = match earlier.remove(&id) {
            Some(process) if !words.has("restarted") => process,
            ended => start(id, &words, index, ended.as_ref()),
        };
        Self {
            id,
            words,
            index,
            revisions,
            process,
        }
    }

    fn runs(&self) -> bool {
        !self.words.has("down")
    }

    fn listed(&self) -> Listed {
        let has_run = !self.words.has("late");
        Listed {
            is_voter: !self.words.has("learner"),
            answers: self.runs(),
            past: if has_run {
                Past::HasRun
            } else {
                Past::AbsentFounder
            },
        }
    }

    fn hash(&self) -> u32 {
        self.words.number("hash").unwrap_or(7)
    }

    fn compaction(&self) -> Option<HashKv> {
        let (from, to) = self.words.get("compacted")?.split_once("..").unwrap();
        Some(HashKv {
            hash: self.hash(),
            compact_revision: from.parse().unwrap(),
            hash_revision: to.parse().unwrap(),
            current_revision: 0,
        })
    }

    fn report(&self) -> DataReport {
        let unused = self.words.has("unused");
        let origin = self.words.origin("origin").filter(|_| !unused);
        DataReport {
            unused,
            started_with_data: self.words.has("late"),
            leader: MemberId::to_wire(self.words.member("leader")),
            compaction: self.compaction().map(|compaction| HashKvResponse {
                header: None,
                hash: compaction.hash,
                compact_revision: compaction.compact_revision,
                hash_revision: compaction.hash_revision,
            }),
            process: self.process.number,
            mismatches: Some(self.process.verdict.published()),
            outvotes: self.process.verdict.outvoted_processes.clone(),
            ..origins::beginning(origin, &self.revisions)
        }
    }

    /// What the guards have found against a peer, or against the leader that the peer follows.
    fn refusal_of(&self, peer: &Peer) -> Option<Evidence> {
        let refused = self.words.member("refuses")?;
        let is_of_leader = peer.report.leader == refused.0;
        (is_of_leader || peer.id == refused).then(|| Evidence {
            kind: Kind::History,
            text: "the logs conflict".to_owned(),
            is_of_leader,
        })
    }

    /// Takes each peer's report, and then reads all records if the ledger asks for that.
    fn compare(&mut self, peers: &[Peer]) {
        let (own, is_voter) = (self.report(), self.listed().is_voter);
        let listed = peers.iter().map(|peer| (peer.id, peer.listed)).collect();
        let (hash, compaction) = (self.hash(), self.compaction());
        let answering = peers.iter().filter(|peer| peer.listed.answers);
        let refusals: Vec<_> = answering
            .map(|peer| (peer, self.refusal_of(peer)))
            .collect();

        let (words, ledger) = (&self.words, &mut self.process.ledger);
        ledger.set_members(own.clone(), is_voter, &listed);
        ledger.surroundings.has_recent_leader = words.has("electing");
        ledger.surroundings.is_beside_used_store = words.has("third-store");
        if words.has("included") {
            ledger.end_verdicts_on_history();
        }
        for (peer, refusal) in refusals {
            let (report, compactions) = (peer.report.clone(), compaction.as_slice());
            ledger.record_report(peer.id, report, refusal, &self.revisions, compactions);
        }
        ledger.decide(name_of);

        let asked = ledger.peers_to_read();
        let answers = peers.iter().filter(|peer| asked.contains(&peer.id));
        if words.has("yields") {
            ledger.record_unfinished_reading();
        } else if !asked.is_empty() {
            ledger.record_reading(&Hashes {
                log_index: self.index,
                revision: own.revision,
                own: hash,
                peers: answers.map(|peer| (peer.id, peer.hash)).collect(),
            });
        }
        self.process.verdict = ledger.decide(name_of);
    }

    /// The verdict in the words of the table.
    fn conclusion(&self, peers: &[Peer]) -> String {
        if !self.runs() {
            return "-".to_owned();
        }

        let (verdict, own) = (&self.process.verdict, self.report());
        let mut parts = vec![restriction(verdict).to_owned()];
        let alike = |one: &Mismatch, other: &Mismatch| {
            (one.kind, one.standing_of(self.id)) == (other.kind, other.standing_of(self.id))
        };
        let groups = verdict.mismatches.chunk_by(alike);
        parts.extend(groups.map(|group| findings(self.id, group)));

        let is_excluded = |peer: &&Peer| {
            let has_other_origin = origins::admit_report(&own, &peer.report).is_err();
            !own.unused && (has_other_origin || verdict.admit_history_of(peer.id).is_err())
        };
        let excluded = names_of(peers.iter().filter(is_excluded).map(|peer| peer.id));
        parts.extend((!excluded.is_empty()).then(|| format!("excludes {excluded}")));

        if self.words.has("yields") && !self.process.ledger.peers_to_read().is_empty() {
            parts.push("wants a reading".to_owned());
        }
        if let Some(leader) = self.words.member("snapshot") {
            let report = &peers.iter().find(|peer| peer.id == leader).unwrap().report;
            let revisions = (!own.unused).then_some(&self.revisions);
            let takes_it = verdict.admit_snapshot(leader, report, revisions).is_ok();
            parts.push(if takes_it { "takes it" } else { "refuses it" }.to_owned());
        }
        if let Some(leader) = self.words.member("rebuild") {
            let may = verdict.forbidding_rebuild(leader).is_none();
            parts.push(if may { "may rebuild" } else { "no rebuild" }.to_owned());
        }
        parts.join(", ")
    }
}

/// Starts a member with the verdicts that its last process, or release 0.4.0, has stored.
fn start(id: MemberId, words: &Words<'_>, index: u64, ended: Option<&Process>) -> Process {
    let mut stored = ended.map_or_else(Mismatches::default, |ended| ended.verdict.published());
    stored.mismatches.retain(|found| !found.undecided);
    stored.mismatches.extend(stored_by_old_release(words));
    stored.last_index = FIRST_INDEX;

    let start = Start {
        revision: START_REVISION,
        replaced_at: if words.has("rebuilt") { index } else { 0 },
        last_entry: LogPosition {
            term: words.has("other-log").into(),
            index: FIRST_INDEX,
        },
        only_warns: words.has("warn"),
    };
    Process {
        number: 10 * index + id.0,
        ledger: Ledger::new(id, start, stored),
        verdict: Verdict::new(id, Vec::new()),
    }
}

/// Release 0.4.0 did not record whether a majority had decided.
fn stored_by_old_release(words: &Words<'_>) -> Option<Mismatch> {
    let (kind, (wrong, other)) = match words.get("0.4.0")? {
        verdict if verdict.contains('<') => (Kind::Revision, verdict.split_once('<')?),
        verdict => (Kind::Content, verdict.split_once('!')?),
    };
    let side = |name, revision| Side {
        member_id: id_of(name).0,
        revision,
        ..Side::default()
    };
    Some(Mismatch {
        kind: kind.into(),
        log_index: FIRST_INDEX / 2,
        wrong: Some(side(wrong, 2)),
        other: Some(side(other, 9)),
        ..Mismatch::default()
    })
}

fn restriction(verdict: &Verdict) -> &'static str {
    match (
        verdict.serves_keys(),
        verdict.may_lead(),
        verdict.admit_peers(),
    ) {
        (true, true, Ok(())) => "serves",
        (false, true, Ok(())) => "no keys",
        (false, false, Ok(())) => "no lead",
        (false, false, Err(_)) => "no part",
        _ => "has a restriction without those before it",
    }
}

/// Words mismatches that differ only in the peer.
fn findings(own_id: MemberId, group: &[Mismatch]) -> String {
    let standing = match group[0].standing_of(own_id).unwrap() {
        Standing::Tied => "tied with",
        Standing::Outvoted => "outvoted by",
        Standing::OfMajority => "outvotes",
        Standing::Lower => "lower than",
        Standing::Higher => "higher than",
    };
    let peers = names_of(group.iter().filter_map(|found| found.peer_of(own_id)));
    format!("{standing} {peers} ({})", label(group[0].kind()))
}

/// What the others can learn of a member.
struct Peer {
    id: MemberId,
    listed: Listed,
    report: DataReport,
    hash: u32,
}

fn peers_of(id: MemberId, members: &[Member<'_>]) -> Vec<Peer> {
    let others = members.iter().filter(|member| member.id != id);
    let peer = |member: &Member<'_>| Peer {
        id: member.id,
        listed: member.listed(),
        report: member.report(),
        hash: member.hash(),
    };
    others.map(peer).collect()
}

/// A case as far as it has been played.
#[derive(Default)]
struct Cluster {
    steps: u64,
    processes: BTreeMap<MemberId, Process>,
}

impl Cluster {
    /// Returns the corrections to the rows. In each round, the members take turns in their order.
    fn play(&mut self, rows: &[Row<'_>], rounds: usize) -> Vec<String> {
        let index = FIRST_INDEX + self.steps;
        let member = |row| Member::new(row, index, &mut self.processes);
        let mut members: Vec<_> = rows.iter().map(member).collect();

        for turn in (0..rounds).flat_map(|_| 0..rows.len()) {
            let peers = peers_of(members[turn].id, &members);
            if members[turn].runs() {
                members[turn].compare(&peers);
            }
        }

        let mut corrections = Vec::new();
        for (row, member) in rows.iter().zip(&members) {
            let peers = peers_of(member.id, &members);
            corrections.extend(row.correction(&member.conclusion(&peers)));
            member.words.assert_all_read();
        }

        self.steps += 1;
        self.processes = (members
            .into_iter()
            .map(|member| (member.id, member.process)))
        .collect();
        corrections
    }
}

#[test]
fn members_reach_the_verdicts_in_the_table() {
    let (mut cluster, mut corrections) = (Cluster::default(), Vec::new());
    let (mut rows, mut rounds) = (Vec::new(), ROUNDS);

    for (index, line) in include_str!("clusters.txt").lines().chain([""]).enumerate() {
        if let Some(row) = Row::parse(index, line) {
            rows.push(row);
            continue;
        }
        if !rows.is_empty() {
            corrections.extend(cluster.play(&std::mem::take(&mut rows), rounds));
        }

        match line {
            "" => (cluster, rounds) = (Cluster::default(), ROUNDS),
            "then" => rounds = ROUNDS,
            "once" => rounds = 1,
            comment => assert!(comment.starts_with('#'), "{comment}"),
        }
    }
    assert_no_corrections(&corrections);
}
