//! Opens a store: finds the live database, rebuilds the index and starts the threads.
//!
//! Promises: a record that the open reads, and cannot, fails it with an error that names the
//! record. Data from a newer release is refused and left unchanged.
//!
//! Not here: which database is live (backend/current.rs), building the index (rebuild.rs), checking
//! the values that the open skips (scrub.rs).
//!
//! etcd: `restore` in server/storage/mvcc/kvstore.go.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::LogPosition;
use crate::backend::current::{self, Name};
use crate::backend::{Batch, Engine, Tally, contents};
use crate::background::{self, Priority, Throttle};
use crate::check::diagnose;
use crate::committer::{Committer, Limits, decode_position};
use crate::error::StorageError;
use crate::index_file::IndexFile;
use crate::mvcc::compact::{CompactJob, CompactQueue};
use crate::mvcc::cursor::Cursors;
use crate::mvcc::hash::StoredHashes;
use crate::mvcc::pacing::Demand;
use crate::mvcc::rebuild::{Rebuilt, SCAN_CHUNK_BYTES, rebuild};
use crate::mvcc::scrub::{CHECKED_AT_OPEN_BYTES_MAX, Scrub};
use crate::mvcc::small::SmallTables;
use crate::mvcc::sorted::Sorter;
use crate::mvcc::store::{Keyspace, Shared, Store, StoreOptions};
use crate::mvcc::values::Values;
use crate::runner::{Runner, Threads, Wait, Worker};
use crate::schema::{FIRST_FORMAT, Table, meta};
use crate::sums::Sums;
use crate::unsynced;

/// etcd's revision before the first write.
const FIRST_REVISION: i64 = 1;

impl Store {
    /// Opens or creates the database, rebuilds the index and resumes any unfinished compaction.
    pub fn open(options: StoreOptions) -> Result<Arc<Self>, StorageError> {
        Self::open_on(options, &Threads)
    }

    /// Like [`Self::open`], with `runner` driving the committer and the compactions.
    // Long because it wires all parts of the store.
    pub fn open_on(options: StoreOptions, runner: &dyn Runner) -> Result<Arc<Self>, StorageError> {
        let started = crate::clock::now();
        let peeked = Loaded::peek(&options.dir).map_err(|error| diagnose(&options.dir, error))?;
        let (database, engine) = open_engine(&options)?;
        let path = database.path(&options.dir);
        let Loaded {
            found,
            index: Rebuilt { tree, records },
            scrub,
            ..
        } = match peeked {
            Some(loaded) if loaded.written == engine.tally()? => loaded,
            _ => Loaded::read(&*engine, &path)?,
        };

        let small = found.small.under(b"");
        let live_bytes = records.tally.bytes.cast_signed()
            + small.map(|(k, v)| (k.len() + v.len()) as i64).sum::<i64>();
        // A compaction may have deleted the newest records (etcd#17780).
        let revision = [
            found.revision,
            records.revision,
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
            keys = tree.live_len(),
            database = %database,
            took = ?started.elapsed(),
            "opened the database"
        );

        let shared = Arc::new(Shared {
            committer: Committer::new(engine, found.applied, limits).with_marker_dir(&options.dir),
            newest: ArcSwap::from_pointee(Keyspace {
                tree,
                revision,
                compact_revision,
            }),
            values: Values::new(options.value_cache_bytes, revision),
            writer: Mutex::new(()),
            applied: Mutex::new(found.applied),
            small: Mutex::new(found.small),
            live_bytes: AtomicI64::new(live_bytes),
            holds: Arc::default(),
            cursors: Cursors::new(compact_revision),
            compact_queue: CompactQueue::default(),
            demand: Demand::new(),
            sorter: Sorter::default(),
            hashes: StoredHashes::new(found.finished),
            initial_hash: std::sync::OnceLock::new(),
            defragmenting: Mutex::default(),
            defrag_progress: Mutex::default(),
            superseded: AtomicBool::default(),
            installed_index: AtomicU64::default(),
            is_receiving: Arc::default(),
            database: Mutex::new(database),
            options,
        });

        if found.applied.index <= 1 && records.listed.is_some() && records.unlisted.is_none() {
            shared.hash_index_file(&path);
        }
        *shared.committer.index_file().lock() =
            IndexFile::resume(&path, records.usable, records.unlisted);
        if found.scheduled > found.finished {
            shared.resume_compaction(found.scheduled);
        }

        // An offline command checks what it reads, and ends soon.
        let scrub = scrub.filter(|_| shared.serves_clients());
        Self::start_threads(shared, runner, records.sums, scrub)
    }

