//! Replaces an index file by one without its removed records, while the committer appends to it.

use std::fs::File;
use std::io;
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
    let copied = old.and_then(|old| copy_remaining(old, upto, &path, pause));
    let mut replaced = None;
    if let Some(copied) = copied.transpose() {
        index.lock().attempt(|current| {
            let mut next = copied?;
            current.write_chunk()?;
            next.copy(current, upto)?;
            if let Some(name) = current.path.clone() {
                next.rename(name)?;
            }
            replaced = Some(std::mem::replace(current, next));
            Ok(())
        });
    }
    // Closing the old file frees its blocks, which the committer should not wait for.
    drop(replaced);
    remove(Some(&path));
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
        return Err(io::Error::other("a chunk of it is damaged"));
    }
    next.write_chunk()?;
    Ok(Some(next))
}
