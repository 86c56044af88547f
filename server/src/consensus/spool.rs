//! Relays snapshot chunks to a reader, through a temporary file if the reader delays a compaction.
//!
//!     store --chunks--> reader                until a compaction has waited too long, or a write
//!                                             waits for the space that it would free
//!     store --chunks--> file --> reader       then: the store is read at disk speed and released
//!
//! Promises: chunks keep their order. The file is unnamed, so a crash leaves nothing behind, and it
//! never fills the disk. Without disk space the compaction waits longer, and then the snapshot is
//! aborted. A snapshot that is not read at all is aborted too.
//!
//! etcd: none; a slow reader makes its database grow instead.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_storage::mvcc::{DiskLoan, Store};
use ballast_storage::{StorageError, space};
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Status;

use crate::runtime::tasks::blocking;
use crate::runtime::threads::may_block;
use crate::state::defrag::HOLD_MAX;

/// The snapshot is aborted if the reader takes no chunk for this long.
pub(crate) const STALL_MAX: Duration = Duration::from_mins(1);
/// How long a compaction waits for the reader before the file is used, unless writes need room.
const COMPACTION_WAIT: Duration = Duration::from_secs(20);
/// The file leaves this much disk space to the database and the WAL, on top of the reserve of
/// [`space::check`]: 512 MiB in all.
const FREE_BYTES_MIN: u64 = 480 << 20;
/// The file is synced after this many bytes, so that a WAL sync never waits behind gigabytes.
const UNSYNCED_BYTES_MAX: u64 = 4 << 20;
/// Short, because writes may wait for the file.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Chunks buffered for the reader.
const CHUNKS_AHEAD_MAX: usize = 2;

/// Why the reader did not get all chunks.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error("the snapshot reader disconnected")]
    Gone,
    #[error("the snapshot was not read in time")]
    Stalled,
    #[error(
        "the snapshot is read too slowly: a compaction waits for it, and the disk has no room for a copy"
    )]
    TooSlow,
    #[error("cannot buffer the snapshot in a temporary file: {0}")]
    File(#[from] io::Error),
}

impl From<RelayError> for Status {
    fn from(why: RelayError) -> Self {
        let text = format!("ballast: {why}");
        match why {
            RelayError::Stalled | RelayError::TooSlow => Status::deadline_exceeded(text),
            RelayError::Gone | RelayError::File(_) => Status::aborted(text),
        }
    }
}

/// Returns the reader's channel and the future that feeds it. When the future ends or is dropped,
/// it drops `source`, which releases the store.
pub(crate) fn relay<M: Message + Default>(
    store: Arc<Store>,
    source: mpsc::Receiver<M>,
) -> (
    mpsc::Receiver<M>,
    impl Future<Output = Result<(), RelayError>> + Send,
) {
    let (reader, chunks) = mpsc::channel(CHUNKS_AHEAD_MAX);
    let spool = Spool::new(Arc::clone(&store), FREE_BYTES_MIN);
    (
        chunks,
        run(source, reader, spool, move || store.is_compacting()),
    )
}

async fn run<M: Message + Default>(
    mut source: mpsc::Receiver<M>,
    reader: mpsc::Sender<M>,
    mut spool: Spool,
    is_compacting: impl Fn() -> bool,
) -> Result<(), RelayError> {
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut last_read = Instant::now();
    let mut compaction_since = None;
    let (mut is_urgent, mut spools) = (false, false);
    loop {
        tokio::select! {
            biased;
            _ = checks.tick() => {
                if last_read.elapsed() >= STALL_MAX {
                    return Err(RelayError::Stalled);
                }
                let blocks_compaction = !source.is_closed() && is_compacting();
                compaction_since = blocks_compaction.then(|| compaction_since.unwrap_or_else(Instant::now));
                let waited = compaction_since.map_or(Duration::ZERO, |since| since.elapsed());

                // A write that has given up will return, so the urgency outlasts it.
                is_urgent = blocks_compaction && (is_urgent || spool.store.is_hurried());
                spools = (is_urgent || waited >= COMPACTION_WAIT) && spool.has_room()?;
                if !spools && waited >= HOLD_MAX {
                    return Err(RelayError::TooSlow);
                }
            }
            permit = reader.reserve() => {
                let permit = permit.map_err(|_| RelayError::Gone)?;
                let mut chunk = spool.pop().await?;
                if chunk.is_none() {
                    chunk = tokio::select! {
                        biased;
                        chunk = source.recv() => chunk,
                        () = reader.closed() => return Err(RelayError::Gone),
                    };
                }
                let Some(chunk) = chunk else { return Ok(()) };
                permit.send(chunk);
                last_read = Instant::now();
            }
            Some(chunk) = source.recv(), if spools => {
                spool.push(&chunk).await?;
                spools = spool.has_room()?;
            }
        }
    }
}

/// A queue of chunks in a file.
struct Spool {
    store: Arc<Store>,
    dir: PathBuf,
    free_bytes_min: u64,
    file: Option<Arc<File>>,
    /// Declared after the file, so that the space is free when the loan ends.
    loan: Option<DiskLoan>,
    /// Offset and length of each chunk.
    chunks: VecDeque<(u64, usize)>,
    end: u64,
}