    fn start_threads(
        shared: Arc<Shared>,
        runner: &dyn Runner,
        sums: Sums,
        scrub: Option<Scrub>,
    ) -> Result<Arc<Self>, StorageError> {
        let start = |name, worker: Box<dyn Worker>| {
            let started = runner.start(name, worker);
            started.map_err(|e| StorageError::io("start a thread for", &shared.options.dir, e))
        };
        let compactor = CompactionWorker {
            shared: Arc::clone(&shared),
            sums,
            scrub,
        };
        let committer = start("committer", Box::new(CommitterWorker(Arc::clone(&shared))))?;
        let compaction = start("compaction", Box::new(compactor))?;
        let threads = Mutex::new(compaction.into_iter().chain(committer).collect());
        Ok(Arc::new(Self { shared, threads }))
    }
}

impl Shared {
    /// Runs a thread's loop. A panic fails the store, whose callers would otherwise wait for ever.
    fn fail_on_panic(&self, thread: &str, run: impl FnOnce()) {
        if catch_unwind(AssertUnwindSafe(run)).is_err() {
            let source = std::io::Error::other(format!("the {thread} thread panicked"));
            let error = StorageError::io("write the database in", &self.options.dir, source);
            self.committer.fail(error);
            self.compact_queue.stop();
        }
    }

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

    fn run(&mut self) {
        let shared = &self.0;
        shared.fail_on_panic(
            "committer",
            || while shared.committer.step(Wait::ForWork) {},
        );
    }
}

/// The worker that compacts, and that scrubs between compactions.
struct CompactionWorker {
    shared: Arc<Shared>,
    sums: Sums,
    scrub: Option<Scrub>,
}

impl Worker for CompactionWorker {
    fn step(&mut self, wait: Wait) -> bool {
        self.shared
            .run_compactions(&mut self.sums, &mut self.scrub, wait)
    }

    fn begin(&mut self) -> bool {
        self.shared.can_compact()
    }

    fn run(&mut self) {
        let shared = Arc::clone(&self.shared);
        shared.fail_on_panic("compaction", || while self.step(Wait::ForWork) {});
    }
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
    /// The records whose values have not been read.
    scrub: Option<Scrub>,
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
            .map(|engine| Self::read(&*engine, &path))
            .transpose()
    }

    fn read(engine: &dyn Engine, path: &Path) -> Result<Self, StorageError> {
        contents::refuse_unknown(engine, path)?;
        let found = Recovered::read(engine, path)?;
        let index = if found.is_just_installed {
            // Run at low priority: other members on this machine may be serving requests.
            background::run("index", Priority::Low, || {
                rebuild(
                    engine,
                    path,
                    found.tally,
                    &mut Throttle::for_current_thread(),
                )
            })
        } else {
            rebuild(engine, path, found.tally, &mut Throttle::default())
        }?;
        let records = &index.records;
        let mut scrub = records.listed.map(Scrub::upto);
        if let Some(mut scrub) = scrub.take_if(|_| records.tally.bytes <= CHECKED_AT_OPEN_BYTES_MAX)
        {
            while scrub.step(engine, &records.sums, path)? {}
        }
        Ok(Self {
            found,
            index,
            scrub,
            written: engine.tally()?,
        })
    }
}

/// The small tables, and the metadata parsed from them.
struct Recovered {
    applied: LogPosition,
    /// The database is another member's snapshot, and nothing has been applied to it yet.
    is_just_installed: bool,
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
            is_just_installed: get(meta::INSTALLED).and_then(|bytes| decode_position(bytes))
                == Some(applied),
            revision: number(meta::CURRENT_REVISION, revision.as_ref(), 0)?,
            scheduled: number(meta::SCHEDULED_COMPACT, get(meta::SCHEDULED_COMPACT), -1)?,
            finished: number(meta::FINISHED_COMPACT, get(meta::FINISHED_COMPACT), -1)?,
            small,
            tally,
        })
    }
}
