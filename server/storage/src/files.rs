//! Large files that come and go without anyone noticing.
//!
//! A file system frees a large file in one transaction of its journal, and tells the disk of all its blocks at once: tens of
//! milliseconds in which no sync of the log comes through. In small steps each of them is short.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use crate::clock;

const STEP_BYTES: u64 = 4 << 20;
/// Between two steps: the transaction of the last one has gone to the disk with a sync of the log.
const REST: Duration = Duration::from_millis(10);

/// Frees the blocks of a file that was removed and that nobody else has open. It stops early when `rest` says so, and on an error:
/// closing frees what is left.
pub(crate) fn free(file: &File, mut rest: impl FnMut(Duration) -> bool) {
    let mut bytes = file.metadata().map_or(0, |metadata| metadata.len());
    while bytes > STEP_BYTES {
        bytes -= STEP_BYTES;
        if file.set_len(bytes).is_err() || !rest(REST) {
            return;
        }
    }
}

/// Of a file that is read ahead of its readers.
const AHEAD_BYTES: usize = 256 << 10;
/// Between two pieces, and as long as the last one took: half of the disk at most.
const AHEAD_REST: Duration = Duration::from_millis(2);

/// Reads a file, so that the kernel has it in memory when it is asked for. It ends early when `rest` says so.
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
