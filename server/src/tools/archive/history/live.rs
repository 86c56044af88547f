//! Reads the history that a running store still has, by the calls that the user may make.
//!
//!                          the state at a revision   the changes after it
//!     root                 Range                     Follow, with times
//!     backup certificate   Base                      Follow, with times
//!     read permission      Range                     Watch, without times

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::{BaseRequest, Chunk, FollowResponse, FollowStart};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::watch_request::RequestUnion;
use ballast_api::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};
use ballast_api::mvccpb::{Event, KeyValue};
use ballast_archive::clock;
use ballast_archive::point::Point;
use ballast_archive::segment::revision_of;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tonic::{Code, Streaming};

use super::collect::{Collector, When};
use super::{Question, Selection};
use crate::client::{ClientError, Connection, FIRST_PAGE_KEYS, archive_client};
use crate::tools::archive::copy::create_private;
use crate::tools::archive::scratch::check_room;
use crate::tools::offline::snapshot_file;

/// A watch says only on request that it has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
const OVERTAKEN: &str = "a compaction overtook the command; run it again";
const ENDED: &str = "the member ended its answer early";

/// A store as it was when the command began.
pub(super) struct Live<'a> {
    member: Connection,
    selection: &'a Selection,
    cluster: String,
    revision: i64,
    /// The oldest revision whose state the store has.
    oldest: i64,
    /// Whether the user may call Follow, which alone gives times.
    may_follow: bool,
}

/// How the store's history joins what the collector has read from an archive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Joint {
    /// The collector holds nothing, so the store alone must reach back to the point.
    First,
    /// The store has every revision after the last one that was read.
    Continues,
    /// A compaction or a restore lies between the two.
    Broken,
}

/// How a watch up to some revision ended.
enum Watched {
    Complete,
    /// The watch was to begin before the store's compact revision, which is this.
    Compacted(i64),
}

impl<'a> Live<'a> {
    /// Finds out which revisions the store has, and whether the user may follow it.
    pub(super) async fn open(member: Connection, selection: &'a Selection) -> Result<Self> {
        let mut live = Self {
            member,
            selection,
            cluster: String::new(),
            revision: 0,
            oldest: 1,
            may_follow: true,
        };

        match live.follow(0).await {
            Ok((start, mut chunks)) => {
                live.cluster = ClusterId(start.cluster_id).to_string();
                live.revision = start.revision;
                live.oldest = live.oldest_by_follow(&mut chunks).await?;
            }
            Err(error) if is_denied(&error) => {
                live.may_follow = false;

                // The header of any response describes the store, but the user may only be allowed
                // to read the selected keys.
                let mut range = selection.ranges().next().context("no key is given")?;
                range.limit = 1;
                range.keys_only = true;
                let page = live.member.read_page(&mut range).await?;
                let header = page.header.unwrap_or_default();

                live.cluster = ClusterId(header.cluster_id).to_string();
                live.revision = header.revision;
                live.oldest = live.oldest_by_watch(&range).await?;
            }
            Err(error) => return Err(error),
        }
        Ok(live)
    }

    /// Takes the oldest revision from the stream's first mark, which has the compact revision.
    async fn oldest_by_follow(&self, chunks: &mut Streaming<FollowResponse>) -> Result<i64> {
        loop {
            if let Some(mark) = self.next_chunk(chunks).await?.mark {
                return Ok(mark.compact_revision.max(1));
            }
        }
    }

    /// Finds the oldest revision by watching from the first one. A store that has been compacted
    /// refuses that, and names its compact revision.
    async fn oldest_by_watch(&self, range: &RangeRequest) -> Result<i64> {
        Ok(match self.watch(range, 0, 0, |_| Ok(())).await? {
            Watched::Compacted(revision) => revision,
            Watched::Complete => 1,
        })
    }

