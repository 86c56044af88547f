//! A machine with a store that clients write to, and an archiver that outlives the store's data.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use ballast_api::ballast::v1::FollowStart;
use ballast_archive::keys::Keys;
use ballast_archive::layout::Name;
use ballast_archive::report::{Proof, State};
use ballast_archive::retention::Policy;
use futures::future::LocalBoxFuture;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::tools::archive::run::status::Status;
use crate::tools::archive::run::{Archiver, Prover, Settings};
use crate::tools::archive::source::{Base, Chunks, Source};
use crate::tools::archive::tests::faulty_bucket::FaultyBucket;
use crate::tools::archive::tests::world::World;
use crate::tools::archive::tests::{POLICY, archive_in};
use crate::tools::archive::{Archive, proof};

/// Made for this test: the first, and one for each act.
const KEYS: [&str; super::ACTS + 1] = [
    "AGE-SECRET-KEY-1Z5X6GYEAL7RG9QKLC0NWESD3GDFDD49DU4GZTFS0W8QCFQRCA37QYQLR5P",
    "AGE-SECRET-KEY-15MSWX28YAT4DRSTZY3G6GZNW2766GF80CEWF5JKDD73M2D5CQ36Q5E0C58",
    "AGE-SECRET-KEY-17PSEM4Q3YA5EKQSEZ8A36EC2UPFP80MJCRET9YAPLN6ZTPVWSP9Q3WPKCT",
    "AGE-SECRET-KEY-1RG2H6SKJEZM0DZCQCELAHNE7SRS8YTC4LMC6GHZGNM3HGH8C9A6ST47N8P",
    "AGE-SECRET-KEY-10U62GG4ETZ5PT80WJVXLKWPVTS4T4ANHR0GUE33A0DPDD8CEDZJSPM7SUH",
    "AGE-SECRET-KEY-1ST5ZMH4JPHVK90D8K63K440LZMG6PK6D2RV43S3VA7LZDGAH46RSCZ9E63",
];
pub(super) const ALL_KEYS: [usize; KEYS.len()] = [0, 1, 2, 3, 4, 5];

pub(super) fn keys(numbers: &[usize]) -> Keys {
    let lines: Vec<_> = numbers.iter().map(|number| KEYS[*number]).collect();
    Keys::parse(lines.join("\n").as_bytes(), &[]).unwrap()
}

/// An archiver's settings.
#[derive(Clone, Debug)]
pub(super) struct Unit {
    pub(super) keys: Vec<usize>,
    pub(super) replaces: Vec<String>,
    pub(super) needs_proof: bool,
}

/// It is killed when it is dropped.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Whichever store the machine runs.
#[derive(Clone)]
struct Endpoint(Rc<RefCell<Rc<World>>>);

pub(super) struct Machine {
    pub(super) unit: Unit,
    endpoint: Endpoint,
    bucket: FaultyBucket,
    is_resting: Rc<Cell<bool>>,
    clients: Task,
    archiver: Option<(Arc<Status>, Task)>,
}

impl Machine {
    pub(super) fn start(world: Rc<World>, unit: Unit, bucket: FaultyBucket) -> Self {
        let is_resting = Rc::default();
        let mut machine = Self {
            unit,
            clients: start_clients(Rc::clone(&world), Rc::clone(&is_resting)),
            endpoint: Endpoint(Rc::new(RefCell::new(world))),
            bucket,
            is_resting,
            archiver: None,
        };
        machine.start_archiver();
        machine
    }

    pub(super) fn world(&self) -> Rc<World> {
        self.endpoint.world()
    }

    pub(super) fn replace_store(&mut self, world: Rc<World>) {
        self.clients = start_clients(Rc::clone(&world), Rc::clone(&self.is_resting));
        self.endpoint.0.replace(world).is_reachable.set(false);
    }

    /// No client writes for this long.
    pub(super) async fn rest(&self, time: Duration) {
        self.is_resting.set(true);
        sleep(time).await;
        self.is_resting.set(false);
    }

    pub(super) fn state(&self) -> State {
        let (status, task) = self.archiver.as_ref().unwrap();
        assert!(!task.0.is_finished(), "the archiver has stopped");
        status.state(self.world().now())
    }

    pub(super) fn stop_archiver(&mut self) {
        self.archiver = None;
    }

    /// Kills the one that runs.
    pub(super) fn start_archiver(&mut self) {
        let settings = Settings {
            interval: Some(Duration::from_secs(5)),
            base_every: Duration::from_secs(90),
            policy: Policy {
                keep: Duration::from_secs(100),
                needs_proof: self.unit.needs_proof,
                ..POLICY
            }
            .into(),
            name: "seeded".to_owned(),
            note: None,
            replaces: self.unit.replaces.clone(),
            doubts: Vec::new(),
        };
        let archive = Archive {
            keys: keys(&self.unit.keys),
            ..archive_in(Arc::new(self.bucket.clone()))
        };
        let status = Arc::new(Status::new(String::new(), &settings));
        let (shared, source, world) = (Arc::clone(&status), self.endpoint.clone(), self.world());
        let task = spawn_local(async move {
            let prover = InProcess(archive.clone(), Rc::clone(&world));
            let archiver = Archiver {
                archive,
                source,
                status: shared,
                settings,
                prover: &prover,
                now: &|| world.now(),
            };
            Box::pin(archiver.run(&CancellationToken::new()))
                .await
                .unwrap();
        });
        self.archiver = Some((status, Task(task)));
    }
}

/// Each store has its own pace, so that one can outrun another, and writes values of its own.
fn start_clients(world: Rc<World>, is_resting: Rc<Cell<bool>>) -> Task {
    Task(spawn_local(async move {
        let writes = async {
            let pause_ms_max = [3_000, 10_000, 40_000][world.below(3) as usize];
            loop {
                if !is_resting.get() {
                    let (key, value) = (world.below(4).to_string(), world.below(u64::MAX));
                    world.put(key.into(), value.to_string().into());
                }
                sleep(Duration::from_millis(1 + world.below(pause_ms_max))).await;
            }
        };
        tokio::join!(biased; writes, world.take_samples());
    }))
}

/// The store is there for its clock.
struct InProcess(Archive, Rc<World>);

impl Prover for InProcess {
    fn prove(&self, timeline: Name) -> LocalBoxFuture<'_, Proof> {
        Box::pin(async move {
            let (scratch, now) = (tempfile::tempdir().unwrap(), || self.1.now());
            let proved = proof::prove(&self.0, Some(timeline), None, scratch.path(), now).await;
            proved.unwrap_or_else(|error| proof::could_not_run(&error, now()))
        })
    }
}

impl Endpoint {
    fn world(&self) -> Rc<World> {
        Rc::clone(&self.0.borrow())
    }
}

impl Source for Endpoint {
    async fn follow(&self, revision: i64) -> Result<(FollowStart, Chunks)> {
        self.world().follow(revision).await
    }

    async fn base(&self) -> Result<Base> {
        self.world().base().await
    }

    async fn revision(&self) -> Result<i64> {
        self.world().revision().await
    }

    fn move_on(&self) {}
}
