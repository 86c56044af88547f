//! Keys and listings for unit tests. In these listings a store writes one revision each second.

use age::secrecy::ExposeSecret as _;

use crate::catalogue::Catalogue;
use crate::clock;
use crate::documents::{BaseDocument, Lineage, ProofDocument, TimelineDocument};
use crate::keys::Keys;
use crate::layout::{Name, Position, SegmentName, Writer};
use crate::report::{Outcome, Proof};
use crate::timeline::Timeline;

/// A secret key and its public key.
#[expect(deprecated, reason = "X25519 is what `age-keygen` makes by default")]
pub(crate) fn new_key() -> (String, String) {
    let identity = age::x25519::Identity::generate();
    let secret = identity.to_string().expose_secret().to_owned();
    (secret, identity.to_public().to_string())
}

pub(crate) fn new_keys() -> Keys {
    Keys::parse(new_key().0.as_bytes(), &[]).unwrap()
}

pub(crate) fn name(second: i64) -> Name {
    Name {
        time: clock::at(second * 1000),
        writer: Writer(0),
    }
}

fn position(revision: i64) -> Position {
    let index = revision as u64;
    Position { revision, index }
}

pub(crate) fn segment(from: i64, to: i64, writer: u64) -> SegmentName {
    SegmentName {
        time: name(to).time,
        from: position(from),
        to: position(to),
        writer: Writer(writer),
    }
}

/// A timeline of cluster `a`, with a segment every five seconds.
pub(crate) fn timeline(from: i64, to: i64, bases: &[i64]) -> Timeline {
    let lineage = lineage("a0");
    let base = |&revision: &i64| BaseDocument {
        timeline: name(from),
        name: name(revision),
        lineage: lineage.clone(),
        member_id: String::new(),
        release: String::new(),
        position: position(revision),
        term: 1,
        compact_revision: -1,
        snapshot_bytes: 0,
        object_bytes: 0,
        object_sha256: String::new(),
        keys: Vec::new(),
        witness: None,
        note: None,
    };
    Timeline {
        bases: bases.iter().map(base).collect(),
        segments: (from..to)
            .step_by(5)
            .map(|second| segment(second, second + 5, 0))
            .collect(),
        about: TimelineDocument {
            name: name(from),
            lineage,
            release: String::new(),
            reason: String::new(),
            previous: None,
            replaces: Vec::new(),
        },
        proofs: Vec::new(),
        leftovers: Vec::new(),
        damage: Vec::new(),
        warnings: Vec::new(),
        bytes: 0,
        bytes_since_base: 0,
        written: name(to).time,
    }
}

/// Adds a proof of the base at `revision`.
pub(crate) fn prove(timeline: &mut Timeline, revision: i64, outcome: Outcome) {
    let proof = Proof {
        time: name(revision + 1).time,
        outcome,
        revision,
        hash: None,
        witness: None,
        keys: None,
        restore_seconds: 0.0,
        message: None,
    };
    let (base, damaged) = (name(revision), Vec::new());
    let document = ProofDocument {
        base,
        proof,
        damaged,
    };
    timeline.proofs.push((name(revision + 1), document));
}

pub(crate) fn catalogue(timelines: impl IntoIterator<Item = Timeline>) -> Catalogue {
    let mut catalogue = Catalogue::default();
    catalogue.timelines.extend(timelines);
    catalogue
}

/// A letter for the cluster, and the generation: `b1`.
pub(crate) fn lineage(text: &str) -> Lineage {
    Lineage {
        cluster_id: text[..1].to_owned(),
        generation: text[1..].parse().unwrap(),
    }
}

/// Moves a timeline to another lineage.
pub(crate) fn of(name: &str, mut timeline: Timeline) -> Timeline {
    timeline.about.lineage = lineage(name);
    for base in &mut timeline.bases {
        base.lineage = lineage(name);
    }
    timeline
}

/// Records what the archiver of `successor` would with `--replaces=cluster`.
pub(crate) fn confirm(archive: &mut Catalogue, successor: &str, cluster: &str) {
    let records = archive.confirmations(&lineage(successor), &[cluster.to_owned()]);
    archive.records.all.extend(records);
}
