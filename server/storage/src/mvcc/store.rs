//! The store's public interface, and the state shared by its views and threads.
//!
//!     begin --> WriteTxn --commit--> [committer], then --> newest Keyspace --> View
//!                                        |                                      |
//!     compact (thread) --steps---------->+--> engine <--- values, overlay ------+
//!
//! Promises: there is one writer at a time. A view is published when its entry is complete, and
//! never changes. Every record of a view is in the value cache, the overlay or the engine, searched
//! in that order.
//!
//! Lock order: a hold or compaction step, then the writer, then the committer, then the others.
//!
//! Not here: opening (recover.rs), reading (read.rs), writing (write.rs), maintenance (compact/,
//! hash.rs, defrag.rs).
//!
//! etcd: server/storage/mvcc/kvstore.go.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::thread::JoinHandle;

use arc_swap::ArcSwap;
use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::LogPosition;
use crate::activity::Activity;
use crate::backend::current::Name;
use crate::backend::{Closed, EngineKind, EngineSize};
use crate::committer::{Committer, FlushCall};
use crate::error::StorageError;
use crate::index_file::IndexFile;
use crate::mvcc::compact::CompactQueue;
use crate::mvcc::cursor::Cursors;
use crate::mvcc::hash::StoredHashes;
use crate::mvcc::hold::Holds;
use crate::mvcc::key_index::{KeyIndex, Record};
use crate::mvcc::pacing::Demand;
use crate::mvcc::small::SmallTables;
use crate::mvcc::sorted::Sorter;
use crate::mvcc::tree::Tree;
use crate::mvcc::values::Values;
use crate::observer::StoreObserver;
use crate::revision::Revision;
use crate::runner::Wait;
use crate::schema::Table;

pub use crate::mvcc::compact::Compaction;
pub use crate::mvcc::defrag::{DefragPhase, DefragProgress, DefragReport, Pace};
pub use crate::mvcc::hash::HashKv;
pub use crate::mvcc::install::{IncomingSnapshot, InstallOptions};
pub use crate::mvcc::read::{RangeOptions, RangeResult, Span, View};
pub use crate::mvcc::write::{Committed, Touched, WriteTxn};

/// The memory of a key besides its own bytes, and of each earlier record of it.
const INDEX_KEY_BYTES: u64 = 100;
const INDEX_RECORD_BYTES: u64 = 64;

/// How to open a store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The database directory (`member/db`), created if necessary.
    pub dir: PathBuf,
    /// The engine for a new or defragmented database. An existing database opens with its own
    /// engine.
    pub engine: EngineKind,
    /// Bytes of current values kept in memory.
    pub value_cache_bytes: u64,
    /// Bytes of the engine's own page cache.
    pub engine_cache_bytes: u64,
    /// Records deleted per step of a compaction, and the pause between steps (etcd:
    /// compaction-batch-limit, -sleep-interval). A pause of zero turns off all pauses of
    /// maintenance, for a store without clients.
    pub compaction_batch_limit: usize,
    pub compaction_sleep: std::time::Duration,
    /// The time and the number of writes after which a batch is committed (etcd:
    /// backend-batch-interval, backend-batch-limit).
    pub batch_interval: std::time::Duration,
    pub batch_limit: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Put,
    Delete,
}

/// One write, as sent to watchers. As in etcd, a delete's `kv` has only key and mod_revision.
#[derive(Clone, Debug)]
pub struct Event {
    pub kind: EventKind,
    pub kv: KeyValue,
    /// The revision of `prev_kv`, to be read with [`View::record`]. None if the key did not exist
    /// before the transaction, or if this put creates it.
    pub prev: Option<Revision>,
    /// The encoded size of that record, or 0.
    pub prev_bytes: u32,
}

impl Event {
    pub(super) fn new(kind: EventKind, kv: KeyValue, prev: Option<Record>) -> Self {
        Self {
            kind,
            kv,
            prev: prev.map(|record| record.revision()),
            prev_bytes: prev.map_or(0, |record| record.bytes),
        }
    }

