//! Takes a base when one is due, and streams it into the bucket without a file.
//!
//! Promises: a base's document is written last, when its data and the log up to it are in the
//! bucket. So a listed base is complete, and belongs to its timeline's history.

use std::convert::Infallible;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use ballast_api::{ClusterId, MemberId};
use ballast_archive::clock;
use ballast_archive::documents::{self, BaseDocument, Witness};
use ballast_archive::layout::{Name, Object, Position};
use ballast_archive::pack::Packer;
use ballast_archive::segment::SharedBuffer;
use ballast_archive::timeline::Moment;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{self, Either};
use futures::stream::LocalBoxStream;
use sha2::{Digest as _, Sha256};

use super::status::Part;
use super::{Backoff, End, Tenure};
use crate::tools::archive::source::{Base, Source};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A log that is smaller than this is quickly replayed, however small its base.
const LOG_BYTES_MIN: u64 = 64 << 20;
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);
/// Shorter than the minute after which a member gives up a snapshot that is not read.
const PART_PATIENCE: Duration = Duration::from_secs(40);
/// How long a base that is uploaded waits for its witness.
const WITNESS_WAIT: Duration = Duration::from_mins(10);

/// Shorter periods are not spread.
const SPREAD_PERIOD_MIN: Duration = Duration::from_mins(10);

/// The time from a base to the next: from half of `every` to all of it. Bases thus settle on a
/// moment of the period that follows from the cluster ID, and stores that were created together do
/// not take theirs together.
fn pause_after(base_second: i64, every: Duration, cluster_id: &str) -> Duration {
    if every < SPREAD_PERIOD_MIN {
        return every;
    }
    let period = every.as_secs();
    let own = u64::from_str_radix(cluster_id, 16).unwrap_or(0) % period;
    let late = (base_second.unsigned_abs() % period + period - own) % period;
    Duration::from_secs((period - late).max(period / 2))
}

