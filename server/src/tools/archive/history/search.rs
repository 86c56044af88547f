//! Finds how far back the newest changes of some keys reach, by comparing bases from the newest on.
//!
//! A key's version counts its changes, so two bases tell how many lie between them at least.
//!
//! Promises: segments are left out only between two bases that both hold every selected key, in the
//! same version. A key that both bases lack may have come and gone between them.

use std::collections::HashMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

use anyhow::Result;
use ballast_api::mvccpb::Event;
use ballast_api::mvccpb::event::EventType;
use ballast_archive::documents::BaseDocument;
use ballast_archive::layout::{Name, SegmentName};
use ballast_storage::bolt::BoltFile;

use super::Selection;
use super::collect::each_record;
use super::pieces::Piece;
use crate::runtime::progress::Progress;
use crate::tools::archive::Archive;
use crate::tools::archive::fetch::fetch_base;

/// Where to begin reading, and which segments to leave out. The default restricts nothing.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) base: Option<Name>,
    quiet: Vec<QuietSpan>,
}

/// The revisions of two neighbouring bases that hold all selected keys in the same versions.
#[derive(Debug)]
struct QuietSpan {
    timeline: Name,
    from: i64,
    to: i64,
}

impl Found {
    /// Whether a segment lies within a quiet span, so that it need not be read.
    pub(super) fn skips(&self, timeline: Name, segment: &SegmentName) -> bool {
        self.quiet.iter().any(|span| {
            span.timeline == timeline
                && span.from <= segment.from.revision
                && segment.to.revision < span.to
        })
    }
}

/// What identifies one version of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    create_revision: i64,
    mod_revision: i64,
    /// The number of writes since the key was created.
    number: i64,
}

/// The selected keys of a base. Each is known only by its hash, which saves memory.
type Keys = HashMap<u64, Version>;

/// A base that the search has visited.
struct Visited {
    /// The index of its piece. Between two pieces, segments are missing.
    piece: usize,
    revision: i64,
    keys: Keys,
}

/// Goes back through the bases until `wanted` changes lie between one and the newest. `pieces` are
/// oldest first.
pub(super) async fn search(
    archive: &Archive,
    pieces: &[Piece<'_>],
    selection: &Selection,
    wanted: u64,
    scratch: &Path,
) -> Result<Found> {
    let mut bases = Vec::new();
    for (index, piece) in pieces.iter().enumerate() {
        bases.extend(piece.bases.iter().map(|base| (index, *base)));
    }
    let progress = Progress::items("searching the archive", "bases", Some(bases.len() as u64));

    // Under a prefix any key could be missing, so this is true only for keys that were named.
    let has_every_key = |keys: &Keys| Some(keys.len()) == selection.count();

    let mut found = Found::default();
    let mut missing = wanted;
    let mut later_base: Option<Visited> = None;
    for (piece, base) in bases.into_iter().rev() {
        // A base that cannot be decrypted ends the search without an error. If it were the newest,
        // the caller would already have failed to read it, and named the key that it needs.
        if missing == 0 || !archive.keys.can_open(&base.keys) {
            break;
        }

        // If the later base has every key, and none was written after this base, then this one
        // holds the same versions and need not be downloaded.
        let revision = base.position.revision;
        let same_as_later = later_base.as_ref().filter(|later| {
            let mut versions = later.keys.values();
            later.piece == piece
                && has_every_key(&later.keys)
                && versions.all(|version| version.mod_revision <= revision)
        });
        let keys = match same_as_later {
            Some(later) => later.keys.clone(),
            None => keys_in(archive, base, selection, scratch).await?,
        };

        if let Some(later) = &later_base {
            let changes = changes_between(&keys, &later.keys);
            if changes == 0 && later.piece == piece && has_every_key(&keys) {
                found.quiet.push(QuietSpan {
                    timeline: base.timeline,
                    from: revision,
                    to: later.revision,
                });
            }
            missing = missing.saturating_sub(changes);
        }

        found.base = Some(base.name);
        later_base = Some(Visited {
            piece,
            revision,
            keys,
        });
        progress.advance(1);
    }
    Ok(found)
}

/// The least number of changes that can lead from the `earlier` keys to the `later` ones.
fn changes_between(earlier: &Keys, later: &Keys) -> u64 {
    let deleted = earlier.keys().filter(|key| !later.contains_key(key));
    let changes_by_key = later.iter().map(|(key, new)| match earlier.get(key) {
        Some(old) if old == new => 0,
        // A restore can bring a lower number back, which is one change too.
        Some(old) if old.create_revision == new.create_revision => (new.number - old.number).max(1),
        // The key was deleted once, and then created again.
        Some(_) => new.number + 1,
        None => new.number,
    });
    deleted.count() as u64 + changes_by_key.sum::<i64>().unsigned_abs()
}

/// Downloads a base, and returns the selected keys that exist at its revision.
async fn keys_in(
    archive: &Archive,
    base: &BaseDocument,
    selection: &Selection,
    scratch: &Path,
) -> Result<Keys> {
    let snapshot = fetch_base(archive, base, scratch).await?;

    let mut keys = Keys::new();
    let apply = |event: Event| {
        let Some(kv) = selection.select(&event) else {
            return Ok(());
        };
        let version = Version {
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            number: kv.version,
        };
        match event.r#type() {
            EventType::Put => keys.insert(hash_of(&kv.key), version),
            EventType::Delete => keys.remove(&hash_of(&kv.key)),
        };
        Ok(())
    };
    each_record(&BoltFile::open(&snapshot)?, base.position.revision, apply)?;

    fs::remove_file(&snapshot)?;
    Ok(keys)
}

fn hash_of(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
