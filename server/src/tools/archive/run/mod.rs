//! The archiver: keeps the archive of one store current, proved and within its retention.
//!
//!     attach --> continues or begins a timeline --> a tenure:   log      revisions to segments
//!      ^  |                                            |        bases    snapshots when due
//!      |  `--> another advances it: watch --.          |        upkeep   proofs and retention
//!      `------------------------------------+----------'        looks    what others have done
//!
//! Promises: all state is in the bucket, so every start, takeover and gap goes through `attach`.
//! Failures of the store and of the bucket are reported and outlasted. Only an archive of a newer
//! release, or an encrypted one without a key, ends the archiver.

mod attach;
mod bases;
mod compare;
mod http;
mod log;
mod looks;
mod standby;
pub(crate) mod status;
mod upkeep;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use ballast_archive::clock;
use ballast_archive::documents::{BaseDocument, TimelineDocument};
use ballast_archive::layout::{Name, Writer};
use ballast_archive::report::{Proof, Role};
use ballast_archive::retention::Policy;
use ballast_archive::segment::Tip;
use ballast_archive::timeline::Moment;
use futures::future::LocalBoxFuture;
use jiff::Timestamp;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::Archive;
use super::source::{Chunks, Source};
use status::{Part, Status};

/// A mark that is further ahead of the archiver's clock gets that clock's time.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(1);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The time after which a segment is closed. None takes bases only.
    pub(crate) interval: Option<Duration>,
    pub(crate) base_every: Duration,
    pub(crate) policy: Policy,
    pub(crate) name: String,
    pub(crate) note: Option<String>,
    /// Cluster IDs.
    pub(crate) replaces: Vec<String>,
    /// What was probably meant otherwise. It is reported, and does not stop the archiving.
    pub(crate) doubts: Vec<String>,
}

pub(crate) trait Prover {
    /// Proves the newest base of a timeline.
    fn prove(&self, timeline: Name) -> LocalBoxFuture<'_, Proof>;
}

pub(crate) struct Archiver<'a, S> {
    pub(crate) archive: Archive,
    pub(crate) source: S,
    pub(crate) settings: Settings,
    pub(crate) status: Arc<Status>,
    pub(crate) prover: &'a dyn Prover,
    pub(crate) now: &'a dyn Fn() -> Timestamp,
}

/// What a tenure starts from.
struct Attached {
    about: TimelineDocument,
    writer: Writer,
    tip: Tip,
    chunks: Chunks,
    /// The newest base, if the log leads on from it, and the bytes of that log.
    base: Option<BaseDocument>,
    bytes_since_base: u64,
}

/// Why a tenure ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The store does not continue the timeline, or the archiver is stopping.
    Broken,
    ProofFailed(Name),
    /// An older archiver writes to this timeline.
    SteppedBack(Name),
    /// A copy of the store writes to this timeline's history.
    Forked(Name),
}

/// The time in which one writer extends one timeline. Its loops run on one task.
struct Tenure<'a, S> {
    archiver: &'a Archiver<'a, S>,
    about: TimelineDocument,
    writer: Writer,
    /// How far the log is in the bucket.
    uploaded: watch::Sender<Moment>,
    bytes_since_base: Cell<u64>,
    /// A base is in the bucket, and the log leads on from it.
    has_base: Cell<bool>,
    /// The log closes its segment at the next mark, because a base waits for it.
    hurry: Cell<bool>,
    /// The newest base waits for its proof.
    is_unproved: Cell<bool>,
    wants_survey: Cell<bool>,
    wake_upkeep: Notify,
    end: Cell<End>,
    ended: CancellationToken,
}

impl<S> Tenure<'_, S> {
    fn name(&self) -> Name {
        self.about.name
    }

    fn finish(&self, end: End) {
        if !self.ended.is_cancelled() {
            self.end.set(end);
            self.ended.cancel();
        }
    }
}

impl<S: Source> Archiver<'_, S> {
    /// Returns after `stop`, when all that was read from the store is in the bucket.
    pub(crate) async fn run(&self, stop: &CancellationToken) -> Result<()> {
        let mut end = End::Broken;
        while let Some(attached) = stop.run_until_cancelled(Box::pin(self.attach(end))).await {
            end = Box::pin(self.serve(attached?, stop)).await?;
        }
        Ok(())
    }

    async fn serve(&self, attached: Attached, stop: &CancellationToken) -> Result<End> {
        let (position, time) = (attached.tip.position, attached.tip.time);
        let has_base = attached.base.is_some();
        let tenure = Tenure {
            archiver: self,
            about: attached.about,
            writer: attached.writer,
            uploaded: watch::Sender::new(Moment { position, time }),
            bytes_since_base: Cell::new(attached.bytes_since_base),
            has_base: Cell::new(has_base),
            hurry: Cell::new(false),
            is_unproved: Cell::new(false),
            wants_survey: Cell::new(has_base),
            wake_upkeep: Notify::new(),
            end: Cell::new(End::Broken),
            ended: stop.child_token(),
        };
        self.status.resolve(Part::Folder);
        self.status.begin(Role::Active, &tenure.about);
        self.status
            .update(|it| it.last_writer = Some(tenure.writer));
        let log = async {
            let Some(interval) = self.settings.interval else {
                drop(attached.chunks);
                tenure.ended.cancelled().await;
                return Ok(());
            };
            Box::pin(tenure.ship_log(attached.tip, attached.chunks, interval)).await
        };
        let others = tenure.ended.run_until_cancelled(async {
            tokio::select! {
                biased;
                never = Box::pin(tenure.take_bases(attached.base)) => match never {},
                never = Box::pin(tenure.keep_looking()) => match never {},
                result = Box::pin(tenure.keep_up()) => result,
            }
        });
        let others = async {
            let result = others.await;
            tenure.finish(End::Broken);
            result.unwrap_or(Ok(()))
        };
        let (log, others) = tokio::join!(biased; log, others);
        self.status.resolve(Part::Base);
        log.and(others).map(|()| tenure.end.get())
    }

    /// A member's time, unless it is far ahead: no later mark could then have an earlier one.
    fn plausible(&self, time_ms: i64) -> Timestamp {
        let (time, now) = (clock::at(time_ms), (self.now)());
        let is_ahead = clock::between(now, time) > CLOCK_SKEW_MAX;
        self.status.note_clock_ahead(is_ahead);
        if is_ahead { now } else { time }
    }

    /// Whether the clock has stepped back since a mark got this time.
    fn is_in_future(&self, time: Timestamp) -> bool {
        clock::between((self.now)(), time) > 2 * CLOCK_SKEW_MAX
    }

    /// Repeats a request to the bucket until it succeeds, or finds the work of a newer release.
    async fn patiently<T, E: Into<ballast_archive::Error>>(
        &self,
        request: impl AsyncFn() -> Result<T, E>,
    ) -> Result<T, ballast_archive::Error> {
        let mut backoff = Backoff::new(RETRY_PAUSE_MAX);
        loop {
            match request().await.map_err(Into::into) {
                Err(ballast_archive::Error::Bucket(error)) => {
                    self.status.report(Part::Bucket, &error.into());
                    backoff.pause().await;
                }
                result => {
                    self.status.resolve(Part::Bucket);
                    return result;
                }
            }
        }
    }
}

/// Pauses that double.
struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    fn new(max: Duration) -> Self {
        let next = RETRY_PAUSE_MIN;
        Self { next, max }
    }

    async fn pause(&mut self) {
        tokio::time::sleep(self.next).await;
        self.next = (2 * self.next).min(self.max);
    }
}