impl<S: Source> Tenure<'_, S> {
    pub(super) async fn take_bases(&self, mut newest: Option<BaseDocument>) -> Infallible {
        let (status, source) = (&self.archiver.status, &self.archiver.source);
        let mut backoff = Backoff::new(RETRY_PAUSE_MAX);
        loop {
            if let Some(base) = &newest {
                status.update(|it| it.state.last_base = Some(base.name.time));
            }
            while newest.as_ref().is_some_and(|base| !self.is_due_after(base)) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            match self.take_base().await {
                Ok(base) => {
                    let (revision, bytes) = (base.position.revision, base.object_bytes);
                    tracing::info!(base = %base.name, revision, bytes, "archived a base");
                    status.resolve(Part::Base);
                    status.uploaded(bytes);
                    status.reached(Moment::of(&base).join(*self.uploaded.borrow()));
                    if !self.has_base.replace(true) {
                        self.wants_survey.set(true);
                    }
                    self.is_unproved
                        .set(self.archiver.settings.policy.needs_proof);
                    self.wake_upkeep.notify_one();
                    (newest, backoff) = (Some(base), Backoff::new(RETRY_PAUSE_MAX));
                }
                Err(error) => {
                    status.report(Part::Base, &error);
                    source.move_on();
                    backoff.pause().await;
                }
            }
        }
    }

    fn is_due_after(&self, base: &BaseDocument) -> bool {
        let archiver = self.archiver;
        let (every, cluster_id) = (archiver.settings.base_every, &base.lineage.cluster_id);
        let pause = pause_after(base.name.time.as_second(), every, cluster_id);
        // A base has a member's time.
        let behind = archiver.status.update(|it| it.clock_behind);
        let is_old = clock::between(base.name.time, (archiver.now)()) >= pause + behind;
        let is_outgrown = self.bytes_since_base.get() > base.object_bytes.max(LOG_BYTES_MIN);
        let is_changed = base.keys != archiver.archive.keys.fingerprints()
            || base.note != archiver.settings.note;
        !self.has_base.get() || (!self.is_unproved.get() && (is_old || is_outgrown || is_changed))
    }

    async fn take_base(&self) -> Result<BaseDocument> {
        let archiver = self.archiver;
        let (log, bytes_before) = (*self.uploaded.borrow(), self.bytes_since_base.get());
        let Base {
            start,
            blobs,
            witness,
        } = archiver.source.base().await?;
        let (revision, index) = (start.revision, start.index);
        let position = Position { revision, index };
        let cluster_id = ClusterId(start.cluster_id).to_string();
        if cluster_id != self.about.lineage.cluster_id || !position.reaches(log.position) {
            self.finish(End::Broken);
            return future::pending().await;
        }
        let time = archiver.plausible(start.time_ms).max(log.time);
        let mut base = BaseDocument {
            timeline: self.name(),
            name: Name {
                // Each base of a writer needs a name of its own.
                time: clock::plus(time, Duration::from_millis((time == log.time).into())),
                writer: self.writer,
            },
            lineage: self.about.lineage.clone(),
            member_id: MemberId(start.member_id).to_string(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            position,
            term: start.term,
            compact_revision: start.compact_revision,
            snapshot_bytes: start.bytes,
            object_bytes: 0,
            object_sha256: String::new(),
            keys: archiver.archive.keys.fingerprints(),
            witness: None,
            note: archiver.settings.note.clone(),
        };
        // The witness is asked at once, before a compaction can pass the revision.
        let witness =
            match future::select(witness, Box::pin(self.upload_base(&mut base, blobs))).await {
                Either::Left((witness, upload)) => upload.await.map(|()| witness)?,
                Either::Right((uploaded, witness)) => {
                    uploaded?;
                    let waited = tokio::time::timeout(WITNESS_WAIT, witness).await;
                    waited.unwrap_or_else(|_| Err(anyhow!("no answer within {WITNESS_WAIT:?}")))
                }
            };
        match witness {
            Ok(witness) => {
                base.witness = Some(Witness {
                    member_id: MemberId(witness.member_id).to_string(),
                    hash: witness.hash,
                    compact_revision: witness.compact_revision,
                });
            }
            Err(error) => {
                tracing::warn!(%error, "no member gave a hash for the base; its proof can only compare it with the log");
            }
        }
        self.wait_for_log(Moment::of(&base)).await;
        let (key, document) = (
            Object::Base(base.name).key(self.name()),
            documents::encode(&base),
        );
        archiver
            .patiently(async || archiver.archive.bucket.put(&key, document.clone()).await)
            .await?;
        self.bytes_since_base
            .set(self.bytes_since_base.get() - bytes_before);
        Ok(base)
    }

    /// Fills in the object's length and hash.
    async fn upload_base(
        &self,
        base: &mut BaseDocument,
        mut blobs: LocalBoxStream<'static, Result<Bytes>>,
    ) -> Result<()> {
        let archive = &self.archiver.archive;
        let bucket = archive.bucket.with_patience(PART_PATIENCE);
        let mut upload = bucket.upload(&base.data().key(self.name()), base.snapshot_bytes);
        let (packed, mut hash, mut received) = (SharedBuffer::default(), Sha256::new(), 0);
        let mut packer = Some(Packer::new(packed.clone(), &archive.keys)?);
        while let Some(mut open) = packer.take() {
            if let Some(blob) = blobs.next().await.transpose()? {
                received += blob.len() as u64;
                open.write_all(&blob)?;
                packer = Some(open);
            } else {
                let announced = base.snapshot_bytes;
                ensure!(
                    received == announced,
                    "the member sent {received} of {announced} bytes"
                );
                open.finish()?;
            }
            let bytes = packed.take();
            hash.update(&bytes);
            base.object_bytes += bytes.len() as u64;
            upload.write(&bytes).await?;
            // The log has its turn between two blobs.
            tokio::task::yield_now().await;
        }
        base.object_sha256 = hex::encode(hash.finalize());
        Ok(upload.finish().await?)
    }

    /// Without a log, the base itself is how far the archive has come.
    async fn wait_for_log(&self, base: Moment) {
        if self.archiver.settings.interval.is_none() {
            self.uploaded.send_replace(base);
        }
        let mut uploaded = self.uploaded.subscribe();
        while !uploaded.borrow_and_update().reaches(base) {
            self.hurry.set(true);
            // This tenure holds the sender.
            let _ = uploaded.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bases_settle_on_the_moment_of_their_cluster_and_are_never_further_apart_than_the_period() {
        let every = Duration::from_hours(1);
        for (cluster_id, moment) in [("0", 0), ("64", 100), ("e0f", 3599), ("e11", 1)] {
            for mut second in (0..3600).step_by(97) {
                for _ in 0..2 {
                    let pause = pause_after(second, every, cluster_id);
                    assert!((every / 2..=every).contains(&pause));
                    second += pause.as_secs() as i64;
                }
                assert_eq!(second % 3600, moment);
                assert_eq!(pause_after(second, every, cluster_id), every);
            }
        }
    }
}
