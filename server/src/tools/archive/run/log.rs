//! Reads the store's revisions into segments, and uploads those in order.
//!
//! Promises: a segment is uploaded only after all before it, and under one name however often that
//! is tried. While the bucket is away, [`QUEUE_BYTES_MAX`] wait, and then reading stops. What was
//! read from a member that fails is uploaded at once.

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
use super::{Backoff, End, RETRY_PAUSE_MAX, Tenure};
use crate::tools::archive::source::{Chunks, Source};

const SEGMENT_BYTES: usize = 8 << 20;
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Almost six hours of small segments.
const QUEUE_SEGMENTS_MAX: usize = 4096;
/// Marks come a second apart, and not exactly so.
const MARK_JITTER: Duration = Duration::from_millis(500);
/// A member that sends nothing for this long is left. The time doubles while none sends anything,
/// and then follows the time that chunks take.
const SILENCE_MIN: Duration = Duration::from_secs(4);
const SILENCE_MAX: Duration = Duration::from_mins(1);

type Queued<'a> = (SegmentName, Bytes, SemaphorePermit<'a>);

/// The reading side.
struct Reader<'a, S> {
    tenure: &'a Tenure<'a, S>,
    interval: Duration,
    tip: Tip,
    /// The open segment, and the tip that it began at.
    open: Option<(SegmentWriter, Tip)>,
    closed_at: Instant,
    /// The segment after a change is closed as promptly as the one with it. Others can then tell a
    /// store at rest from an archiver that died.
    last_changed: bool,
    room: &'a Semaphore,
    queue: mpsc::Sender<Queued<'a>>,
}

impl<S: Source> Tenure<'_, S> {
    /// Returns when the tenure has ended and everything is uploaded.
    pub(super) async fn ship_log(
        &self,
        tip: Tip,
        chunks: Chunks,
        interval: Duration,
    ) -> Result<()> {
        let room = Semaphore::new(QUEUE_BYTES_MAX);
        let (queue, queued) = mpsc::channel(QUEUE_SEGMENTS_MAX);
        let reader = Reader {
            tenure: self,
            interval,
            tip,
            open: None,
            closed_at: clock::monotonic(),
            last_changed: true,
            room: &room,
            queue,
        };
        // A takeover shows at once.
        self.hurry.set(self.has_base.get());
        let read = async {
            let read = reader.run(chunks).await;
            self.finish(End::Broken);
            read
        };
        let (read, uploaded) = tokio::join!(biased; read, self.upload(queued));
        read.and(uploaded)
    }

    async fn upload(&self, mut queued: mpsc::Receiver<Queued<'_>>) -> Result<()> {
        let (archiver, mut last) = (self.archiver, None);
        while let Some((name, bytes, _room)) = queued.recv().await {
            let (key, size) = (name.key(self.name()), bytes.len() as u64);
            let put = async || archiver.archive.bucket.put(&key, bytes.clone()).await;
            // Neither the store nor its clock has moved, and a write-once bucket would refuse it.
            if last.replace(name) != Some(name) {
                archiver.patiently(put).await?;
            }
            self.bytes_since_base
                .set(self.bytes_since_base.get() + size);
            self.uploaded.send_replace(Moment::after(&name));
            archiver.status.update(|it| it.queued_bytes -= size);
            archiver.status.uploaded(size);
            if self.has_base.get() {
                archiver.status.reached(Moment::after(&name));
            }
        }
        Ok(())
    }
}

/// The limit falls slowly. On a thin link a quick chunk may be followed by one that takes long, and
/// giving that one up would start its whole revision over, for ever.
fn silence_after(silence: Duration, chunk_took: Duration) -> Duration {
    (silence * 7 / 8)
        .max(2 * chunk_took)
        .clamp(SILENCE_MIN, SILENCE_MAX)
}