impl Spool {
    fn new(store: Arc<Store>, free_bytes_min: u64) -> Self {
        let mut dir = store.database_path();
        dir.pop();
        Self {
            store,
            dir,
            free_bytes_min,
            file: None,
            loan: None,
            chunks: VecDeque::new(),
            end: 0,
        }
    }

    fn has_room(&self) -> io::Result<bool> {
        match may_block(|| space::check(&self.dir, self.free_bytes_min)) {
            Ok(()) => Ok(true),
            Err(StorageError::NoRoom { .. }) => Ok(false),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    async fn push(&mut self, chunk: &impl Message) -> io::Result<()> {
        let file = if let Some(file) = &self.file {
            Arc::clone(file)
        } else {
            tracing::info!(
                "slow snapshot reader is delaying a compaction; buffering the rest of the snapshot in a temporary file"
            );
            let dir = self.dir.clone();
            let file = blocking(|| tempfile::tempfile_in(dir)).await??;
            self.loan = Some(self.store.lend_disk());
            Arc::clone(self.file.insert(Arc::new(file)))
        };
        let (offset, bytes) = (self.end, chunk.encode_to_vec());
        self.chunks.push_back((offset, bytes.len()));
        self.end += bytes.len() as u64;
        let syncs = offset / UNSYNCED_BYTES_MAX < self.end / UNSYNCED_BYTES_MAX;
        blocking(move || {
            file.write_all_at(&bytes, offset)?;
            if syncs { file.sync_data() } else { Ok(()) }
        })
        .await?
    }

    async fn pop<M: Message + Default>(&mut self) -> io::Result<Option<M>> {
        let Some(((offset, length), file)) = self.chunks.pop_front().zip(self.file.clone()) else {
            return Ok(None);
        };
        let read = blocking(move || {
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        });
        Ok(Some(M::decode(Bytes::from(read.await??))?))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::state::defrag::tests::open;

    const CHUNKS: u64 = 100;

    /// What waits for the snapshot to end.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Waiting {
        Nothing,
        Compaction,
        CompactionAndWrite,
    }

    /// Reads one chunk per `pause`. Returns the chunks, how long the store was held, and the
    /// outcome.
    async fn read(
        pause: Duration,
        waiting: Waiting,
        free_bytes_min: u64,
    ) -> (Vec<u64>, Duration, Result<(), RelayError>) {
        let dir = tempfile::tempdir().unwrap();
        let (store, source) = mpsc::channel(1);
        let (reader, mut chunks) = mpsc::channel(1);
        let began = Instant::now();
        let held = async move {
            for chunk in 0..CHUNKS {
                let _ = store.send(chunk).await;
            }
            began.elapsed()
        };
        let got = async {
            let mut got = Vec::new();
            while let Some(chunk) = chunks.recv().await {
                got.push(chunk);
                tokio::time::sleep(pause).await;
            }
            got
        };
        let spool = Spool::new(open(&dir), free_bytes_min);
        let _hurry = (waiting == Waiting::CompactionAndWrite).then(|| spool.store.hurry());
        let relayed = run(source, reader, spool, || waiting != Waiting::Nothing);
        tokio::join!(got, held, relayed)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_gets_every_chunk_and_unblocks_the_compaction() {
        let (got, held, outcome) = read(Duration::from_secs(50), Waiting::Compaction, 0).await;
        assert_eq!(got, (0..CHUNKS).collect::<Vec<_>>());
        assert_eq!(held, COMPACTION_WAIT);
        outcome.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_goes_to_its_file_at_once_if_a_write_waits() {
        let (got, held, outcome) =
            read(Duration::from_secs(50), Waiting::CompactionAndWrite, 0).await;
        assert_eq!(got, (0..CHUNKS).collect::<Vec<_>>());
        assert!(held <= CHECK_INTERVAL, "{held:?}");
        outcome.unwrap();
    }

    #[tokio::test]
    async fn the_store_knows_of_the_file_for_as_long_as_it_takes_space() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        let mut spool = Spool::new(Arc::clone(&store), 0);
        assert!(!store.has_lent_disk());
        spool.push(&1_u64).await.unwrap();
        assert!(store.has_lent_disk());
        drop(spool);
        assert!(!store.has_lent_disk());
    }

    #[tokio::test(start_paused = true)]
    async fn on_a_full_disk_a_slow_reader_is_aborted_only_if_a_compaction_waits() {
        for waiting in [Waiting::Compaction, Waiting::CompactionAndWrite] {
            let (_, held, outcome) = read(Duration::from_secs(50), waiting, u64::MAX).await;
            assert_eq!(held, HOLD_MAX);
            assert_matches!(outcome, Err(RelayError::TooSlow));
        }
        let (got, ..) = read(Duration::from_secs(50), Waiting::Nothing, u64::MAX).await;
        assert_eq!(got, (0..CHUNKS).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_is_aborted() {
        let (_, held, outcome) = read(2 * STALL_MAX, Waiting::Nothing, 0).await;
        assert_eq!(held, STALL_MAX);
        assert_matches!(outcome, Err(RelayError::Stalled));
    }
}
