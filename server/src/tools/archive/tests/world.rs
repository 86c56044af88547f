//! A real store under random writes, which remembers every state that it had. Archivers follow it
//! through the member's own feed, over connections that break. Time is tokio's, and paused.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::ballast::v1::{BaseStart, FollowStart, WitnessResponse};
use ballast_api::leasepb::Lease;
use ballast_api::mvccpb::KeyValue;
use ballast_archive::clock;
use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::bolt::BoltFile;
use ballast_storage::mvcc::{
    DATA_TABLES, RangeOptions, RestoreOptions, Store, StoreOptions, WriteTxn, restore_with_progress,
};
use ballast_storage::schema::{Table, auth};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use jiff::Timestamp;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::request::samples::{Sample, Samples};
use crate::serve::rpc::archive::describe;
use crate::serve::rpc::archive::feed::Feed;
use crate::tools::archive::source::{Base, Chunks, Source};

/// In 2021, so that the memory bucket's own clock is never the earlier one.
const START_MS: i64 = 1_610_000_000_000;
pub(super) const CLUSTER_ID: u64 = 0xc1;

pub(super) type Rows = BTreeMap<(u8, Bytes), Bytes>;

/// The clock of stores and archivers.
#[derive(Debug)]
pub(super) struct Clock {
    started: Instant,
    /// How far it is wrong.
    pub(super) ahead_ms: Cell<i64>,
}

impl Clock {
    pub(super) fn start() -> Rc<Self> {
        let (started, ahead_ms) = (clock::monotonic(), Cell::new(0));
        Rc::new(Self { started, ahead_ms })
    }

    pub(super) fn true_time(&self) -> Timestamp {
        clock::plus(clock::at(START_MS), self.started.elapsed())
    }

    pub(super) fn now(&self) -> Timestamp {
        clock::at(self.true_time().as_millisecond() + self.ahead_ms.get())
    }
}

/// The store after one log entry.
#[derive(Debug)]
pub(super) struct State {
    /// The true one.
    pub(super) time: Timestamp,
    pub(super) revision: i64,
    pub(super) index: u64,
    pub(super) keys: Vec<KeyValue>,
    pub(super) rows: Rows,
}

pub(super) struct World {
    pub(super) store: Arc<Store>,
    pub(super) history: RefCell<Vec<State>>,
    /// The chance that a connection breaks at a chunk.
    pub(super) break_chance: Cell<f64>,
    pub(super) is_reachable: Cell<bool>,
    pub(super) clock: Rc<Clock>,
    pub(super) cluster_id: u64,
    /// The time that a chunk takes for each of its bytes.
    pub(super) time_per_byte: Cell<Duration>,
    rng: RefCell<StdRng>,
    samples: Samples,
    /// Each open feed has a clone.
    followers: Rc<()>,
    _dir: TempDir,
}

pub(super) fn keys_of(store: &Store) -> Vec<KeyValue> {
    let all = store.view().range(b"\0", b"\0", &RangeOptions::default());
    all.unwrap().kvs
}

impl World {
    pub(super) fn new(seed: u64) -> Rc<Self> {
        Self::open(
            seed,
            tempfile::tempdir().unwrap(),
            CLUSTER_ID,
            Clock::start(),
        )
    }

    /// `dir` is a member's data directory, or empty.
    pub(super) fn open(seed: u64, dir: TempDir, cluster_id: u64, clock: Rc<Clock>) -> Rc<Self> {
        let store = Store::open(StoreOptions {
            dir: dir.path().join("member/db"),
            engine: EngineKind::default(),
            value_cache_bytes: 8 << 20,
            engine_cache_bytes: 1 << 20,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::ZERO,
            batch_interval: Duration::from_millis(50),
            batch_limit: 10_000,
        });
        let world = Self {
            store: store.unwrap(),
            history: RefCell::default(),
            break_chance: Cell::new(0.0),
            is_reachable: Cell::new(true),
            clock,
            cluster_id,
            time_per_byte: Cell::default(),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            samples: Samples::default(),
            followers: Rc::default(),
            _dir: dir,
        };
        world.store.set_log_synced(u64::MAX);
        world.remember();
        Rc::new(world)
    }

