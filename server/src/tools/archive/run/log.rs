//! Reads the store's revisions into segments, and uploads those in order.
//!
//! Promises: a segment is uploaded only after all before it, and under one name however often that
//! is tried. While the bucket is away, up to [`QUEUE_BYTES_MAX`] of segments wait, and then reading
//! stops. What was read from a member that fails is uploaded at once.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, anyhow};
use ballast_api::ballast::v1::Chunk;
use ballast_archive::clock;
use ballast_archive::layout::SegmentName;
use ballast_archive::segment::{SegmentWriter, Tip};
use ballast_archive::timeline::{IDLE_INTERVAL, Moment};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::Instant;

use super::compare::divergence;
use super::status::Part;
use super::{Backoff, Ending, RETRY_PAUSE_MAX, Tenure};
use crate::config::memory;
use crate::tools::archive::source::{Chunks, Source};

/// A segment of this size is closed after its current revision, without waiting for the interval.
const SEGMENT_BYTES: usize = 8 << 20;
static QUEUE_BYTES_MAX: LazyLock<usize> =
    LazyLock::new(|| (memory::limit() / 4).min(64 << 20) as usize);
/// This many small segments cover almost six hours, at the default interval.
const QUEUE_SEGMENTS_MAX: usize = 4096;
/// Marks come about a second apart. One that is this much early still closes its segment.
const MARK_JITTER: Duration = Duration::from_millis(500);
/// The bounds on how long the reader waits for a chunk before it tries another member.
const CHUNK_TIMEOUT_MIN: Duration = Duration::from_secs(4);
const CHUNK_TIMEOUT_MAX: Duration = Duration::from_mins(1);

/// A closed segment that waits for its upload.
struct Queued<'a> {
    name: SegmentName,
    bytes: Bytes,
    /// The segment's share of [`QUEUE_BYTES_MAX`], which it holds until it is uploaded.
    _room: SemaphorePermit<'a>,
}

/// The segment that chunks are being added to.
struct OpenSegment {
    writer: SegmentWriter,
    began_at: Tip,
}

/// Turns the chunks of a member's stream into segments, and queues them.
struct Reader<'a, S> {
    tenure: &'a Tenure<'a, S>,
    interval: Duration,
    /// How far the store has been read, including the open segment.
    tip: Tip,
    open: Option<OpenSegment>,
    /// When the last segment was closed.
    closed_at: Instant,
    /// Whether the store changed during the last closed segment.
    last_had_changes: bool,
    chunk_timeout: Duration,
    /// The pauses before reconnecting, which start over with each good chunk.
    backoff: Backoff,
    room: &'a Semaphore,
    queue: mpsc::Sender<Queued<'a>>,
}

/// Why the reader stopped reading one member's stream.
enum Stopped {
    /// The member or its stream failed, and another member may do better.
    MemberFailed(anyhow::Error),
    /// The tenure has ended, or the timeline cannot go on.
    Finished,
}

/// What became of a chunk.
enum Added {
    SegmentStaysOpen,
    SegmentIsDue,
    /// The chunk does not continue the tip, for this reason, and was left out.
    Inconsistent(String),
}

