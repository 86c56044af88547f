//! Runs two archivers from a seed, under kills and failures of the store and the bucket, and holds
//! the archive against every state that the store had.
//!
//! `BALLAST_ARCHIVE_SEEDS=N` tries N seeds, and `BALLAST_ARCHIVE_SEED=S` begins at one.

mod faulty_bucket;
mod listings;
mod people;
mod world;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_archive::bucket::Bucket;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::clock;
use ballast_archive::keys::Keys;
use ballast_archive::layout::{Name, Position};
use ballast_archive::point::Point;
use ballast_archive::report::{Interval, Outcome, Proof, Restored, Role};
use ballast_archive::retention::{self, Policy};
use ballast_archive::route::Wish;
use ballast_archive::segment::Segment;
use ballast_archive::timeline::Timeline;
use ballast_storage::mvcc::RestoreOptions;
use ballast_storage::schema::Table;
use futures::future::LocalBoxFuture;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::copy::StoreCopy;
use super::restore::{Plan, Start, rebuild, restore};
use super::run::status::Status;
use super::run::{Archiver, Prover, Settings};
use super::{Archive, proof};
use crate::tools::offline::database;
use crate::tools::offline::target::Target;
use faulty_bucket::FaultyBucket;
use world::{State, World, keys_of};

const TROUBLE: Duration = Duration::from_secs(150);
/// Long enough for a takeover after a rest, and a base.
const CALM: Duration = Duration::from_secs(100);
const POLICY: Policy = Policy {
    keep: Duration::from_hours(1),
    daily: 0,
    weekly: 0,
    needs_proof: true,
};

#[test]
fn every_listed_point_restores_exactly_despite_faults_damage_and_pruning() {
    for seed in seeds(2) {
        paused_runtime().block_on(Box::pin(async {
            let run = Run::new(seed);
            run.archive_under_faults().await;
            run.marks_times_and_revisions_restore_what_the_store_held()
                .await;
            run.a_restore_is_exact_or_leaves_nothing().await;
            run.pruning_can_stop_anywhere().await;
        }));
    }
}

#[test]
fn a_clock_that_steps_ahead_and_back_leaves_the_newest_write_restorable() {
    paused_runtime().block_on(Box::pin(async {
        let run = Run::new(1);
        let steps = async {
            for ahead_ms in [0, 86_400_000, 0] {
                run.world.clock.ahead_ms.set(ahead_ms);
                let _ = timeout(Duration::from_secs(10), run.world.write()).await;
                sleep(Duration::from_secs(10)).await;
            }
        };
        tokio::select! {
            () = steps => {}
            () = run.archiver() => unreachable!("nothing stops the archiver"),
        }
        let archive = run.copy();
        let timelines = load(&archive).await.timelines;
        let reasons: Vec<_> = timelines
            .iter()
            .map(|timeline| &timeline.about.reason)
            .collect();
        assert_eq!(reasons, ["the archive began", "the clock stepped back"]);
        let (_, restored) = run.rebuild(&archive, wish(Point::Latest, None)).await;
        assert_eq!(restored.revision, run.world.store.view().revision());
        assert!(restored.time <= run.world.now(), "{restored:?}");
    }));
}

/// At 512 kbit/s each chunk takes longer than the archiver first waits for one.
#[test]
fn a_revision_of_several_chunks_crosses_a_thin_link() {
    paused_runtime().block_on(Box::pin(async {
        let run = Run::new(1);
        let steps = async {
            let _ = timeout(Duration::from_secs(5), run.world.write()).await;
            sleep(Duration::from_secs(10)).await;
            run.world.time_per_byte.set(Duration::from_micros(16));
            run.world.write_large();
            sleep(Duration::from_secs(200)).await;
        };
        tokio::select! {
            () = steps => {}
            () = run.archiver() => unreachable!("nothing stops the archiver"),
        }
        let catalogue = load(&run.copy()).await;
        let segments = catalogue
            .timelines
            .iter()
            .flat_map(|timeline| &timeline.segments);
        let archived = segments.map(|segment| segment.to.revision).max();
        assert_eq!(archived, Some(run.world.store.view().revision()));
    }));
}

