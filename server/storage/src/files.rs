//! Frees and prefetches large files in steps that do not delay log syncs, and tells files apart.
//!
//! A file system frees a large file in one journal transaction and discards all its blocks at once.
//! That blocks log syncs for tens of milliseconds.

use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use crate::clock;

const STEP_BYTES: u64 = 4 << 20;
/// Long enough for a log sync to commit the previous step's journal transaction.
const FREE_PAUSE: Duration = Duration::from_millis(10);

/// Gradually frees an unlinked file that has no other users. Stops on an error or when `pause`
/// returns false; closing the file frees the remainder.
pub(crate) fn free(file: &File, mut pause: impl FnMut(Duration) -> bool) {
    // A file that still has a name, such as a hard link in a backup, must keep its contents.
    let unlinked = file
        .metadata()
        .ok()
        .filter(|metadata| metadata.nlink() == 0);
    let mut bytes = unlinked.map_or(0, |metadata| metadata.len());
    while bytes > STEP_BYTES {
        bytes -= STEP_BYTES;
        if file.set_len(bytes).is_err() || !pause(FREE_PAUSE) {
            return;
        }
    }
}

/// The size of one prefetch read.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// The shortest pause between reads. A pause lasts at least as long as the read before it, so
/// prefetching takes at most half of the disk's time.
///
/// It matches the pace of [`free`], so after a defragmentation the new database takes over the
/// memory that the old one gives up. A virtual machine that returns free memory to its host can
/// stall its disk while it does so.
const READ_AHEAD_PAUSE_MIN: Duration = FREE_PAUSE
    .checked_div(STEP_BYTES as u32 / READ_AHEAD_BYTES as u32)
    .expect("a step is longer than a read");

/// Reads a file into the page cache. Stops when `pause` returns false.
pub(crate) fn read_ahead(
    mut file: impl Read,
    mut pause: impl FnMut(Duration) -> bool,
) -> std::io::Result<()> {
    let mut piece = vec![0; READ_AHEAD_BYTES];
    loop {
        let started = clock::now();
        if file.read(&mut piece)? == 0 || !pause(started.elapsed().max(READ_AHEAD_PAUSE_MIN)) {
            return Ok(());
        }
    }
}

/// A random number, to tell a file from all others of its kind.
pub(crate) fn nonce() -> u64 {
    RandomState::new().build_hasher().finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_freed_in_steps_until_cancelled() {
        let file = tempfile::tempfile().unwrap();
        let blocks = || file.metadata().unwrap().len().div_ceil(STEP_BYTES);
        file.set_len(10 * STEP_BYTES - 1).unwrap();
        let mut left = Vec::new();
        free(&file, |_| {
            left.push(blocks());
            left.len() < 3
        });
        assert_eq!(left, [9, 8, 7]);
        free(&file, |_| true);
        assert_eq!(blocks(), 1);
    }

    #[test]
    fn a_file_with_another_hard_link_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("file"), dir.path().join("link"));
        let file = File::create(&path).unwrap();
        file.set_len(3 * STEP_BYTES).unwrap();
        std::fs::hard_link(&path, &link).unwrap();
        std::fs::remove_file(&path).unwrap();
        free(&file, |_| true);
        assert_eq!(link.metadata().unwrap().len(), 3 * STEP_BYTES);
    }

    #[test]
    fn a_file_is_read_ahead_with_pauses_until_cancelled() {
        let file = vec![1; 8 * READ_AHEAD_BYTES + 1];
        for (pieces, unread) in [(3, 5 * READ_AHEAD_BYTES + 1), (100, 0)] {
            let (mut left, mut pauses) = (&file[..], 0);
            read_ahead(&mut left, |pause| {
                assert!(pause >= READ_AHEAD_PAUSE_MIN);
                pauses += 1;
                pauses < pieces
            })
            .unwrap();
            assert_eq!((left.len(), pauses), (unread, pieces.min(9)));
        }
    }
}
