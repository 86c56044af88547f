//! The archiver: keeps the archive of one store current, proved and within its retention.
//!
//! The archiver alternates between attaching and a *tenure*. `attach` compares the store with the
//! archive, waits in `standby` while another archiver has to go first, and chooses a timeline. In
//! the tenure, five loops extend that timeline until one of them finds a reason to attach again:
//!
//!     log      reads the store's revisions into segments, which are the timeline's *log*
//!     bases    takes a snapshot when one is due
//!     upkeep   has the bases proved, and prunes the archive
//!     looks    notices what others have done to the bucket
//!     loss     waits for a person to accept writes that the store has lost
//!
//! Promises: all state is in the bucket, so every start, takeover and gap goes through `attach`.
//! The archiver reports failures of the store and of the bucket, and retries. It gives up only on
//! an archive of a newer release, or on an encrypted one if it has no key.
//!
//! The design is in docs/internals/archiver.md.

mod attach;
mod bases;
mod compare;
mod http;
mod log;
mod looks;
mod loss;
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
use ballast_archive::policy::GivenPolicy;
use ballast_archive::report::{Proof, Role};
use ballast_archive::segment::Tip;
use ballast_archive::timeline::Moment;
use futures::future::LocalBoxFuture;
use jiff::Timestamp;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::Archive;
use super::source::{Chunks, Source};
use status::{Part, Status};

/// How far a member's clock may differ from the archiver's before it counts as wrong.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(1);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The time after which a segment is closed. Without one, the archiver takes bases only.
    pub(crate) interval: Option<Duration>,
    pub(crate) base_every: Duration,
    pub(crate) policy: GivenPolicy,
    pub(crate) name: String,
    pub(crate) note: Option<String>,
    /// The cluster IDs of the stores that this one replaces, as a person has confirmed.
    pub(crate) replaces: Vec<String>,
    /// One sentence for each setting that looks mistyped. The archiver reports them and goes on.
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
    /// Where the timeline ends.
    tip: Tip,
    /// The store's revisions after `tip`.
    chunks: Chunks,
    /// The newest base, if the log leads from it to `tip` without a hole.
    base: Option<BaseDocument>,
    /// The size of the segments after the newest base.
    bytes_since_base: u64,
}

/// Why a tenure ended, as far as the next attach cannot see that in the store and the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// The next attach needs no hint: the archiver is starting or stopping, the store no longer
    /// fits the timeline, or objects are missing.
    Ordinary,
    /// This timeline failed a proof, and must not be resumed.
    ProofFailed(Name),
    /// An older archiver of the same store writes to this timeline, and goes first.
    SteppedBack(Name),
    /// A copy of the store writes to the lineage of this timeline, so the store must leave it.
    Forked(Name),
}

/// The time in which one writer extends one timeline, and the state that its loops share.
///
/// The loops run on one task, so they need no locks.
struct Tenure<'a, S> {
    archiver: &'a Archiver<'a, S>,
    about: TimelineDocument,
    writer: Writer,
    /// How far the log is in the bucket.
    uploaded: watch::Sender<Moment>,
    /// The size of the segments after the newest base.
    bytes_since_base: Cell<u64>,
    /// A base is in the bucket, and the log leads on from it. Until then, what the log uploads
    /// cannot be restored.
    has_base: Cell<bool>,
    /// The newest base waits for its first attempt at a proof.
    is_unproved: Cell<bool>,
    /// Asks the log to close its segment at the next mark, without waiting for the interval.
    wants_segment: Cell<bool>,
    /// Asks the upkeep to survey the archive when it next wakes.
    wants_survey: Cell<bool>,
    wake_upkeep: Notify,
    ending: Cell<Ending>,
    ended: CancellationToken,
}

impl<S> Tenure<'_, S> {
    /// The timeline's name.
    fn name(&self) -> Name {
        self.about.name
    }

    /// Ends the tenure. Only the first reason counts, because every loop ends it again as it stops.
    fn finish(&self, ending: Ending) {
        if !self.ended.is_cancelled() {
            self.ending.set(ending);
            self.ended.cancel();
        }
    }
}