    pub(super) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.rng.borrow_mut().random_range(0..limit)
    }

    fn remember(&self) {
        let mut rows = Rows::new();
        for table in DATA_TABLES {
            let own = self.store.table(table).unwrap().into_iter();
            rows.extend(own.map(|(key, value)| ((table.prefix(), key), value)));
        }
        self.history.borrow_mut().push(State {
            time: self.clock.true_time(),
            revision: self.store.view().revision(),
            index: self.store.applied().index,
            keys: keys_of(&self.store),
            rows,
        });
    }

    /// Writes, with rests, and takes the samples that a member would.
    pub(super) async fn write(&self) {
        let writes = async {
            loop {
                let is_rest = self.below(150) == 0;
                sleep(Duration::from_millis(
                    1 + self.below(if is_rest { 20_000 } else { 400 }),
                ))
                .await;
                self.write_one();
            }
        };
        tokio::join!(biased; writes, self.take_samples());
    }

    pub(super) async fn take_samples(&self) {
        loop {
            let view = self.store.view();
            self.samples.add(Sample {
                time_ms: self.now().as_millisecond(),
                revision: view.revision(),
                compact_revision: view.compact_revision(),
            });
            sleep(Duration::from_secs(1)).await;
        }
    }

    pub(super) fn put(&self, key: Bytes, value: Bytes) {
        self.commit(|txn| drop(txn.put(key, value, 0).unwrap()));
    }

    pub(super) fn compact(&self) {
        self.commit(|txn| drop(txn.compact(txn.revision())));
    }

    pub(super) fn commit(&self, change: impl FnOnce(&mut WriteTxn<'_>)) {
        let index = self.store.applied().index + 1;
        let mut txn = self.store.begin(LogPosition { term: 1, index });
        change(&mut txn);
        txn.commit();
        self.remember();
    }

    fn write_one(&self) {
        let (store, index) = (&self.store, self.store.applied().index + 1);
        let leases = store.table(Table::Lease).unwrap();
        let lease = leases.get(self.below(leases.len() as u64 + 1) as usize);
        let lease = lease.map_or(0, |(_, lease)| Lease::decode(&lease[..]).unwrap().id);
        let (leased, accounts) = (store.leased_keys(), store.table(Table::Auth).unwrap());
        let is_auth_on = accounts.contains(&(auth::ENABLED.into(), auth::ON.into()));
        let name = || Bytes::from(format!("name-{}", self.below(20)));
        let mut txn = store.begin(LogPosition { term: 1, index });
        let put = |txn: &mut WriteTxn<'_>, key, value| drop(txn.put(key, value, lease).unwrap());
        let mut compaction = None;
        match self.below(100) {
            0..45 => put(&mut txn, name(), format!("value-{index}").into()),
            45..55 => (0..5).for_each(|key| put(&mut txn, format!("name-{key}").into(), name())),
            55..62 => drop(txn.delete_range(&name(), &name()).unwrap()),
            62..74 => {
                let (id, ttl) = (index as i64, 5 + self.below(100) as i64);
                let lease = Lease {
                    id,
                    ttl,
                    remaining_ttl: 0,
                }
                .encode_to_vec();
                txn.table_put(Table::Lease, &id.to_be_bytes(), lease.into());
            }
            74..89 => {
                for (key, _) in leased.iter().filter(|(_, id)| *id == lease) {
                    txn.delete_range(key, &[]).unwrap();
                }
                txn.table_delete(Table::Lease, &lease.to_be_bytes());
            }
            89..93 => txn.table_put(Table::AuthUser, &name(), user(index)),
            93..96 => txn.table_delete(Table::AuthUser, &name()),
            96 => txn.set_auth_enabled(!is_auth_on),
            97 if self.below(2) == 0 => write_large(&mut txn, 3),
            _ => compaction = txn.compact(txn.revision() - self.below(3) as i64 * 10).ok(),
        }
        txn.commit();
        self.remember();
        // With a follower, it would wait for time that does not pass meanwhile.
        if let Some(compaction) = compaction.filter(|_| Rc::strong_count(&self.followers) == 1) {
            store.flush().unwrap();
            compaction.wait().unwrap();
        }
    }

    /// Writes one revision that takes several chunks.
    pub(super) fn write_large(&self) {
        self.commit(|txn| write_large(txn, 8));
    }

    /// Another store with the same log position and the same records.
    pub(super) fn copy(&self, seed: u64) -> Rc<Self> {
        let dir = tempfile::tempdir().unwrap();
        let (file, mut bytes) = (dir.path().join("snapshot"), Vec::new());
        let mut snapshot = self.store.snapshot(&|| true).unwrap().unwrap();
        while let Some(blob) = snapshot.next_chunk(1 << 20).unwrap() {
            bytes.extend(blob);
        }
        std::fs::write(&file, bytes).unwrap();
        let (file, db) = (BoltFile::open(&file).unwrap(), dir.path().join("member/db"));
        restore_with_progress(&file, &db, &RestoreOptions::default(), &mut |_| ()).unwrap();
        let copy = Self::open(seed, dir, self.cluster_id, Rc::clone(&self.clock));
        copy.store.begin(self.store.applied()).commit();
        copy
    }

    fn check_connection(&self, chance: f64) -> Result<()> {
        let breaks = self.rng.borrow_mut().random_bool(chance);
        ensure!(self.is_reachable.get() && !breaks, "the connection broke");
        Ok(())
    }
}

