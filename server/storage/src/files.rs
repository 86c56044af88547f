//! Frees large files in steps that do not delay log syncs, and tells files apart.
//!
//! A file system frees a large file in one journal transaction and discards all its blocks at once.
//! That blocks log syncs for tens of milliseconds.

use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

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
}