    /// The size of its key and value, and of the previous ones.
    pub fn bytes_with_prev(&self) -> usize {
        self.kv.key.len() + self.kv.value.len() + self.prev_bytes as usize
    }
}

/// Bytes on disk, after compression. `allocated` is what etcd calls dbSize, `in_use` dbSizeInUse.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sizes {
    pub allocated: u64,
    pub in_use: u64,
}

impl Sizes {
    /// An upper estimate for a copy of the live data, allowing for partly filled pages.
    pub fn copy_bytes(self) -> u64 {
        (self.in_use + self.in_use / 4).min(self.allocated)
    }
}

/// The replica's state. One writer ([`Store::begin`] from the apply path), any number of readers.
#[derive(Debug)]
pub struct Store {
    pub(super) shared: Arc<Shared>,
    pub(super) threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The index and revisions at one moment.
#[derive(Clone, Debug)]
pub(super) struct Keyspace {
    pub(super) tree: Tree<KeyIndex>,
    pub(super) revision: i64,
    /// -1 if nothing was ever compacted, as in etcd.
    pub(super) compact_revision: i64,
}

/// State shared by the store, its views and its threads.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) options: StoreOptions,
    pub(super) committer: Committer,
    pub(super) newest: ArcSwap<Keyspace>,
    pub(super) values: Values,
    /// Held for a whole transaction, and while a compaction changes the index.
    pub(super) writer: Mutex<()>,
    pub(super) applied: Mutex<LogPosition>,
    /// The small tables as of the newest view, by engine key.
    pub(super) small: Mutex<SmallTables>,
    /// The total length of all keys and values, including pending ones.
    pub(super) live_bytes: AtomicI64,
    /// Readers that protect records from compaction.
    pub(super) holds: Arc<Holds>,
    pub(super) cursors: Cursors,
    pub(super) compact_queue: CompactQueue,
    pub(super) demand: Demand,
    pub(super) sorter: Sorter,
    pub(super) hashes: StoredHashes,
    /// See [`Store::initial_hash`].
    pub(super) initial_hash: std::sync::OnceLock<crate::mvcc::HashKv>,
    /// Held during a defragmentation or a snapshot installation.
    pub(super) defragmenting: Mutex<()>,
    pub(super) defrag_progress: Mutex<Option<DefragProgress>>,
    /// Another database has replaced this store's as the live one (install.rs).
    pub(super) superseded: AtomicBool,
    /// The applied index of the snapshot that has replaced it, or 0.
    pub(super) installed_index: AtomicU64,
    /// Whether a snapshot is being received or installed.
    pub(super) is_receiving: Arc<AtomicBool>,
    /// The live database.
    pub(super) database: Mutex<Name>,
}

impl Store {
    /// The path of the live database.
    pub fn database_path(&self) -> PathBuf {
        let name = *self.shared.database.lock();
        name.path(&self.shared.options.dir)
    }

    /// The file that holds the records. It exists for as long as it is named here, unless somebody
    /// else removes it.
    pub fn open_file(&self) -> PathBuf {
        let name = *self.shared.database.lock();
        let path = name.path(&self.shared.options.dir);
        match name.kind {
            EngineKind::Redb => path,
            EngineKind::Sled => path.join("db"),
        }
    }

    /// The last entry applied in memory.
    pub fn applied(&self) -> LogPosition {
        *self.shared.applied.lock()
    }

    /// The last entry whose effects are synced in the engine.
    pub fn durable(&self) -> LogPosition {
        self.shared.committer.durable()
    }

    /// The index up to which the log may be purged, because the next open needs none of it. That
    /// is [`Self::durable`], unless a snapshot has replaced this store's database.
    pub fn purgeable_index(&self) -> u64 {
        let installed = self.shared.installed_index.load(Ordering::Acquire);
        self.durable().index.max(installed)
    }

    /// Reports that the local log is synced up to `index`. The committer writes no later entry.
    pub fn set_log_synced(&self, index: u64) {
        self.shared.committer.set_log_synced(index);
    }