impl<S: Source> Tenure<'_, S> {
    /// Extends the log from `tip`. Returns when the tenure has ended and everything is uploaded.
    pub(super) async fn ship_log(
        &self,
        tip: Tip,
        chunks: Chunks,
        interval: Duration,
    ) -> Result<()> {
        let room = Semaphore::new(*QUEUE_BYTES_MAX);
        let (sender, receiver) = mpsc::channel(QUEUE_SEGMENTS_MAX);
        let reader = Reader {
            tenure: self,
            interval,
            tip,
            open: None,
            closed_at: clock::monotonic(),
            last_had_changes: true,
            chunk_timeout: CHUNK_TIMEOUT_MIN,
            backoff: Backoff::new(RETRY_PAUSE_MAX),
            room: &room,
            queue: sender,
        };

        // In a resumed timeline the first segment can be restored at once. It is closed early, so
        // that a restart or a takeover shows in the bucket without delay.
        self.wants_segment.set(self.has_base.get());

        // The reader drops the sender when it stops, and the upload then empties the queue.
        let reading = async {
            let result = reader.run(chunks).await;
            self.finish(Ending::Ordinary);
            result
        };
        let (read, uploaded) = tokio::join!(biased; reading, self.upload_segments(receiver));
        read.and(uploaded)
    }

    /// Uploads one segment at a time, so that a crash leaves no hole in the log.
    async fn upload_segments(&self, mut queue: mpsc::Receiver<Queued<'_>>) -> Result<()> {
        let archiver = self.archiver;
        // The archiver repeats an upload itself, so that an outage is reported at once.
        let bucket = archiver.archive.bucket.with_patience(Duration::ZERO);
        let mut previous_name = None;
        while let Some(Queued { name, bytes, _room }) = queue.recv().await {
            // A segment repeats the name of the one before it if neither the store nor the time of
            // its marks has moved. It adds nothing then, and a write-once bucket would refuse it.
            if previous_name != Some(name) {
                let key = name.key(self.name());
                let put = async || bucket.put(&key, bytes.clone()).await;
                archiver.patiently(put).await?;
            }
            previous_name = Some(name);

            let size = bytes.len() as u64;
            self.bytes_since_base
                .set(self.bytes_since_base.get() + size);
            self.uploaded.send_replace(Moment::after(&name));
            archiver.status.update(|facts| facts.queued_bytes -= size);
            archiver.status.uploaded(size);
            // Health means that the newest point can be restored, which needs a base.
            if self.has_base.get() {
                archiver.status.reached(Moment::after(&name));
            }
        }
        Ok(())
    }
}

/// The timeout for the next chunk, after one that has arrived.
///
/// The timeout falls slowly. On a thin link a quick chunk may be followed by one that takes long,
/// and giving that one up would start its whole revision over, for ever.
fn next_chunk_timeout(timeout: Duration, chunk_took: Duration) -> Duration {
    (timeout * 7 / 8)
        .max(2 * chunk_took)
        .clamp(CHUNK_TIMEOUT_MIN, CHUNK_TIMEOUT_MAX)
}

