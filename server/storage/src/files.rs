//! Frees and prefetches large files in small steps, so that log syncs are not delayed.
//!
//! A file system frees a large file in one journal transaction and discards all its blocks at once.
//! That blocks log syncs for tens of milliseconds.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use crate::clock;

const STEP_BYTES: u64 = 4 << 20;
/// Long enough for a log sync to commit the previous step's journal transaction.
const REST: Duration = Duration::from_millis(10);

/// Gradually frees an unlinked file that has no other users. Stops on an error or when `pause`
/// returns false; closing the file frees the remainder.
pub(crate) fn free(file: &File, mut rest: impl FnMut(Duration) -> bool) {
    let mut bytes = file.metadata().map_or(0, |metadata| metadata.len());
    while bytes > STEP_BYTES {
        bytes -= STEP_BYTES;
        if file.set_len(bytes).is_err() || !rest(REST) {
            return;
        }
    }
}

/// The size of one prefetch read.
const AHEAD_BYTES: usize = 256 << 10;
/// The shortest pause between reads. A pause lasts at least as long as the read before it, so
/// prefetching takes at most half of the disk's time.
const AHEAD_REST: Duration = Duration::from_millis(2);

/// Reads a file into the page cache. Stops when `pause` returns false.
pub(crate) fn read_ahead(
    mut file: impl Read,
    mut rest: impl FnMut(Duration) -> bool,
) -> std::io::Result<()> {
    let mut piece = vec![0; AHEAD_BYTES];
    loop {
        let begun = clock::now();
        if file.read(&mut piece)? == 0 || !rest(begun.elapsed().max(AHEAD_REST)) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_freed_from_its_end_in_steps_until_told_to_stop() {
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
    fn a_file_is_read_ahead_in_pieces_with_rests_until_told_to_stop() {
        let file = vec![1; 8 * AHEAD_BYTES + 1];
        for (pieces, unread) in [(3, 5 * AHEAD_BYTES + 1), (100, 0)] {
            let (mut left, mut rests) = (&file[..], 0);
            read_ahead(&mut left, |rest| {
                assert!(rest >= AHEAD_REST);
                rests += 1;
                rests < pieces
            })
            .unwrap();
            assert_eq!((left.len(), rests), (unread, pieces.min(9)));
        }
    }
}