    /// Reports that the log was truncated after `last`. The replacement entries must be synced
    /// before they reach the engine.
    pub fn set_log_truncated(&self, last: u64) {
        self.shared.committer.set_log_truncated(last);
    }

    /// Waits until everything applied so far is in the engine. Blocking.
    pub fn flush(&self) -> Result<LogPosition, StorageError> {
        self.shared.committer.flush()
    }

    /// Like [`Self::flush`], but calls back instead of blocking.
    pub fn on_flushed(&self, call: FlushCall) {
        self.shared.committer.on_flushed(call);
    }

    /// The newest view.
    pub fn view(&self) -> Arc<View> {
        Arc::new(View::new(
            self.shared.newest.load_full(),
            Arc::clone(&self.shared),
        ))
    }

    /// Begins the transaction of one log entry. Blocks while too much is pending for the engine.
    ///
    /// Use exactly one transaction per entry: a batch can end between transactions, and must not
    /// end inside an entry.
    pub fn begin(&self, at: LogPosition) -> WriteTxn<'_> {
        self.shared.demand.note_request();
        self.shared.committer.wait_for_room();
        WriteTxn::new(&self.shared, at)
    }

    /// Whether [`Self::begin`] would return without waiting for the committer.
    pub fn has_room(&self) -> bool {
        self.shared.committer.has_room()
    }

    /// What the thread is doing that writes to the engine.
    pub fn committer_activity(&self) -> Option<Activity> {
        self.shared.committer.activity()
    }

    /// Waits until [`Self::has_room`], which also holds once the store has failed or is closed.
    /// Blocking.
    pub fn wait_for_room(&self) {
        self.shared.committer.wait_for_room();
    }

    /// An estimate of the memory that the index takes, with what a compaction or a snapshot adds.
    pub fn index_bytes(&self) -> u64 {
        let keyspace = self.shared.newest.load();
        let (counts, key_bytes) = keyspace.tree.totals();
        let history = u64::from(counts.records - counts.all);
        key_bytes + u64::from(counts.all) * INDEX_KEY_BYTES + history * INDEX_RECORD_BYTES
    }

    /// The current size of the value cache.
    pub fn value_cache_bytes(&self) -> u64 {
        self.shared.values.cached_bytes()
    }

    /// Limits the value cache, to at most the size with which the store was opened.
    pub fn limit_value_cache(&self, bytes: u64) {
        let bytes = bytes.min(self.shared.options.value_cache_bytes);
        self.shared.values.limit(bytes);
    }

    /// Shrinks the value cache, unless reads keep missing it. To be called once a second.
    pub fn age_value_cache(&self) {
        self.shared.values.age();
    }

    /// Lowers the bytes that may wait for the engine before [`Self::begin`] blocks.
    pub fn limit_pending(&self, bytes: u64) {
        self.shared.committer.limit_pending(bytes as usize);
    }

    /// Limits the newest writes that stay in memory. Call it before the store is shared.
    pub fn limit_recent(&self, bytes: u64) {
        let limit = &self.shared.values.recent_bytes_max;
        limit.store(bytes as usize, Ordering::Relaxed);
    }

    /// That limit. Other caches of the same writes derive their sizes from it.
    pub fn recent_bytes_max(&self) -> usize {
        self.shared.values.recent_bytes_max.load(Ordering::Relaxed)
    }

    pub fn sizes(&self) -> Sizes {
        self.shared.sizes()
    }

    /// The size of all records and tables before compression, which a snapshot must hold.
    pub fn data_bytes(&self) -> u64 {
        self.shared.live_bytes()
    }

    /// The free space of the database's file system.
    pub fn disk_free_bytes(&self) -> Result<u64, StorageError> {
        crate::space::available(&self.shared.options.dir)
    }

    /// The engine of the live database.
    pub fn engine(&self) -> EngineKind {
        self.shared.database.lock().kind
    }

    /// The engine that the next defragmentation converts to, if it differs from the current one.
    pub fn converts_to(&self) -> Option<EngineKind> {
        let wanted = self.shared.options.engine;
        (wanted != self.engine()).then_some(wanted)
    }

    /// Whether a compaction's records are still being deleted.
    pub fn is_compacting(&self) -> bool {
        self.compacting_for().is_some()
    }

    /// How long the current compaction has been running.
    pub fn compacting_for(&self) -> Option<std::time::Duration> {
        self.shared.compact_queue.busy_for()
    }

    /// Whether a snapshot or hash is blocking compaction.
    pub fn is_held(&self) -> bool {
        self.shared.holds.is_held()
    }

    /// The current contents of a small table, ascending, including pending writes.
    pub fn table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let small = self.shared.small.lock().clone();
        Ok(small
            .under(&[table.prefix()])
            .map(|(key, value)| (Bytes::copy_from_slice(&key[1..]), value.clone()))
            .collect())
    }

    /// All (key, lease) attachments, for rebuilding the lessor.
    pub fn leased_keys(&self) -> Vec<(Bytes, i64)> {
        let keyspace = self.shared.newest.load_full();
        keyspace
            .tree
            .live_from(b"")
            .filter(|(_, index)| index.lease() != 0)
            .map(|(key, index)| (Bytes::copy_from_slice(key), index.lease()))
            .collect()
    }

    /// Sets the observer. Later calls are ignored.
    pub fn set_observer(&self, observer: Arc<dyn StoreObserver>) {
        self.shared.committer.set_observer(observer);
    }

    /// The error that stopped the committer, if one did. The node must stop.
    pub fn failure(&self) -> Option<Arc<StorageError>> {
        self.shared.committer.failure()
    }

    /// Calls back once when the storage fails, on the thread that detects it, or at once if it has
    /// already failed. The callback precedes every `Stopped`, and must not use the store.
    pub fn on_failure(&self, call: Box<dyn FnOnce(Arc<StorageError>) + Send>) {
        self.shared.committer.on_failure(call);
    }

    /// Flushes and stops the threads. Entries not yet synced in the log are left to be replayed.
    /// Idempotent.
    pub fn close(&self) -> Result<(), StorageError> {
        self.shared.compact_queue.stop();
        self.shared.holds.stop();
        self.shared.committer.close();
        self.join().flush();
        match self.failure() {
            Some(failure) => Err(StorageError::Stopped {
                first: failure.to_string(),
            }),
            None => Ok(()),
        }
    }

    /// Stops without a flush, as a crash would. Idempotent.
    pub fn abandon(&self) {
        self.shared.compact_queue.stop();
        self.shared.holds.stop();
        self.shared.committer.abandon();
        self.join();
    }

    /// Waits for the threads and releases the database. Returns its index file.
    fn join(&self) -> IndexFile {
        for thread in self.threads.lock().drain(..) {
            if thread.join().is_err() {
                tracing::error!("storage thread panicked; please report this bug");
            }
        }
        // A simulated committer has no thread, and does its last steps here.
        while self.shared.committer.step(Wait::No) {}
        // Wait for a running defragmentation to stop, so that it cannot touch the directory later.
        drop(self.shared.defragmenting.lock());
        // Views may outlive the store, and must not keep the database open.
        let closed = Arc::new(Closed(self.shared.options.dir.clone()));
        self.shared
            .committer
            .between_batches(|_, swap| swap(closed));
        std::mem::take(&mut self.shared.committer.index_file().lock())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl Shared {
    pub(super) fn live_bytes(&self) -> u64 {
        u64::try_from(self.live_bytes.load(Ordering::Relaxed)).unwrap_or(0)
    }

    pub(super) fn sizes(&self) -> Sizes {
        let EngineSize {
            allocated, saved, ..
        } = self.committer.size();
        // Pending writes count as live before they are allocated, hence the cap.
        Sizes {
            allocated,
            in_use: self.live_bytes().saturating_sub(saved).min(allocated),
        }
    }
}