#[test]
fn a_standby_is_healthy_only_once_the_timeline_has_a_base() {
    paused_runtime().block_on(Box::pin(async {
        let run = Run::new(1);
        run.faulty.faults.lock().stalls_bases = true;
        let (elder, younger) = (run.new_status(), run.new_status());
        let archivers = async {
            let joins_later = async {
                sleep(Duration::from_secs(15)).await;
                run.archiver_with(&younger).await;
            };
            tokio::join!(biased; run.archiver_with(&elder), joins_later)
        };

        let steps = async {
            let _ = timeout(Duration::from_secs(50), run.world.write()).await;
            let state = younger.state(run.world.now());
            assert_eq!((state.role, state.healthy), (Role::Standby, false));

            run.faulty.faults.lock().stalls_bases = false;
            let _ = timeout(Duration::from_secs(30), run.world.write()).await;
            let state = younger.state(run.world.now());
            assert_eq!((state.role, state.healthy), (Role::Standby, true));
        };
        tokio::select! {
            biased;
            () = steps => {}
            _ = archivers => unreachable!("nothing stops the archivers"),
        }
    }));
}

fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let first = number("BALLAST_ARCHIVE_SEED").unwrap_or_else(ballast_testkit::seed::one);
    let count = number("BALLAST_ARCHIVE_SEEDS").unwrap_or(default_count);
    assert!(count > 0);
    first..first + count
}

fn paused_runtime() -> tokio::runtime::Runtime {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap()
}

struct Run {
    seed: u64,
    settings: Settings,
    /// The test has damaged the archive, so a proof may fail.
    is_damaged: Cell<bool>,
    world: Rc<World>,
    faulty: FaultyBucket,
    scratch: tempfile::TempDir,
}

fn archive_in(store: Arc<dyn object_store::ObjectStore>) -> Archive {
    Archive {
        bucket: Bucket::in_store(store).with_patience(Duration::ZERO),
        keys: Keys::default(),
    }
}

async fn load(archive: &Archive) -> Catalogue {
    Catalogue::load(&archive.bucket, Depth::Whole)
        .await
        .unwrap()
}

fn intervals(catalogue: &Catalogue) -> Vec<Interval> {
    let stretches = catalogue.timelines.iter().flat_map(Timeline::stretches);
    stretches.map(|stretch| stretch.interval()).collect()
}

fn wish(point: Point, timeline: Option<Name>) -> Wish {
    let writer = None;
    Wish {
        point,
        timeline,
        writer,
    }
}

impl Prover for Run {
    fn prove(&self, timeline: Name) -> LocalBoxFuture<'_, Proof> {
        Box::pin(async move {
            // A base has just been listed, so the log that leads to it must be there.
            let listed = load(&self.copy()).await;
            let own = listed.timeline(timeline).unwrap();
            let is_led_to =
                |base: Position| own.segments.iter().any(|segment| segment.to.reaches(base));
            assert!(
                own.bases.iter().all(|it| is_led_to(it.position)),
                "seed {}",
                self.seed
            );
            let (archive, now) = (archive_in(Arc::new(self.faulty.clone())), || {
                self.world.now()
            });
            let proved = proof::prove(&archive, Some(timeline), None, self.scratch.path(), now);
            let proof = proved
                .await
                .unwrap_or_else(|error| proof::could_not_run(&error, now()));
            assert!(
                proof.outcome != Outcome::Failed || self.is_damaged.get(),
                "seed {}: {proof:?}",
                self.seed
            );
            proof
        })
    }
}

impl Run {
    fn new(seed: u64) -> Self {
        Self {
            seed,
            settings: Settings {
                interval: Some(Duration::from_secs(1 + seed % 2 * 4)),
                base_every: Duration::from_secs(50),
                policy: POLICY.into(),
                name: "seeded".to_owned(),
                note: None,
                replaces: Vec::new(),
                doubts: Vec::new(),
            },
            is_damaged: Cell::new(false),
            world: World::new(seed),
            faulty: FaultyBucket::new(seed),
            scratch: tempfile::tempdir().unwrap(),
        }
    }

