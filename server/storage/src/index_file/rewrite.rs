//! Replaces an index file by one without its removed records, while the committer appends to it.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Appender, IndexFile, Listing, Usable, remove, temporary_path};

/// A file with fewer removals is not worth replacing.
const REMOVALS_MIN: u64 = 4096;

/// Replaces the file if half of its records are removed, so each removal pays for copying at most
/// one entry. All removals must be synced in the engine, and none may be added meanwhile. `pause`
/// gets the time that each chunk took, and returns false to leave the file as it is.
pub(crate) fn rewrite_if_stale(index: &Mutex<IndexFile>, pause: &dyn Fn(Duration) -> bool) {
    let Some((old, upto, path)) = open_if_stale(&index.lock()) else {
        return;
    };
    match old.and_then(|old| replace(index, &old, upto, &path, pause)) {
        // Closing the old file frees its blocks, which the committer should not wait for.
        Ok(replaced) => drop(replaced),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            index.lock().attempt(|_| Err(error));
        }
        Err(error) => {
            tracing::warn!(%error, "failed to shrink the index file; the next compaction tries again");
        }
    }
    remove(Some(&path));
}

/// Returns the file that was replaced. After an error, the index still has that one.
fn replace(
    index: &Mutex<IndexFile>,
    old: &File,
    upto: Usable,
    path: &Path,
    pause: &dyn Fn(Duration) -> bool,
) -> io::Result<Option<Appender>> {
    let Some(mut next) = copy_remaining(old.try_clone()?, upto, path, pause)? else {
        return Ok(None);
    };
    // Much may have been appended meanwhile. The committer waits only for what follows that.
    let later = index.lock().0.as_ref().map_or(upto, |it| it.written);
    next.copy(old, upto, later)?;
    let mut index = index.lock();
    index.flush();
    let Some(current) = &mut index.0 else {
        return Ok(None);
    };
    next.copy(old, later, current.written)?;
    if let Some(name) = current.path.clone() {
        next.rename(name)?;
    }
    Ok(Some(std::mem::replace(current, next)))
}

/// Returns the file, its length so far, and a name for its replacement.
fn open_if_stale(index: &IndexFile) -> Option<(io::Result<File>, Usable, PathBuf)> {
    let Appender { path, written, .. } = index.0.as_ref()?;
    let path = path.as_ref()?;
    let is_stale = written.removals >= REMOVALS_MIN.max(written.records / 2);
    is_stale.then(|| (File::open(path), *written, temporary_path(path)))
}

fn copy_remaining(
    old: File,
    upto: Usable,
    path: &Path,
    pause: &dyn Fn(Duration) -> bool,
) -> io::Result<Option<Appender>> {
    let mut listing = Listing::open(old, upto.bytes, &|_| false)?;
    let mut next = Appender::resume(path, Usable::default())?;
    let mut started = crate::clock::now();
    while let Some(entries) = listing.next_entries()? {
        entries.iter().try_for_each(|entry| next.add(entry))?;
        if !pause(started.elapsed()) {
            return Ok(None);
        }
        started = crate::clock::now();
    }
    if listing.end().0.bytes < upto.bytes {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "a chunk of it is damaged",
        ));
    }
    next.write_chunk()?;
    Ok(Some(next))
}