    /// Continues what the collector has read from an archive, or else begins.
    pub(super) async fn read(
        &self,
        collector: &mut Collector<'_>,
        has_archive: bool,
        scratch: &Path,
    ) -> Result<()> {
        // A list of changes goes on across a break, with a note. The state at a point must be
        // exact, so after a break the archive's part is of no use.
        let question = collector.question;
        if self.joint(collector) != Joint::Continues && !question.wants_changes() {
            collector.start_over()?;
        }

        // After starting over, the store is the first source.
        let joint = self.joint(collector);
        self.check_point(collector, joint, has_archive)?;

        let from = match joint {
            Joint::Continues => collector.reached,
            Joint::First | Joint::Broken => self.first_revision(question, joint),
        };

        // The stream is opened before the state is read, because it holds a compaction back.
        let mut followed = None;
        if self.may_follow {
            let (start, chunks) = self.follow(from).await?;
            ensure!(start.continues, OVERTAKEN);
            followed = Some((start, chunks));
        }

        // Unless the archive has led up to `from`, the state at that revision is read first.
        if joint != Joint::Continues {
            let known = collector.begin(&self.cluster, from, self.revision)?;
            self.add_state(collector, from, known, scratch).await?;
            collector.settle(from, When::Earlier)?;
        }

        // Only the stream has times. A user who may not follow it gets the changes from a watch.
        if let Some((start, chunks)) = followed {
            if start.unchanged_at_ms > 0 {
                collector.unchanged_at = Some(clock::at(start.unchanged_at_ms));
            }
            let unchecked_point = question.point().filter(|_| joint == Joint::First);
            self.add_chunks(collector, chunks, from, unchecked_point, has_archive)
                .await
        } else {
            let until = match question {
                Question::At(Point::Revision(point)) => point,
                _ => self.revision,
            };
            self.add_watched(collector, from, until).await
        }
    }

    fn joint(&self, collector: &Collector<'_>) -> Joint {
        let has_next_revisions = (self.oldest..=self.revision).contains(&collector.reached);
        match &collector.cluster {
            None => Joint::First,
            Some(cluster) if *cluster == self.cluster && has_next_revisions => Joint::Continues,
            Some(_) => Joint::Broken,
        }
    }

    /// Refuses a point for which the store cannot answer, or notes that the answer ignores it.
    ///
    /// Whether the store's marks reach back to a time shows only in [`Self::add_chunks`].
    fn check_point(
        &self,
        collector: &mut Collector<'_>,
        joint: Joint,
        has_archive: bool,
    ) -> Result<()> {
        let question = collector.question;
        match question.point() {
            // After a break, the point may be a revision of the archived store and not of this one.
            Some(Point::Revision(point)) if point > self.revision && joint != Joint::Broken => {
                let present = self.revision;
                bail!("the store has no revision {point} yet: it is at revision {present}")
            }
            Some(Point::Revision(point)) if point < self.oldest && joint == Joint::First => {
                bail!(self.lacks(Point::Revision(point), has_archive))
            }
            Some(Point::Time(_)) if !self.may_follow && !question.wants_changes() => bail!(
                "only root and a backup certificate get the times of a running store: give \
                 --at=revision:N, or a time that an --archive holds"
            ),
            Some(Point::Time(_)) if !self.may_follow && joint == Joint::First => collector
                .note("only root and a backup certificate get times, so all that is kept is shown"),
            _ => {}
        }
        Ok(())
    }

    /// The revision whose state is read, if the store does not continue an archive.
    fn first_revision(&self, question: Question, joint: Joint) -> i64 {
        // A version gets its time only if it comes in the stream, so the stream begins as early as
        // it can.
        if self.may_follow {
            return self.oldest;
        }

        // A watch gives no times, so nothing is gained by beginning before the point.
        match question.point() {
            Some(Point::Revision(point)) if joint == Joint::First => point,
            Some(Point::Latest) => self.revision,
            _ => self.oldest,
        }
    }

