//! Runs the tables of single comparisons, in which each line is a case of its own.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::Side;
use ballast_api::ballastpeerpb::{self as pb, DataReport};
use ballast_api::etcdserverpb::HashKvResponse;
use ballast_storage::LogPosition;
use ballast_storage::wal::WalVote;

use super::{Row, Words, assert_no_corrections, id_of, names_of};
use crate::verdict::Verdict;
use crate::verdict::histories::{self, History};
use crate::verdict::majority::{Answer, comparable, corrupt_members};
use crate::verdict::origins::{self, Comparison, FirstHash};
use crate::verdict::revisions::{Point, Revisions};

#[track_caller]
fn check(table: &str, conclude: impl Fn(&Words<'_>) -> String) {
    let lines = table.lines().enumerate();
    let rows = lines.filter_map(|(index, line)| Row::parse(index, line));
    let corrections = rows.filter_map(|row| {
        let words = Words::parse(row.evidence);
        let result = conclude(&words);
        words.assert_all_read();
        row.correction(&result)
    });
    assert_no_corrections(&corrections.collect::<Vec<_>>());
}

#[test]
fn origins_compare_as_in_the_table() {
    check(include_str!("origins.txt"), |words| {
        let own = words.origin("own");
        let comparison = if words.has("names") {
            let digest = words.origin("names").map(|origin| origin.digest);
            match origins::admit_digest(own, digest) {
                Err(refused) => Some(Comparison::Different(refused.0)),
                Ok(()) => (!origins::needs_report(own, digest)).then_some(Comparison::Passed),
            }
        } else if let Some(hash) = words.get("hash") {
            Some(origins::by_hash(own.unwrap(), first_hash(hash, words)))
        } else {
            let report = DataReport {
                log_index: words.number("index").unwrap(),
                revision: words.number("revision").unwrap(),
                started_with_data: words.has("with-data"),
                ..DataReport::default()
            };
            origins::by_report(own.unwrap(), &report)
        };

        let result = match comparison {
            None => "needs more",
            Some(Comparison::Passed) => "passed",
            Some(Comparison::Unused) => "unused",
            Some(Comparison::Different(_)) => "different",
            Some(Comparison::Impossible) => "impossible",
        };
        result.to_owned()
    });
}

fn first_hash(hash: &str, words: &Words<'_>) -> FirstHash {
    match hash {
        "compacted" => FirstHash::Compacted,
        "behind" => FirstHash::Behind(words.number("revision").unwrap()),
        hash => FirstHash::Found(HashKvResponse {
            hash: hash.parse().unwrap(),
            compact_revision: words.number("compact-revision").unwrap_or(-1),
            ..HashKvResponse::default()
        }),
    }
}

/// An entry in the form `2x@3`: its term, a letter for its command if that is known, and its index.
fn entry(text: &str) -> pb::Landmark {
    let (entry, index) = text.split_once('@').unwrap();
    pb::Landmark {
        term: entry[..1].parse().unwrap(),
        index: index.parse().unwrap(),
        revision: 0,
        request_id: entry.as_bytes().get(1).copied().map_or(0, u64::from),
    }
}

fn checksum_of(entry: &pb::Landmark) -> Option<u32> {
    (entry.request_id != 0).then(|| entry.request_id.try_into().unwrap())
}

/// A vote in the form `3b`: a term, and the member that has won it.
fn vote(text: &str) -> pb::Vote {
    pb::Vote {
        term: text[..1].parse().unwrap(),
        voted_for: id_of(&text[1..]).0,
        committed: true,
    }
}

struct Log {
    entries: Vec<pb::Landmark>,
    purged: u64,
    committed: u64,
    vote: Option<pb::Vote>,
    landmarks: Vec<pb::Landmark>,
    revisions: Revisions,
}

impl Log {
    fn new(words: &Words<'_>) -> Self {
        let numbered = (1..).zip(words.get("log").unwrap().split(','));
        let entries: Vec<_> =
            (numbered.map(|(index, text)| entry(&format!("{text}@{index}")))).collect();
        let committed = words.number("committed").unwrap_or(entries.len() as u64);

        // Each entry raises the revision.
        let mut revisions = Revisions::default();
        for index in 1..=committed {
            let revision = index.cast_signed();
            revisions.record(Point { index, revision });
        }

        Self {
            entries,
            purged: words.number("purged").unwrap_or(0),
            committed,
            vote: words.get("vote").map(vote),
            landmarks: words.get("landmark").map(entry).into_iter().collect(),
            revisions,
        }
    }

    fn at(&self, index: u64) -> Option<&pb::Landmark> {
        self.entries.iter().find(|entry| entry.index == index)
    }
}

impl History for Log {
    fn term_of(&self, index: u64) -> Option<u64> {
        Some(self.at(index).filter(|_| index > self.purged)?.term)
    }

    fn checksum(&self, at: LogPosition) -> Option<u32> {
        checksum_of(
            self.at(at.index)
                .filter(|_| self.term_of(at.index) == Some(at.term))?,
        )
    }

    fn purged(&self) -> LogPosition {
        LogPosition {
            term: self.at(self.purged).map_or(0, |entry| entry.term),
            index: self.purged,
        }
    }

    fn committed_index(&self) -> u64 {
        self.committed
    }

    fn vote(&self) -> Option<WalVote> {
        self.vote.map(|vote| WalVote {
            term: vote.term,
            voted_for: Some(vote.voted_for),
            committed: vote.committed,
        })
    }

    fn landmarks(&self) -> Vec<pb::Landmark> {
        self.landmarks.clone()
    }

    fn revision_instead_of(&self, theirs: Point) -> Option<i64> {
        self.revisions.instead_of(theirs)
    }
}

#[test]
fn histories_compare_as_in_the_table() {
    check(include_str!("histories.txt"), |words| {
        let (log, theirs) = (Log::new(words), entry(words.get("entry").unwrap()));
        let pb::Landmark { term, index, .. } = theirs;
        let applied = pb::AppliedEntry {
            term,
            index,
            revision: words.number("revision").unwrap_or(index.cast_signed()),
            checksum: checksum_of(&theirs),
            command: checksum_of(&theirs).map(|_| theirs),
        };

        let conflict = if let Some(leader) = words.get("leader") {
            let request = pb::AppendRequest {
                vote: Some(vote(leader)),
                previous: Some(pb::LogPosition { term, index }),
                previous_checksum: applied.checksum,
                ..pb::AppendRequest::default()
            };
            histories::conflict_with_append(&log, &request)
        } else if words.has("included?") {
            return format!("{:?}", histories::includes(&log, &applied)).to_lowercase();
        } else {
            histories::conflict_with(&log, &applied)
        };

        let result = match conflict {
            Some(_) => "conflict",
            None if histories::holds(&log, LogPosition { term, index }) => "holds it",
            None => "lacks it",
        };
        result.to_owned()
    });
}

#[test]
fn hashes_compare_as_in_the_table() {
    check(include_str!("hashes.txt"), |words| {
        let texts = (1..).zip(words.get("hashes").unwrap().split(','));
        let answers: Vec<_> = texts.map(|(id, text)| answer(MemberId(id), text)).collect();

        if words.has("rebuild") {
            let own_id = id_of("z");
            let stored = words
                .member("higher")
                .map(|higher| lower_than(own_id, higher));
            let verdict = Verdict::new(own_id, stored.into_iter().collect());
            let is_trusted = verdict.trusts_hash_of(id_of("a"), &answers);
            return if is_trusted { "trusted" } else { "not trusted" }.to_owned();
        }

        match corrupt_members(&comparable(&answers, -1), answers.len()) {
            Some(wrong) if wrong.is_empty() => "equal".to_owned(),
            Some(wrong) => format!("corrupt: {}", names_of(wrong)),
            None => "no majority".to_owned(),
        }
    });
}

fn answer(member_id: MemberId, text: &str) -> Answer {
    let (hash, compact_revision) = text.split_once('/').unwrap_or((text, "-1"));
    let hash = hash.parse().map(|hash| HashKvResponse {
        hash,
        compact_revision: compact_revision.parse().unwrap(),
        ..HashKvResponse::default()
    });
    Answer {
        member_id,
        hash: hash.map_err(|_| "the member is silent".to_owned()),
    }
}

fn lower_than(own_id: MemberId, higher: MemberId) -> Mismatch {
    let side = |id: MemberId| Side {
        member_id: id.0,
        ..Side::default()
    };
    Mismatch {
        wrong: Some(side(own_id)),
        other: Some(side(higher)),
        ..Mismatch::default()
    }
}
