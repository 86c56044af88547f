//! Opens a store: finds the live database, rebuilds the index and starts the threads.
//!
//! Promises: an unreadable record fails the open with an error that names it. Data from a newer
//! release is refused and left unchanged.
//!
//! Not here: which database is live (backend/current.rs).
//!
//! etcd: `restore` in server/storage/mvcc/kvstore.go.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::thread::JoinHandle;

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::LogPosition;
use crate::backend::current::{self, Name};
use crate::backend::{Batch, Engine, Pairs, Tally, contents};
use crate::background::{self, Priority, Throttle};
use crate::check::diagnose;
use crate::committer::{Committer, Limits, decode_position};
use crate::error::StorageError;
use crate::mvcc::compact::{CompactJob, CompactQueue};
use crate::mvcc::cursor::Cursors;
use crate::mvcc::hash::StoredHashes;
use crate::mvcc::index_file::{self, Entry};
use crate::mvcc::key_index::KeyIndex;
use crate::mvcc::small::SmallTables;
use crate::mvcc::sorted::Sorter;
use crate::mvcc::store::{Keyspace, Shared, Store, StoreOptions};
use crate::mvcc::tree::Tree;
use crate::mvcc::values::Values;
use crate::runner::{Runner, Threads, Wait, Worker};
use crate::schema::{FIRST_FORMAT, Table, meta};
use crate::sums::Sums;
use crate::unsynced;

/// etcd's revision before the first write.
const FIRST_REVISION: i64 = 1;
/// Bytes per engine read.
const SCAN_CHUNK_BYTES: usize = 1 << 20;

impl Store {
    /// Opens or creates the database, rebuilds the index and resumes any unfinished compaction.
    pub fn open(options: StoreOptions) -> Result<Arc<Self>, StorageError> {
        Self::open_on(options, &Threads)
    }

    /// Like [`Self::open`], with `runner` driving the committer.
    pub fn open_on(options: StoreOptions, runner: &dyn Runner) -> Result<Arc<Self>, StorageError> {
        let started = crate::clock::now();
        let peeked = Loaded::peek(&options.dir).map_err(|error| diagnose(&options.dir, error))?;
        let (database, engine) = open_engine(&options)?;
        let path = database.path(&options.dir);
        let Loaded {
            found,
            mut index,
            used_index_file,
            ..
        } = match peeked {
            Some(loaded) if loaded.written == engine.tally()? => loaded,
            _ => Loaded::read(&engine, &path)?,
        };
        // The first write makes the index file stale. A leftover is harmless: its tally will not
        // match.
        if let Err(error) = current::remove(&current::index_path(&path)) {
            tracing::warn!(%error, "failed to remove the index file; the next start removes it");
        }
        index.live_bytes += found
            .small
            .under(b"")
            .map(|(k, v)| (k.len() + v.len()) as i64)
            .sum::<i64>();
        // A compaction may have deleted the newest records (etcd#17780).
        let revision = [
            found.revision,
            index.revision,
            found.scheduled,
            found.finished,
            FIRST_REVISION,
        ]
        .into_iter()
        .max()
        .unwrap_or(FIRST_REVISION);
        let compact_revision = found.finished.max(found.scheduled);
        let limits = Limits {
            batch_interval: options.batch_interval,
            batch_limit: options.batch_limit,
        };
        tracing::info!(
            revision,
            compact_revision,
            applied = found.applied.index,
            keys = index.tree.live_len(),
            database = %database,
            took = ?started.elapsed(),
            "opened the database"
        );
        let shared = Arc::new(Shared {
            committer: Committer::new(engine, found.applied, limits).with_marker_dir(&options.dir),
            newest: ArcSwap::from_pointee(Keyspace {
                tree: index.tree,
                revision,
                compact_revision,
            }),
            values: Values::new(options.value_cache_bytes, revision),
            writer: Mutex::new(()),
            applied: Mutex::new(found.applied),
            small: Mutex::new(found.small),
            live_bytes: AtomicI64::new(index.live_bytes),
            holds: Arc::default(),
            cursors: Cursors::new(compact_revision),
            compact_queue: CompactQueue::default(),
            sorter: Sorter::default(),
            hashes: StoredHashes::new(found.finished),
            defragmenting: Mutex::default(),
            defrag_progress: Mutex::default(),
            superseded: AtomicBool::default(),
            is_receiving: Arc::default(),
            database: Mutex::new(database),
            options,
        });
        if found.scheduled > found.finished {
            shared.resume_compaction(found.scheduled);
        }
        Self::start_threads(shared, runner, index.sums, used_index_file)
    }