    /// A copy of the bucket as it is now, without faults.
    fn copy(&self) -> Archive {
        archive_in(Arc::new(self.faulty.inner.fork()))
    }

    fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        &items[self.world.below(items.len() as u64) as usize]
    }

    fn seconds(&self, limit: u64) -> Duration {
        Duration::from_millis(self.world.below(limit * 1000))
    }

    fn new_status(&self) -> Arc<Status> {
        Arc::new(Status::new(String::new(), &self.settings))
    }

    async fn archiver(&self) {
        self.archiver_with(&self.new_status()).await;
    }

    async fn archiver_with(&self, status: &Arc<Status>) {
        let archiver = Archiver {
            archive: archive_in(Arc::new(self.faulty.clone())),
            source: Rc::clone(&self.world),
            status: Arc::clone(status),
            settings: self.settings.clone(),
            prover: self,
            now: &|| self.world.now(),
        };
        Box::pin(archiver.run(&CancellationToken::new()))
            .await
            .unwrap();
    }

    async fn archive_under_faults(&self) {
        let (world, faults) = (&self.world, &self.faulty.faults);
        let killed_again_and_again = async || {
            loop {
                let _ = timeout(self.seconds(60), self.archiver()).await;
                sleep(self.seconds(15)).await;
            }
        };
        let weather = async {
            loop {
                faults.lock().chance = *self.pick(&[0.0, 0.02, 0.02, 0.1, 1.0]);
                world.break_chance.set(*self.pick(&[0.0, 0.05, 0.2]));
                world.is_reachable.set(world.below(8) > 0);
                sleep(self.seconds(12)).await;
            }
        };
        let (one, other) = (killed_again_and_again(), killed_again_and_again());
        let _ = timeout(TROUBLE, async {
            tokio::join!(biased; world.write(), weather, one, other)
        })
        .await;

        faults.lock().chance = 0.0;
        world.break_chance.set(0.0);
        world.is_reachable.set(true);
        let writes = timeout(CALM / 4, world.write());
        let _ = timeout(CALM, async {
            tokio::join!(biased; writes, self.archiver(), self.archiver())
        })
        .await;

        let catalogue = load(&self.copy()).await;
        let seed = self.seed;
        assert_eq!(catalogue.problems(), [""; 0], "seed {seed}");
        assert!(
            catalogue.last_proof(|it| it == Outcome::Passed).is_some(),
            "seed {seed}"
        );
        for timeline in &catalogue.timelines {
            assert!(
                timeline.stretches().len() <= 1,
                "seed {seed}: a hole in {timeline:#?}"
            );
            assert!(
                timeline.bases.is_empty() || timeline.is_whole_at_end(),
                "seed {seed}"
            );
        }
        let (copy, _) = self.rebuild(&self.copy(), wish(Point::Latest, None)).await;
        assert_eq!(
            copy.tables.index,
            world.store.applied().index,
            "seed {seed}"
        );
        // Of the two archivers, one has stepped back.
        let segments = catalogue
            .timelines
            .iter()
            .flat_map(|timeline| &timeline.segments);
        let late = segments.filter(|segment| clock::between(segment.time, world.now()) < CALM / 2);
        assert!(
            late.map(|it| it.writer).collect::<BTreeSet<_>>().len() <= 1,
            "seed {seed}"
        );
    }

    fn state(&self, is_meant: impl Fn(&State) -> bool) -> std::cell::Ref<'_, State> {
        let history = self.world.history.borrow();
        std::cell::Ref::map(history, |history| {
            history.iter().rfind(|state| is_meant(state)).unwrap()
        })
    }

    /// Rebuilds, and checks the keys at the revision and the tables at the index that come out.
    async fn rebuild(&self, archive: &Archive, wish: Wish) -> (StoreCopy, Restored) {
        let place = format!("seed {}, {wish:?}", self.seed);
        let rebuilt = rebuild(archive, &load(archive).await, wish, self.scratch.path()).await;
        let (copy, restored) = rebuilt.unwrap_or_else(|error| panic!("{place}: {error:#}"));
        let keys = keys_of(copy.store());
        assert_eq!(
            keys,
            self.state(|it| it.revision == restored.revision).keys,
            "{place}"
        );
        let marked = self.state(|state| state.index == copy.tables.index);
        assert!(marked.revision <= restored.revision, "{place}");
        let mut expected = marked.rows.clone();
        // A lease that is newer than the mark has its own TTL, unless a warning says otherwise.
        for kv in keys.iter().filter(|kv| kv.lease != 0) {
            let row = (
                Table::Lease.prefix(),
                kv.lease.to_be_bytes().to_vec().into(),
            );
            let is_unknown = restored
                .warnings
                .iter()
                .any(|warning| warning.contains("TTL"));
            let granted = self.state(|state| state.rows.contains_key(&row));
            let value = if is_unknown {
                &copy.tables.rows
            } else {
                &granted.rows
            }[&row]
                .clone();
            expected.insert(row, value);
        }
        assert_eq!(copy.tables.rows, expected, "{place}");
        (copy, restored)
    }

    async fn marks_times_and_revisions_restore_what_the_store_held(&self) {
        let (archive, seed) = (self.copy(), self.seed);
        let catalogue = load(&archive).await;
        let mut marks = Vec::new();
        for timeline in catalogue
            .timelines
            .iter()
            .filter(|timeline| !timeline.bases.is_empty())
        {
            for name in &timeline.segments {
                let segment = Segment::fetch(&archive.bucket, timeline.name(), *name)
                    .await
                    .unwrap();
                let mut reader = segment.open(&archive.keys).unwrap();
                while let Some(chunk) = reader.next(|_| ()).unwrap() {
                    let is_listed = reader.tip.time > timeline.bases[0].name.time;
                    let has_tables = chunk.mark.is_some_and(|mark| mark.tables.is_some());
                    marks.extend(
                        (is_listed && has_tables).then(|| (timeline.name(), reader.tip.clone())),
                    );
                }
            }
        }
        let intervals = intervals(&catalogue);
        for _ in 0..6 {
            let (timeline, mark) = self.pick(&marks);
            let (copy, restored) = self
                .rebuild(&archive, wish(Point::Time(mark.time), Some(*timeline)))
                .await;
            // Several states can share a millisecond.
            let last = self.state(|state| state.time <= mark.time).index;
            assert!(
                (mark.position.index..=last).contains(&copy.tables.index),
                "seed {seed}: {mark:?}"
            );
            assert!(
                restored.revision >= mark.position.revision,
                "seed {seed}: {mark:?}"
            );

            let Interval {
                from,
                to,
                from_revision,
                to_revision,
            } = *self.pick(&intervals);
            let time =
                clock::plus(from, self.seconds(clock::between(from, to).as_secs() + 1)).min(to);
            let (_, restored) = self.rebuild(&archive, wish(Point::Time(time), None)).await;
            let before = clock::minus(time, Duration::from_secs(3));
            let surely = self
                .state(|state| state.time <= before || state.index == 0)
                .revision;
            let allowed = surely..=self.state(|state| state.time <= time).revision;
            assert!(
                allowed.contains(&restored.revision),
                "seed {seed}: {time}: {restored:?}"
            );

            let revision =
                from_revision + self.world.below((to_revision - from_revision) as u64 + 1) as i64;
            let (_, restored) = self
                .rebuild(&archive, wish(Point::Revision(revision), None))
                .await;
            assert_eq!(restored.revision, revision, "seed {seed}");
        }
    }

    async fn a_restore_is_exact_or_leaves_nothing(&self) {
        let catalogue = load(&self.copy()).await;
        let timelines: Vec<_> = catalogue
            .timelines
            .iter()
            .filter(|timeline| !timeline.bases.is_empty())
            .collect();
        for round in 0..8 {
            let (archive, timeline) = (self.copy(), *self.pick(&timelines));
            let (name, base) = (timeline.name(), timeline.bases.last().unwrap());
            let mut keys = vec![base.data().key(name); 3];
            let revision = timeline
                .follow(base, |segment| keys.push(segment.key(name)))
                .end
                .position
                .revision;
            let (key, other) = (self.pick(&keys), self.pick(&keys));
            let get = async |key| {
                archive
                    .bucket
                    .get(key, u64::MAX)
                    .await
                    .unwrap()
                    .unwrap()
                    .to_vec()
            };
            let mut bytes = get(key).await;
            let at = self.world.below(bytes.len() as u64) as usize;
            match round % 4 {
                0 => bytes[at] ^= 1 << self.world.below(8),
                1 => bytes.truncate(at),
                2 => bytes = get(other).await,
                _ => bytes.clear(),
            }
            archive.bucket.put(key, bytes.into()).await.unwrap();
            if round % 4 == 3 {
                archive.bucket.delete(key).await.unwrap();
            }
            let data_dir = self.scratch.path().join(format!("member-{round}"));
            let place = format!("seed {}, round {round}, {key}", self.seed);
            match restore_member(
                &archive,
                wish(Point::Revision(revision), Some(name)),
                &data_dir,
                (Start::Kept, false),
            )
            .await
            {
                Ok(_) => {
                    let store = database::open(&data_dir.join("member/db")).unwrap();
                    assert_eq!(store.view().revision(), revision, "{place}");
                    assert_eq!(
                        keys_of(&store),
                        self.state(|it| it.revision == revision).keys,
                        "{place}"
                    );
                }
                Err(error) => {
                    assert!(
                        error.to_string().starts_with("cannot restore"),
                        "{place}: {error:#}"
                    );
                    assert!(!data_dir.exists(), "{place}");
                }
            }
        }
    }

    async fn pruning_can_stop_anywhere(&self) {
        let (archive, seed) = (self.copy(), self.seed);
        let before = load(&archive).await;
        let keep = Duration::from_secs(60) + self.seconds(60);
        let own = &before.latest().unwrap().about.lineage;
        let keys = retention::expired(&before, own, Policy { keep, ..POLICY })
            .unwrap()
            .concat();
        let end = intervals(&before)
            .iter()
            .map(|interval| interval.to)
            .max()
            .unwrap();
        let window = |catalogue: &Catalogue| {
            let (intervals, seconds) = (intervals(catalogue), 0..keep.as_secs());
            let times = seconds.map(|back| clock::minus(end, Duration::from_secs(back)));
            let listed = |time| {
                intervals
                    .iter()
                    .any(|interval| (interval.from..=interval.to).contains(&time))
            };
            times.map(listed).collect::<Vec<_>>()
        };
        let stop = self.world.below(keys.len() as u64 + 1) as usize;
        for (deleted, key) in (1..).zip(&keys) {
            archive.bucket.delete(key).await.unwrap();
            let after = load(&archive).await;
            assert_eq!(after.problems(), [""; 0], "seed {seed}: after {key}");
            assert_eq!(window(&after), window(&before), "seed {seed}: after {key}");
            if deleted == stop || deleted == keys.len() {
                for time in intervals(&after)
                    .iter()
                    .flat_map(|interval| [interval.from, interval.to])
                {
                    self.rebuild(&archive, wish(Point::Time(time), None)).await;
                }
            }
        }
    }
}

async fn restore_member(
    archive: &Archive,
    wish: Wish,
    data_dir: &Path,
    (start, takes_over): (Start, bool),
) -> anyhow::Result<Restored> {
    let member = Target {
        data_dir: data_dir.to_owned(),
        member_id: MemberId(1),
        members: Vec::new(),
    };
    let plan = Plan {
        member: &member,
        start,
        options: &RestoreOptions::default(),
        scratch: None,
        takes_over,
    };
    restore(archive, wish, plan).await
}