impl<S: Source> Archiver<'_, S> {
    /// Archives until `stop`, and returns when all that was read from the store is in the bucket.
    pub(crate) async fn run(&self, stop: &CancellationToken) -> Result<()> {
        let mut ending = Ending::Ordinary;
        while let Some(attached) = stop
            .run_until_cancelled(Box::pin(self.attach(ending)))
            .await
        {
            ending = Box::pin(self.serve(attached?, stop)).await?;
        }
        Ok(())
    }

    /// Runs one tenure to its end.
    async fn serve(&self, attached: Attached, stop: &CancellationToken) -> Result<Ending> {
        let has_base = attached.base.is_some();
        let tenure = Tenure {
            archiver: self,
            about: attached.about,
            writer: attached.writer,
            uploaded: watch::Sender::new(Moment {
                position: attached.tip.position,
                time: attached.tip.time,
            }),
            bytes_since_base: Cell::new(attached.bytes_since_base),
            has_base: Cell::new(has_base),
            is_unproved: Cell::new(false),
            wants_segment: Cell::new(false),
            // A timeline without a base gets its first survey after that base.
            wants_survey: Cell::new(has_base),
            wake_upkeep: Notify::new(),
            ending: Cell::new(Ending::Ordinary),
            ended: stop.child_token(),
        };

        self.status.resolve(Part::Folder);
        self.status.begin(Role::Active, &tenure.about);
        self.status
            .update(|facts| facts.last_writer = Some(tenure.writer));

        // The log is not cancelled when the tenure ends: it first uploads what it has read.
        let log = async {
            let Some(interval) = self.settings.interval else {
                // Nobody will read the stream, and an unread one delays the store's compactions.
                drop(attached.chunks);
                tenure.ended.cancelled().await;
                return Ok(());
            };
            Box::pin(tenure.ship_log(attached.tip, attached.chunks, interval)).await
        };

        // The other loops can stop anywhere. A base counts only once its document is written, and
        // retention deletes in an order that is safe to interrupt.
        let loops = tenure.ended.run_until_cancelled(async {
            tokio::select! {
                biased;
                never = Box::pin(tenure.follow_losses()) => match never {},
                never = Box::pin(tenure.take_bases(attached.base)) => match never {},
                never = Box::pin(tenure.keep_looking()) => match never {},
                result = Box::pin(tenure.keep_up()) => result,
            }
        });
        let others = async {
            let result = loops.await;
            // If the upkeep has failed, the log must stop too.
            tenure.finish(Ending::Ordinary);
            result.unwrap_or(Ok(()))
        };

        let (log_result, others_result) = tokio::join!(biased; log, others);
        self.status.resolve(Part::Base);
        log_result.and(others_result).map(|()| tenure.ending.get())
    }

    /// The time to record for a member's `time_ms`: the archiver's own if the member is far ahead.
    ///
    /// Times never decrease along a timeline, so one time from the future would be given to every
    /// later mark as well.
    fn plausible_time(&self, time_ms: i64) -> Timestamp {
        let time = clock::at(time_ms);
        let now = (self.now)();
        let is_ahead = clock::between(now, time) > CLOCK_SKEW_MAX;
        self.status.note_clock_ahead(is_ahead);
        if is_ahead { now } else { time }
    }

    /// Whether the clock has stepped back since a mark got this time. No mark is further ahead than
    /// [`CLOCK_SKEW_MAX`] when it is recorded.
    fn is_in_future(&self, time: Timestamp) -> bool {
        clock::between((self.now)(), time) > 2 * CLOCK_SKEW_MAX
    }

    /// Repeats work for as long as the bucket fails, and reports each failure that has outlasted
    /// the client's patience. Any other error, such as an object of a newer release, is returned.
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

/// The pauses between attempts, which double up to a limit.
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