    fn start_threads(
        shared: Arc<Shared>,
        runner: &dyn Runner,
        sums: Sums,
        used_index_file: bool,
    ) -> Result<Arc<Self>, StorageError> {
        let committer = runner
            .start("committer", Box::new(CommitterWorker(Arc::clone(&shared))))
            .map_err(|e| StorageError::io("start a thread for", &shared.options.dir, e))?;
        let mut threads = vec![spawn("compaction", &shared, |shared| {
            shared.run_compactions(sums);
        })?];
        threads.extend(committer);
        let store = Self {
            shared,
            threads: Mutex::new(threads),
        };
        if used_index_file {
            store.start_read_ahead();
        }
        Ok(Arc::new(store))
    }
}

impl Shared {
    fn resume_compaction(&self, revision: i64) {
        tracing::info!(revision, "resuming a scheduled compaction");
        // Passing `revision` as the previous revision discards the hash: over partly compacted
        // data it would differ from the other members'.
        let (job, _) = CompactJob::new(revision, revision);
        self.compact_queue.push(job);
    }
}

/// The committer's worker.
struct CommitterWorker(Arc<Shared>);

impl Worker for CommitterWorker {
    fn step(&mut self, wait: Wait) -> bool {
        self.0.committer.step(wait)
    }
}

pub(super) fn spawn(
    name: &str,
    shared: &Arc<Shared>,
    run: impl FnOnce(&Shared) + Send + 'static,
) -> Result<JoinHandle<()>, StorageError> {
    let for_thread = Arc::clone(shared);
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || run(&for_thread))
        .map_err(|e| StorageError::io("start a thread for", &shared.options.dir, e))
}

fn open_engine(options: &StoreOptions) -> Result<(Name, Arc<dyn Engine>), StorageError> {
    let dir = &options.dir;
    crate::dirs::make(dir, 0o700)?;
    let name = match current::recover(dir)? {
        current::Found::Database(name) => {
            unsynced::rewrite_if_marked(dir, &name.path(dir))?;
            name
        }
        current::Found::Nothing => {
            let name = Name::first(options.engine);
            let path = name.unpublished_path(dir);
            let engine = name.kind.open(&path, options.engine_cache_bytes)?;
            let mut batch = Batch::default();
            batch.put(
                Table::Meta.key(meta::FORMAT),
                name.kind.format().to_le_bytes().to_vec(),
            );
            engine.write(&batch)?;
            drop(engine);
            current::publish(dir, name)?.finish()?;
            name
        }
    };
    let engine = name.kind.open(&name.path(dir), options.engine_cache_bytes);
    // Opening an engine writes to it, and there is no committer yet to mark a failure.
    let engine = engine.inspect_err(|_| unsynced::mark_unsynced(dir))?;
    Ok((name, engine))
}

/// The in-memory state loaded from a database.
struct Loaded {
    found: Recovered,
    index: Rebuilt,
    /// The database was loaded from a snapshot and has not been opened since.
    used_index_file: bool,
    written: Option<Tally>,
}

impl Loaded {
    /// Reads the live database before anything in `dir` is changed, if its engine allows that.
    fn peek(dir: &Path) -> Result<Option<Self>, StorageError> {
        // If there is no database, `open_engine` creates one or reports why it cannot.
        let Ok((kind, path)) = current::find(dir) else {
            return Ok(None);
        };
        kind.peek(&path)?
            .map(|engine| Self::read(&engine, &path))
            .transpose()
    }

