//! Reads a new database into the page cache, in the background.
//!
//! A defragmentation writes past the page cache. Without this, the first list afterwards would wait
//! for the disk on every key.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::background::{self, Priority};
use crate::files;
use crate::mvcc::recover::spawn;
use crate::mvcc::store::{Shared, Store};

const THREAD: &str = "read-ahead";

impl Store {
    /// Starts to read the live database. The thread ends early if the store closes or the database
    /// is replaced.
    pub(super) fn start_read_ahead(&self) {
        let path = self.database_path();
        // A database that is a directory (sled) is written through the page cache.
        if !path.is_file() {
            return;
        }
        let started = spawn(THREAD, &self.shared, move |shared| {
            background::lower_priority(Priority::Lowest);
            if let Err(error) = shared.read_ahead(&path) {
                tracing::debug!(path = %path.display(), %error, "failed to read the database ahead");
            }
        });
        match started {
            Ok(thread) => {
                let mut threads = self.threads.lock();
                threads.retain(|old| old.thread().name() != Some(THREAD) || !old.is_finished());
                threads.push(thread);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to start read-ahead; the first reads may be slow");
            }
        }
    }
}

impl Shared {
    fn read_ahead(&self, path: &Path) -> io::Result<()> {
        let file = File::open(path)?;
        // A removed file keeps its disk space while it is open.
        let is_linked = || file.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        files::read_ahead(&file, |time| is_linked() && self.compact_queue.pause(time))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::mvcc::testing::{options, put};
    use crate::mvcc::{Pace, StoreOptions};

    #[test]
    fn each_defragmentation_of_a_running_member_reads_ahead_and_leaves_no_thread_behind() {
        for (compaction_sleep, expected) in [(Duration::ZERO, 0), (Duration::from_millis(1), 1)] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(StoreOptions {
                compaction_sleep,
                ..options(dir.path())
            })
            .unwrap();
            store.set_log_synced(u64::MAX);
            put(&store, "key", "value");
            for _ in 0..3 {
                store.defragment(Pace::Urgent).unwrap();
                let threads = store.threads.lock();
                let readers = || {
                    threads
                        .iter()
                        .filter(|it| it.thread().name() == Some(THREAD))
                };
                assert_eq!(readers().count(), expected);
                let deadline = crate::clock::now() + Duration::from_mins(1);
                while readers().any(|reader| !reader.is_finished()) {
                    assert!(crate::clock::now() < deadline, "the read did not end");
                    std::thread::yield_now();
                }
            }
        }
    }
}