impl<S: Source> Reader<'_, S> {
    async fn run(mut self, mut chunks: Chunks) -> Result<()> {
        let (archiver, ended) = (self.tenure.archiver, &self.tenure.ended);
        let (mut silence, mut backoff) = (SILENCE_MIN, Backoff::new(RETRY_PAUSE_MAX));
        let mut asked_at = clock::monotonic();
        while let Some(next) = ended
            .run_until_cancelled(tokio::time::timeout(silence, chunks.next()))
            .await
        {
            let failure = match next {
                Ok(Some(Ok(chunk))) => match self.add(chunk)? {
                    Ok(is_due) => {
                        silence = silence_after(silence, asked_at.elapsed());
                        backoff = Backoff::new(RETRY_PAUSE_MAX);
                        if is_due {
                            self.close().await?;
                        }
                        if archiver.is_in_future(self.tip.time) {
                            break;
                        }
                        // A long catch-up must leave the upload its turn.
                        tokio::task::yield_now().await;
                        asked_at = clock::monotonic();
                        continue;
                    }
                    Err(why) => anyhow!("the member's stream is inconsistent: {why}"),
                },
                Ok(Some(Err(error))) => error,
                Ok(None) => anyhow!("the member ended the stream"),
                Err(_) => {
                    let error = anyhow!("the member has sent no mark for {silence:?}");
                    silence = (2 * silence).min(SILENCE_MAX);
                    error
                }
            };
            archiver.status.report(Part::Store, &failure);
            archiver.source.move_on();
            self.close().await?;
            let follow = async {
                backoff.pause().await;
                archiver.follow(self.tip.position.revision).await
            };
            let Some((start, next)) = ended.run_until_cancelled(follow).await else {
                break;
            };
            let lineage = &self.tenure.about.lineage;
            if !start.continues || divergence(lineage, &self.tip, &start).is_some() {
                break;
            }
            (chunks, asked_at) = (next, clock::monotonic());
        }
        self.close().await
    }

    /// Adds a chunk, and returns whether the segment is due; or why the chunk does not fit.
    fn add(&mut self, mut chunk: Chunk) -> Result<Result<bool, String>> {
        let Tenure { archiver, .. } = self.tenure;
        if let Some(mark) = &mut chunk.mark {
            let time = archiver.plausible(mark.time_ms).max(self.tip.time);
            mark.time_ms = time.as_millisecond();
        }
        let mut tip = self.tip.clone();
        if let Err(why) = tip.advance(&chunk, |_| ()) {
            return Ok(Err(why));
        }
        let before = std::mem::replace(&mut self.tip, tip);
        let (segment, _) = match &mut self.open {
            Some(open) => open,
            closed => {
                let (name, writer) = (self.tenure.name(), self.tenure.writer);
                let segment = SegmentWriter::new(name, writer, &before, &archiver.archive.keys)?;
                closed.insert((segment, before))
            }
        };
        segment.add(&chunk)?;
        let is_prompt = self.last_changed || segment.from() != self.tip.position;
        let interval = if is_prompt {
            self.interval
        } else {
            IDLE_INTERVAL
        };
        let is_time = self.closed_at.elapsed() + MARK_JITTER >= interval;
        let has_tables = chunk.mark.is_some_and(|mark| mark.tables.is_some());
        let is_full = segment.bytes() >= SEGMENT_BYTES && self.tip.is_between_revisions();
        Ok(Ok(
            is_full || (has_tables && (is_time || self.tenure.hurry.get()))
        ))
    }

    /// Queues the open segment. One that ends inside a revision is dropped, to be read again.
    async fn close(&mut self) -> Result<()> {
        let Some((segment, began)) = self.open.take() else {
            return Ok(());
        };
        if !self.tip.is_between_revisions() {
            self.tip = began;
            return Ok(());
        }
        let (name, bytes) = segment.finish(&self.tip)?;
        (self.closed_at, self.last_changed) = (clock::monotonic(), name.from != name.to);
        self.tenure.hurry.set(false);
        let room = self
            .room
            .acquire_many(bytes.len().min(QUEUE_BYTES_MAX) as u32)
            .await?;
        let status = &self.tenure.archiver.status;
        status.update(|it| it.queued_bytes += bytes.len() as u64);
        let queued = self.queue.send((name, bytes, room)).await;
        queued.map_err(|_| anyhow!("the upload has stopped"))
    }
}
