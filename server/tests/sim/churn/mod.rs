//! The load on watches, compaction, defragmentation and leases, beside that of `clients.rs`.
//!
//! | keys | written by |
//! |---|---|
//! | `k0` to `k2` | `clients.rs` |
//! | `q/` | `writer.rs`, rarely |
//! | `ttl/` | `leases.rs`, one for each lease |
//! | `w/` | `writer.rs`, all the time |
//! | `z/` | the flood in `writer.rs`; the values are large, and nobody reads them |
//!
//! The clients look at the model to aim their requests, for example at the compacted revision. A
//! request that fails is not repeated: the log tells the model whether it took effect.

mod leases;
mod upkeep;
mod watchers;
mod writer;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::clients::{Shared, connect};
use crate::findings::Findings;

/// The name of the host on which all these clients run.
pub(crate) const HOST: &str = "churn";

/// Flags with which a compaction takes many steps, and an idle watcher gets progress.
pub(crate) const FLAGS: [&str; 2] = [
    "--compaction-batch-limit=16",
    "--watch-progress-notify-interval=500ms",
];

/// All keys except the large ones.
const SMALL_KEYS: (&str, &str) = ("a", "z");

/// What the clients have checked or done.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Tally {
    pub(crate) events: usize,
    /// Watchers that a compaction has cancelled.
    pub(crate) overtaken: usize,
    pub(crate) compactions: usize,
    pub(crate) defragmentations: usize,
    pub(crate) ended_leases: usize,
}

/// Runs all clients until the load stops, and they have made their last checks.
pub(crate) async fn run(
    seed: u64,
    shared: Arc<Shared>,
    findings: Arc<Findings>,
) -> turmoil::Result {
    let mut seeds = StdRng::seed_from_u64(!seed);
    let mut client = || Client {
        rng: StdRng::seed_from_u64(seeds.random()),
        shared: Arc::clone(&shared),
        findings: Arc::clone(&findings),
        channels: BTreeMap::new(),
    };
    let floods_at = Duration::from_millis(client().rng.random_range(2_000..20_000));

    shared.rests.store(true, Ordering::Relaxed);
    upkeep::compact_everything_away(client()).await;
    shared.rests.store(false, Ordering::Relaxed);

    tokio::join!(
        writer::write(client()),
        upkeep::compact_and_defragment(client()),
        upkeep::read_history(client()),
        leases::hold(client(), 1),
        leases::hold(client(), 2),
        watchers::watch(client(), None),
        watchers::watch(client(), Some(floods_at)),
    );
    Ok(())
}

/// What each client has of its own, and what it shares.
struct Client {
    rng: StdRng,
    shared: Arc<Shared>,
    findings: Arc<Findings>,
    channels: BTreeMap<String, Channel>,
}

impl Client {
    fn is_stopped(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    fn millis(&mut self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    /// Returns false if the load has stopped meanwhile.
    async fn pause(&mut self, millis: RangeInclusive<u64>) -> bool {
        tokio::time::sleep(self.millis(millis)).await;
        !self.is_stopped()
    }

    fn any_member(&mut self) -> String {
        let members = self.shared.members.lock();
        members.choose(&mut self.rng).unwrap().clone()
    }

    /// The connection to a random member.
    fn channel(&mut self) -> Channel {
        let member = self.any_member();
        let channel = self.channels.entry(member);
        channel.or_insert_with_key(|member| connect(member)).clone()
    }

    /// Waits for a response, and notes the outcome in the trace.
    async fn call<T>(
        &self,
        what: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let answer = tokio::time::timeout(self.shared.patience(), call).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
        let outcome = answer.as_ref().map(|_| ()).map_err(Status::code);
        self.findings.note(format!("{what}: {outcome:?}"));
        answer.map(Response::into_inner)
    }

    /// The compacted revision, or else the first one, up to the newest.
    fn history(&self) -> RangeInclusive<i64> {
        let model = &self.findings.expected().model;
        model.compacted().max(1)..=model.head()
    }

    /// A revision of the history. Often it is the oldest one, or one that is just gone.
    fn past_revision(&mut self) -> i64 {
        let history = self.history();
        match self.rng.random_range(0..10) {
            0..3 => *history.start(),
            3 => (history.start() - self.rng.random_range(1..=2)).max(1),
            _ => self.rng.random_range(history),
        }
    }

    fn count(&self, change: impl FnOnce(&mut Tally)) {
        change(&mut self.shared.churn.lock());
    }
}