/// Puts large values, and deletes them again.
fn write_large(txn: &mut WriteTxn<'_>, count: usize) {
    for key in 0..count {
        let (key, value) = (format!("large-{key}"), vec![7; 600_000]);
        txn.put(key.into(), value.into(), 0).unwrap();
    }
    txn.delete_range(b"large-", b"large.").unwrap();
}

fn user(index: u64) -> Bytes {
    let user = ballast_api::authpb::User {
        password: index.to_string().into(),
        ..Default::default()
    };
    user.encode_to_vec().into()
}

impl Source for Rc<World> {
    async fn follow(&self, revision: i64) -> Result<(FollowStart, Chunks)> {
        self.check_connection(self.break_chance.get())?;
        let mut start = FollowStart {
            cluster_id: self.cluster_id,
            revision: self.store.view().revision(),
            index: self.store.applied().index,
            time_ms: self.now().as_millisecond(),
            ..FollowStart::default()
        };
        let (revision, since) = if revision == 0 {
            (start.revision, start.time_ms)
        } else {
            (revision, 0)
        };
        let opened = (revision <= start.revision).then(|| Feed::open(&self.store, revision, since));
        let Some(Ok((feed, digest))) = opened else {
            return Ok((start, stream::empty().boxed_local()));
        };
        (start.continues, start.digest) = (true, digest);
        let session = (
            Rc::clone(self),
            feed,
            Duration::ZERO,
            false,
            Rc::clone(&self.followers),
        );
        let chunks = stream::try_unfold(
            session,
            async |(world, mut feed, mut pause, is_partial, counted)| {
                if feed.is_drained() && !pause.is_zero() && world.rng.borrow_mut().random_bool(0.2)
                {
                    sleep(Duration::from_millis(100)).await;
                    pause = pause.saturating_sub(Duration::from_millis(100));
                    let chunk = feed.early_chunk(world.store.view().revision())?;
                    let is_partial = chunk.partial;
                    return Ok(Some((chunk, (world, feed, pause, is_partial, counted))));
                }
                if feed.is_drained() {
                    sleep(std::mem::replace(&mut pause, Duration::from_secs(1))).await;
                    feed.mark(&world.samples, || world.now().as_millisecond());
                }
                let chance = world.break_chance.get();
                world.check_connection(if is_partial {
                    chance.sqrt().sqrt()
                } else {
                    chance
                })?;
                let chunk = feed.next_chunk()?;
                if !world.time_per_byte.get().is_zero() {
                    sleep(world.time_per_byte.get() * chunk.encoded_len() as u32).await;
                }
                let is_partial = chunk.partial;
                Ok(Some((chunk, (world, feed, pause, is_partial, counted))))
            },
        );
        Ok((start, chunks.boxed_local()))
    }

    async fn base(&self) -> Result<Base> {
        self.check_connection(self.break_chance.get())?;
        let mut snapshot = self.store.snapshot(&|| true)?.unwrap();
        let start = BaseStart {
            cluster_id: self.cluster_id,
            ..describe(&snapshot, self.now().as_millisecond())
        };
        let mut blobs = Vec::new();
        while let Some(blob) = snapshot.next_chunk(1 << 20)? {
            blobs.push(
                self.check_connection(self.break_chance.get())
                    .map(|()| blob),
            );
        }
        let hash = self.store.hash_kv(-1)?;
        let witness = WitnessResponse {
            member_id: 2,
            hash: hash.hash,
            compact_revision: hash.compact_revision,
        };
        Ok(Base {
            start,
            blobs: stream::iter(blobs).boxed_local(),
            witness: async move { Ok(witness) }.boxed_local(),
        })
    }

    async fn revision(&self) -> Result<i64> {
        self.check_connection(self.break_chance.get())?;
        Ok(self.store.view().revision())
    }

    fn move_on(&self) {}
}