    /// Adds the changes after `from` with their times, up to the present.
    ///
    /// `unchecked_point` is the question's point if no archive has led up to it. If it is a time,
    /// it must not be before the store's first mark.
    async fn add_chunks(
        &self,
        collector: &mut Collector<'_>,
        mut chunks: Streaming<FollowResponse>,
        from: i64,
        mut unchecked_point: Option<Point>,
        has_archive: bool,
    ) -> Result<()> {
        while !collector.is_done() {
            let chunk = self.next_chunk(&mut chunks).await?;
            collector.add(&chunk.events, from)?;
            let Some(mark) = chunk.mark else { continue };
            let time = clock::at(mark.time_ms);

            // The store does not know its revision at a time before its first mark. But if it was
            // never compacted, its whole history includes every change since such a time.
            let is_whole_history = self.oldest <= 1 && collector.question.wants_changes();
            if let Some(point @ Point::Time(wanted)) = unchecked_point.take()
                && wanted < time
                && !is_whole_history
            {
                bail!(
                    "{}. Its times begin at {time}",
                    self.lacks(point, has_archive)
                );
            }
            collector.settle(mark.revision, When::Mark(time))?;

            // The stream never ends by itself. The marks of the past come from times that the
            // member has noted, and have no tables. The first mark with tables is the present's.
            if mark.tables.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Adds the changes after `from` without their times, up to `until`.
    async fn add_watched(
        &self,
        collector: &mut Collector<'_>,
        from: i64,
        until: i64,
    ) -> Result<()> {
        if from < until {
            for range in self.selection.ranges() {
                let add = |events: &[Event]| collector.add(events, from);
                if let Watched::Compacted(_) = self.watch(&range, from, until, add).await? {
                    bail!(OVERTAKEN);
                }
            }
        }

        // The ranges were watched one after the other, so only now is any revision complete.
        collector.settle(until, When::Unknown)
    }

    /// Says why the store cannot answer for `point`, and what might.
    fn lacks(&self, point: Point, has_archive: bool) -> String {
        let why = match self.oldest {
            1 => format!("the store does not know its revision at {point}"),
            oldest => format!(
                "the store has no history at {point}: it is compacted up to revision {oldest}"
            ),
        };
        if has_archive {
            format!("{why}, and the --archive does not hold that point either")
        } else {
            format!("{why}. --archive URL reads older history")
        }
    }

    /// Opens the stream of the changes after `revision`. The revision 0 means the present.
    async fn follow(&self, revision: i64) -> Result<(FollowStart, Streaming<FollowResponse>)> {
        let range = self.selection.enclosing_range();
        let mut responses = self.member.follow_range(revision, range).await?;
        let start = self.next(&mut responses).await?.start;
        Ok((start.context(ENDED)?, responses))
    }

    /// The next message of a stream that must not end yet.
    async fn next<T>(&self, responses: &mut Streaming<T>) -> Result<T> {
        let next = self.member.in_time(responses.message()).await?;
        next.map_err(|status| self.member.error(status))?
            .context(ENDED)
    }

    async fn next_chunk(&self, responses: &mut Streaming<FollowResponse>) -> Result<Chunk> {
        let response = self.next(responses).await.map_err(name_compaction)?;
        Ok(response.chunk.unwrap_or_default())
    }

    /// Adds the versions that were current at `revision`, except those up to the revision `known`.
    async fn add_state(
        &self,
        collector: &mut Collector<'_>,
        revision: i64,
        known: i64,
        scratch: &Path,
    ) -> Result<()> {
        // A store is empty at its first revision.
        if revision <= 1 {
            return Ok(());
        }

        for (index, range) in self.selection.ranges().enumerate() {
            let mut request = RangeRequest {
                revision,
                limit: FIRST_PAGE_KEYS,
                ..range
            };
            loop {
                let read = self.member.read_page(&mut request).await;
                let page = match read.map_err(anyhow::Error::new) {
                    // A backup certificate may follow the store but read no range, so it is refused
                    // at the first. It may download a snapshot, which has the keys of all ranges.
                    Err(error) if index == 0 && self.may_follow && is_denied(&error) => {
                        return self.add_base(collector, revision, known, scratch).await;
                    }
                    page => page.map_err(name_compaction)?,
                };

                let continues_after = page.kvs.last().filter(|_| page.more);
                let next_key = continues_after.map(|last| [&last.key[..], b"\0"].concat());
                let events: Vec<_> = page.kvs.into_iter().map(put_of).collect();
                collector.add(&events, known)?;

                let Some(next_key) = next_key else { break };
                request.key = next_key.into();
            }
        }
        Ok(())
    }

    /// Downloads a snapshot of the store, and adds its records after `known`, up to `revision`.
    async fn add_base(
        &self,
        collector: &mut Collector<'_>,
        revision: i64,
        known: i64,
        scratch: &Path,
    ) -> Result<()> {
        let call = async |channel| archive_client(channel).base(BaseRequest {}).await;
        let mut responses = self.member.call(call).await?;
        let start = self.next(&mut responses).await?.start.context(ENDED)?;
        ensure!(start.compact_revision <= revision, OVERTAKEN);
        check_room(scratch, start.bytes)?;

        let path = scratch.join("live.db");
        let mut file = create_private(&path)?;
        let mut received = 0;
        while received < start.bytes {
            let blob = self.next(&mut responses).await?.blob;
            file.write_all(&blob)
                .with_context(|| format!("write {}", path.display()))?;
            received += blob.len() as u64;
        }

        collector.add_snapshot(&snapshot_file::open_verified(&path)?, known, revision)
    }

    /// Passes on the events of a range that come after `from`, up to `until`.
    async fn watch(
        &self,
        range: &RangeRequest,
        from: i64,
        until: i64,
        mut add: impl FnMut(&[Event]) -> Result<()>,
    ) -> Result<Watched> {
        let call = async |channel| {
            let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
            client.watch(watch_requests(range, from + 1)).await
        };
        let mut responses = self.member.call(call).await?;

        loop {
            let response = self.next(&mut responses).await?;
            if response.compact_revision > 0 {
                return Ok(Watched::Compacted(response.compact_revision));
            }
            if response.canceled {
                let key = range.key.escape_ascii();
                bail!("cannot watch {key}: {}", response.cancel_reason);
            }

            let events = &response.events;
            let wanted = events.partition_point(|event| revision_of(event) <= until);
            add(&events[..wanted])?;

            // Only in a progress response does the header say how far the watch has come. In the
            // others it can have the store's revision, while older events are still to be sent.
            let header_revision = response.header.unwrap_or_default().revision;
            let reached = events.last().map_or(header_revision, revision_of);
            if !response.created && reached >= until {
                return Ok(Watched::Complete);
            }
        }
    }
}

/// The requests of a watch: one that creates it, and then requests for its progress without end.
fn watch_requests(range: &RangeRequest, start_revision: i64) -> BoxStream<'static, WatchRequest> {
    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        start_revision,
        ..WatchCreateRequest::default()
    });
    let progress = stream::repeat(()).then(|()| async {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        RequestUnion::ProgressRequest(WatchProgressRequest {})
    });

    stream::iter([create])
        .chain(progress)
        .map(|request| WatchRequest {
            request_union: Some(request),
        })
        .boxed()
}

/// The event that wrote this version.
fn put_of(kv: KeyValue) -> Event {
    Event {
        kv: Some(kv),
        ..Event::default()
    }
}

/// Whether the user may not make the call, or the store does not implement it.
fn is_denied(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(ClientError::Call { status, .. })
            if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented)
    )
}

/// Replaces etcd's error for a compacted revision with one that says what to do.
fn name_compaction(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<ClientError>() {
        Some(refusal) if refusal.is(EtcdError::Compacted) => anyhow!(OVERTAKEN),
        _ => error,
    }
}
