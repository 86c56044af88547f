//! Finds how far back the newest changes of some keys reach, by comparing bases from the newest on.
//!
//! A key's version counts its changes, so two bases tell how many lie between them. Segments
//! between two that agree need not be read. Only a key that came and went meanwhile is missed.

use std::collections::HashMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

use anyhow::Result;
use ballast_api::mvccpb::event::EventType;
use ballast_archive::documents::BaseDocument;
use ballast_archive::layout::{Name, SegmentName};
use ballast_storage::bolt::BoltFile;

use super::Selection;
use super::collect::each_record;
use super::pieces::Piece;
use crate::runtime::progress::Progress;
use crate::tools::archive::Archive;
use crate::tools::archive::replay::fetch_base;

/// Where to begin, and what to leave out.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) base: Option<Name>,
    /// Each has a timeline, and two revisions between which the keys did not change.
    quiet: Vec<(Name, i64, i64)>,
    /// Whether a key was absent at both ends of one of those.
    pub(super) may_miss: bool,
}

impl Found {
    pub(super) fn skips(&self, timeline: Name, segment: &SegmentName) -> bool {
        let mut quiet = self.quiet.iter();
        quiet.any(|&(name, from, to)| {
            name == timeline && from <= segment.from.revision && segment.to.revision < to
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    created: i64,
    written: i64,
    number: i64,
}

/// The selected keys of a base, by their hashes.
type Keys = HashMap<u64, Version>;

/// `pieces` are oldest first. `is_seen` says that the keys have changed after the newest base.
pub(super) async fn search(
    archive: &Archive,
    pieces: &[Piece<'_>],
    selection: &Selection,
    (mut wanted, mut is_seen): (u64, bool),
    scratch: &Path,
) -> Result<Found> {
    let mut bases = Vec::new();
    for (number, piece) in pieces.iter().enumerate() {
        bases.extend(piece.bases.iter().map(|base| (number, *base)));
    }
    let progress = Progress::items("searching the archive", "bases", Some(bases.len() as u64));
    let (mut found, mut later) = (Found::default(), None::<(usize, i64, Keys)>);
    let is_whole = |keys: &Keys| Some(keys.len()) == selection.count();
    for (piece, base) in bases.into_iter().rev() {
        // The newest one is read anyway, which names the key that it needs.
        if wanted == 0 || !archive.keys.can_open(&base.keys) {
            break;
        }
        let revision = base.position.revision;
        let unchanged = later.as_ref().filter(|(other, _, keys)| {
            *other == piece && is_whole(keys) && keys.values().all(|it| it.written <= revision)
        });
        let keys = match unchanged {
            Some((.., keys)) => keys.clone(),
            None => keys_in(archive, base, selection, scratch).await?,
        };
        if let Some((other, until, later)) = &later {
            let changes = changes_between(&keys, later);
            if changes == 0 && *other == piece {
                found.quiet.push((base.timeline, revision, *until));
                found.may_miss |= !is_whole(&keys);
            }
            wanted = wanted.saturating_sub(changes);
            is_seen |= changes > 0;
        }
        is_seen |= is_whole(&keys);
        (found.base, later) = (Some(base.name), Some((piece, revision, keys)));
        progress.advance(1);
    }
    // What no base has can only be in the segments.
    if !is_seen {
        (found.quiet, found.may_miss) = (Vec::new(), false);
    }
    Ok(found)
}

/// At least so many.
fn changes_between(earlier: &Keys, later: &Keys) -> u64 {
    let deleted = earlier.keys().filter(|key| !later.contains_key(key));
    let written = later.iter().map(|(key, new)| match earlier.get(key) {
        Some(old) if old == new => 0,
        Some(old) if old.created == new.created => (new.number - old.number).max(1),
        old => new.number + i64::from(old.is_some()),
    });
    deleted.count() as u64 + written.sum::<i64>().unsigned_abs()
}

async fn keys_in(
    archive: &Archive,
    base: &BaseDocument,
    selection: &Selection,
    scratch: &Path,
) -> Result<Keys> {
    let (snapshot, mut keys) = (fetch_base(archive, base, scratch).await?, Keys::new());
    each_record(
        &BoltFile::open(&snapshot)?,
        base.position.revision,
        |event| {
            if let Some(kv) = event.kv.as_ref().filter(|kv| selection.has(&kv.key)) {
                let mut hasher = DefaultHasher::new();
                kv.key.hash(&mut hasher);
                let version = Version {
                    created: kv.create_revision,
                    written: kv.mod_revision,
                    number: kv.version,
                };
                match event.r#type() {
                    EventType::Put => keys.insert(hasher.finish(), version),
                    EventType::Delete => keys.remove(&hasher.finish()),
                };
            }
            Ok(())
        },
    )?;
    fs::remove_file(&snapshot)?;
    Ok(keys)
}