    fn read(engine: &Arc<dyn Engine>, path: &Path) -> Result<Self, StorageError> {
        contents::refuse_unknown(&**engine, path)?;
        let found = Recovered::read(&**engine, path)?;
        let by_file = load_index_file(&**engine, &current::index_path(path), found.tally)?;
        let used_index_file = by_file.is_some();
        let index = if let Some(index) = by_file {
            index
        } else {
            let index = rebuild(engine, path)?;
            check_tally(&**engine, path, found.tally, index.tally)?;
            index
        };
        Ok(Self {
            found,
            index,
            used_index_file,
            written: engine.tally()?,
        })
    }
}

/// Compares the pairs read with the engine's tally.
fn check_tally(
    engine: &dyn Engine,
    path: &Path,
    small: Tally,
    records: Tally,
) -> Result<(), StorageError> {
    let read = small.with(records);
    match engine.tally()? {
        Some(written) if written != read => Err(StorageError::DamagedRecord {
            path: path.to_owned(),
            record: "unknown".to_owned(),
            what: written.describe_mismatch(read),
        }),
        _ => Ok(()),
    }
}

/// The small tables, and the metadata parsed from them.
struct Recovered {
    applied: LogPosition,
    revision: i64,
    scheduled: i64,
    finished: i64,
    small: SmallTables,
    /// The tally of the small tables.
    tally: Tally,
}

impl Recovered {
    fn read(engine: &dyn Engine, path: &Path) -> Result<Self, StorageError> {
        let mut small = SmallTables::default();
        let mut tally = Tally::default();
        for table in Table::SMALL {
            let mut next = vec![table.prefix()];
            loop {
                let pairs = engine.scan(&next, &[table.prefix() + 1], SCAN_CHUNK_BYTES)?;
                let Some((last, _)) = pairs.last() else { break };
                next = last.to_vec();
                next.push(0);
                tally.add_all(&pairs);
                for (key, value) in pairs {
                    contents::refuse_unknown_field(&key, &value, path)?;
                    small.insert(&key, value);
                }
            }
        }
        // The committer maintains these entries itself, so they are not kept in the tables.
        let mut take = |name: &[u8]| small.remove(&Table::Meta.key(name)[..]);
        let damaged = |name: &[u8], value: &[u8]| StorageError::DamagedRecord {
            path: path.to_owned(),
            record: String::from_utf8_lossy(name).into_owned(),
            what: format!("invalid value of {} bytes", value.len()),
        };
        let applied = match take(meta::APPLIED) {
            Some(bytes) => decode_position(&bytes).ok_or_else(|| damaged(meta::APPLIED, &bytes))?,
            None => LogPosition::default(),
        };
        let revision = take(meta::CURRENT_REVISION);
        take(meta::LIVE_BYTES);
        let number = |name: &[u8], bytes: Option<&Bytes>, absent: i64| match bytes {
            Some(bytes) => match <[u8; 8]>::try_from(&bytes[..]) {
                Ok(bytes) => Ok(i64::from_be_bytes(bytes)),
                Err(_) => Err(damaged(name, bytes)),
            },
            None => Ok(absent),
        };
        let get = |name: &[u8]| small.get(&Table::Meta.key(name)[..]);
        let format = get(meta::FORMAT).and_then(|bytes| <[u8; 8]>::try_from(&bytes[..]).ok());
        if format.is_none_or(|format| u64::from_le_bytes(format) < FIRST_FORMAT) {
            return Err(StorageError::Refused {
                path: path.to_owned(),
                why: "the format is missing or invalid, so this is not a ballast database"
                    .to_owned(),
            });
        }
        Ok(Self {
            applied,
            revision: number(meta::CURRENT_REVISION, revision.as_ref(), 0)?,
            scheduled: number(meta::SCHEDULED_COMPACT, get(meta::SCHEDULED_COMPACT), -1)?,
            finished: number(meta::FINISHED_COMPACT, get(meta::FINISHED_COMPACT), -1)?,
            small,
            tally,
        })
    }
}

/// The rebuilt index, and the totals computed while building it.
#[derive(Default)]
struct Rebuilt {
    tree: Tree<KeyIndex>,
    revision: i64,
    live_bytes: i64,
    tally: Tally,
    sums: Sums,
    /// Entries not yet inserted into the tree.
    waiting: Vec<Entry>,
    throttle: Throttle,
}