impl<S: Source> Reader<'_, S> {
    /// Reads from one member after another, for as long as the store continues the timeline.
    async fn run(mut self, mut chunks: Chunks) -> Result<()> {
        let archiver = self.tenure.archiver;
        while let Stopped::MemberFailed(failure) = self.read_stream(&mut chunks).await? {
            archiver.status.report(Part::Store, &failure);
            archiver.source.move_on();

            // The whole store may be lost, so what has been read must not wait for another member.
            self.close_segment().await?;

            match self.reconnect().await {
                Some(next) => chunks = next,
                None => break,
            }
        }
        self.close_segment().await
    }

    /// Adds the chunks of one stream, and closes each segment when it is due.
    async fn read_stream(&mut self, chunks: &mut Chunks) -> Result<Stopped> {
        let tenure = self.tenure;
        let failure = loop {
            // A member sends a mark each second even if nothing is written, unless it is cut off
            // from its quorum.
            let asked_at = clock::monotonic();
            let timeout = self.chunk_timeout;
            let next = tokio::time::timeout(timeout, chunks.next());
            let Some(answer) = tenure.ended.run_until_cancelled(next).await else {
                return Ok(Stopped::Finished);
            };
            let chunk = match answer {
                Ok(Some(Ok(chunk))) => chunk,
                Ok(Some(Err(error))) => break error,
                Ok(None) => break anyhow!("the member ended the stream"),
                Err(_) => {
                    // The link may only be slow, so the next member gets more time.
                    self.chunk_timeout = (2 * timeout).min(CHUNK_TIMEOUT_MAX);
                    break anyhow!("the member has sent no mark for {timeout:?}");
                }
            };

            let is_due = match self.add(chunk)? {
                Added::SegmentStaysOpen => false,
                Added::SegmentIsDue => true,
                Added::Inconsistent(why) => {
                    break anyhow!("the member's stream is inconsistent: {why}");
                }
            };
            self.chunk_timeout = next_chunk_timeout(timeout, asked_at.elapsed());
            self.backoff = Backoff::new(RETRY_PAUSE_MAX);
            if is_due {
                self.close_segment().await?;
            }

            // After the clock has stepped back, only a new timeline can have the right times.
            if tenure.archiver.is_in_future(self.tip.time) {
                return Ok(Stopped::Finished);
            }

            // During a long catch-up chunks are always ready, and the upload shares this task.
            tokio::task::yield_now().await;
        };
        Ok(Stopped::MemberFailed(failure))
    }

    /// Follows another member from the tip. Returns None if the tenure has ended, or if the store
    /// no longer continues the timeline: the next attach then decides what the store needs.
    async fn reconnect(&mut self) -> Option<Chunks> {
        let tenure = self.tenure;
        let follow = async {
            self.backoff.pause().await;
            tenure.archiver.follow(self.tip.position.revision).await
        };
        let (start, chunks) = tenure.ended.run_until_cancelled(follow).await?;

        let is_same_store = divergence(&tenure.about.lineage, &self.tip, &start).is_none();
        (start.continues && is_same_store).then_some(chunks)
    }

    /// Adds a chunk to the open segment, or to a new one.
    fn add(&mut self, mut chunk: Chunk) -> Result<Added> {
        let tenure = self.tenure;
        let archiver = tenure.archiver;

        // Members' clocks differ, but times must never decrease along a timeline.
        if let Some(mark) = &mut chunk.mark {
            let time = archiver.plausible_time(mark.time_ms).max(self.tip.time);
            mark.time_ms = time.as_millisecond();
        }

        // A copy of the tip advances first, so that a chunk that does not fit changes nothing.
        let mut advanced = self.tip.clone();
        if let Err(why) = advanced.advance(&chunk, |_| ()) {
            return Ok(Added::Inconsistent(why));
        }
        let before = std::mem::replace(&mut self.tip, advanced);

        let segment = match &mut self.open {
            Some(open) => open,
            none => {
                let keys = &archiver.archive.keys;
                none.insert(OpenSegment {
                    writer: SegmentWriter::new(tenure.name(), tenure.writer, &before, keys)?,
                    began_at: before,
                })
            }
        };
        segment.writer.add(&chunk)?;

        Ok(if self.is_segment_due(&chunk) {
            Added::SegmentIsDue
        } else {
            Added::SegmentStaysOpen
        })
    }

    /// Whether the open segment should end with `chunk`, which has just been added.
    fn is_segment_due(&self, chunk: &Chunk) -> bool {
        let Some(OpenSegment { writer, .. }) = &self.open else {
            return false;
        };
        let is_full = writer.bytes() >= SEGMENT_BYTES && self.tip.is_between_revisions();

        // A store at rest gets few segments. But the first one without changes is as prompt as the
        // one before it, so that others can tell a store at rest from an archiver that has died.
        let has_changes = writer.from() != self.tip.position;
        let interval = if has_changes || self.last_had_changes {
            self.interval
        } else {
            IDLE_INTERVAL
        };
        let is_time = self.closed_at.elapsed() + MARK_JITTER >= interval;

        // Only at a mark with tables are the leases and users as new as the keys.
        let has_tables = chunk
            .mark
            .as_ref()
            .is_some_and(|mark| mark.tables.is_some());
        is_full || (has_tables && (is_time || self.tenure.wants_segment.get()))
    }

    /// Queues the open segment, if there is one. Waits while the queue is full.
    async fn close_segment(&mut self) -> Result<()> {
        let Some(segment) = self.open.take() else {
            return Ok(());
        };

        // A segment cannot end inside a revision, and packed chunks cannot be taken back. So the
        // whole segment is dropped, to be read again.
        if !self.tip.is_between_revisions() {
            self.tip = segment.began_at;
            return Ok(());
        }

        let (name, bytes) = segment.writer.finish(&self.tip)?;
        self.closed_at = clock::monotonic();
        self.last_had_changes = name.from != name.to;
        self.tenure.wants_segment.set(false);

        // A segment that is larger than the queue waits until it has all of it.
        let permits = bytes.len().min(*QUEUE_BYTES_MAX) as u32;
        let room = self.room.acquire_many(permits).await?;
        let status = &self.tenure.archiver.status;
        status.update(|facts| facts.queued_bytes += bytes.len() as u64);
        let queued = Queued {
            name,
            bytes,
            _room: room,
        };
        let sent = self.queue.send(queued).await;
        sent.map_err(|_| anyhow!("the upload has stopped"))
    }
}