/// Entries are inserted in sorted batches of this size, for CPU cache locality.
const INSERT_BATCH_ENTRIES: usize = 1 << 13;

/// Loads the index from a valid index file. Skipping the records is safe: the bulk load has just
/// validated them, and the next open reads them all.
fn load_index_file(
    engine: &dyn Engine,
    path: &Path,
    small: Tally,
) -> Result<Option<Rebuilt>, StorageError> {
    let Some(written) = engine.tally()? else {
        return Ok(None);
    };
    let mut out = Rebuilt::default();
    let mut read = small;
    // Run at low priority: other members on this machine may be serving requests.
    let is_whole = background::run("index", Priority::Low, || {
        out.throttle = Throttle::for_current_thread();
        index_file::read(path, written, &mut |entry, sum| {
            out.sums.extend_to(entry.head.revision()).append(sum);
            read.pairs += 1;
            read.bytes += entry.live_bytes().cast_unsigned();
            out.add(entry);
        })
    });
    out.insert_waiting();
    let is_all = (read.pairs, read.bytes) == (written.pairs, written.bytes);
    Ok((is_whole && is_all).then_some(out))
}

/// Chunks of records read ahead of building the index.
const READ_AHEAD_CHUNKS_MAX: usize = 4;

fn rebuild(engine: &Arc<dyn Engine>, path: &Path) -> Result<Rebuilt, StorageError> {
    let mut sums = Sums::default();
    let out = std::thread::scope(|scope| {
        let sums = &mut sums;
        let (send, chunks) = std::sync::mpsc::sync_channel(READ_AHEAD_CHUNKS_MAX);
        scope.spawn(move || read_records(&**engine, sums, &send));
        let mut out = Rebuilt::default();
        for chunk in chunks {
            let (pairs, tally) = chunk?;
            out.tally = out.tally.with(tally);
            for (key, value) in pairs {
                let mut entry = Entry::of(&key[1..], &value, path)?;
                // Copy the key, so that a waiting entry does not keep its whole chunk alive.
                entry.key = Bytes::copy_from_slice(&entry.key);
                out.add(entry);
            }
        }
        out.insert_waiting();
        Ok::<_, StorageError>(out)
    })?;
    Ok(Rebuilt { sums, ..out })
}

/// Sends all records in order, stopping early if the receiver is dropped.
fn read_records(
    engine: &dyn Engine,
    sums: &mut Sums,
    send: &std::sync::mpsc::SyncSender<Result<(Pairs, Tally), StorageError>>,
) {
    let mut next = vec![Table::Key.prefix()];
    loop {
        let chunk = engine.scan_contiguous(&next, &[Table::Key.prefix() + 1], SCAN_CHUNK_BYTES);
        let failed = chunk.is_err();
        if let Ok(pairs) = &chunk {
            let Some((last, _)) = pairs.last() else {
                return;
            };
            next.clear();
            next.extend_from_slice(last);
            next.push(0);
        }
        // Compute checksums on this thread, in parallel with building the index.
        let chunk = chunk.map(|pairs| {
            let mut tally = Tally::default();
            tally.add_all(&pairs);
            for (key, value) in &pairs {
                sums.add(key, value);
            }
            (pairs, tally)
        });
        // The receiver is dropped only after it has found an error of its own.
        if send.send(chunk).is_err() || failed {
            return;
        }
    }
}

impl Rebuilt {
    /// Adds an entry. Entries must come in revision order.
    fn add(&mut self, entry: Entry) {
        self.live_bytes += entry.live_bytes();
        self.revision = entry.head.main;
        self.waiting.push(entry);
        if self.waiting.len() == INSERT_BATCH_ENTRIES {
            self.insert_waiting();
            self.throttle.pause();
        }
    }

    /// Inserts the waiting entries into the tree.
    fn insert_waiting(&mut self) {
        // The sort must be stable, to keep each key's revisions in order.
        self.waiting.sort_by(|a, b| a.key.cmp(&b.key));
        for entry in self.waiting.drain(..) {
            self.tree.upsert(&entry.key, |old| match old {
                Some(old) => old.with(entry.head, entry.lease),
                None => KeyIndex::new(entry.head, entry.lease),
            });
        }
    }
}
