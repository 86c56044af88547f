//! Reads the history that a running store still has, with whatever the caller may use.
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
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{BaseRequest, Chunk, FollowRequest, FollowResponse, FollowStart};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::watch_request::RequestUnion;
use ballast_api::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};
use ballast_api::mvccpb::Event;
use ballast_archive::clock;
use ballast_archive::point::Point;
use ballast_archive::segment::revision_of;
use ballast_storage::space;
use futures::{StreamExt as _, stream};
use tonic::{Code, Streaming};

use super::collect::{Collector, When};
use super::{Question, Selection};
use crate::consensus::client::{Channel, ClientError, Connection, FIRST_PAGE_KEYS};
use crate::tools::archive::copy::create_private;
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
    /// The oldest revision whose state it has.
    oldest: i64,
    may_follow: bool,
}

impl<'a> Live<'a> {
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
                let mut mark = None;
                while mark.is_none() {
                    mark = live.next_chunk(&mut chunks).await?.mark;
                }
                live.oldest = mark.map_or(1, |mark| mark.compact_revision.max(1));
                (live.cluster, live.revision) =
                    (ClusterId(start.cluster_id).to_string(), start.revision);
            }
            Err(error) if is_denied(&error) => {
                let mut range = selection.ranges().next().context("no key is given")?;
                (range.limit, range.keys_only, live.may_follow) = (1, true, false);
                let page = live.member.read_page(&mut range).await?;
                let header = page.header.unwrap_or_default();
                (live.cluster, live.revision) =
                    (ClusterId(header.cluster_id).to_string(), header.revision);
                live.oldest = live.watch(&range, 0, 0, |_| Ok(())).await?.unwrap_or(1);
            }
            Err(error) => return Err(error),
        }
        Ok(live)
    }

    /// Continues what the collector has read from an archive, or else begins.
    pub(super) async fn read(
        &self,
        collector: &mut Collector<'_>,
        has_archive: bool,
        scratch: &Path,
    ) -> Result<()> {
        let question = collector.question;
        let continues = collector.cluster.as_ref() == Some(&self.cluster)
            && (self.oldest..=self.revision).contains(&collector.reached);
        if !continues && !question.wants_changes() {
            collector.start_over()?;
        }
        let is_first = collector.cluster.is_none();
        let (mut from, mut until) = (self.oldest, self.revision);
        match question.point() {
            Some(Point::Revision(point)) if point > until && (is_first || continues) => {
                bail!("the store has no revision {point} yet: it is at revision {until}")
            }
            Some(point @ Point::Revision(it)) if is_first && it < from => {
                bail!(self.lacks(point, has_archive))
            }
            Some(Point::Time(_)) if !self.may_follow && !question.wants_changes() => bail!(
                "only root and a backup certificate get the times of a running store: give \
                 --at=revision:N, or a time that an --archive holds"
            ),
            Some(Point::Time(_)) if !self.may_follow && is_first => collector
                .note("only root and a backup certificate get times, so all that is kept is shown"),
            Some(Point::Revision(point)) if is_first && !self.may_follow => from = point,
            Some(Point::Latest) if !self.may_follow => from = until,
            _ => {}
        }
        if let Question::At(Point::Revision(point)) = question {
            until = point;
        }
        if continues {
            from = collector.reached;
        }
        // Opened first, because it holds a compaction back.
        let mut followed = None;
        if self.may_follow {
            let (start, chunks) = self.follow(from).await?;
            ensure!(start.continues, OVERTAKEN);
            followed = Some(chunks);
        }
        if !continues {
            let known = collector.begin(&self.cluster, from, self.revision)?;
            self.add_state(collector, from, known, scratch).await?;
            collector.settle(from, When::Earlier)?;
        }
        let Some(chunks) = followed else {
            for range in self.selection.ranges().filter(|_| from < until) {
                let add = |events: &[Event]| collector.add(events, from);
                ensure!(
                    self.watch(&range, from, until, add).await?.is_none(),
                    OVERTAKEN
                );
            }
            return collector.settle(until, When::Unknown);
        };
        let unplaced = question.point().filter(|_| is_first);
        self.add_chunks(collector, chunks, from, unplaced, has_archive)
            .await
    }

    /// Adds what follows `from`, up to the present. The point `unplaced` must not be before the
    /// first mark.
    async fn add_chunks(
        &self,
        collector: &mut Collector<'_>,
        mut chunks: Streaming<FollowResponse>,
        from: i64,
        mut unplaced: Option<Point>,
        has_archive: bool,
    ) -> Result<()> {
        while !collector.is_done() {
            let chunk = self.next_chunk(&mut chunks).await?;
            collector.add(&chunk.events, from)?;
            let Some(mark) = chunk.mark else { continue };
            let time = clock::at(mark.time_ms);
            // All of a history that was never compacted is since any earlier time.
            if let Some(point @ Point::Time(it)) = unplaced.take()
                && it < time
                && (self.oldest > 1 || !collector.question.wants_changes())
            {
                bail!(
                    "{}. Its times begin at {time}",
                    self.lacks(point, has_archive)
                );
            }
            collector.settle(mark.revision, When::Mark(time))?;
            // The samples have no tables, and the mark of the present comes after them.
            if mark.tables.is_some() {
                break;
            }
        }
        Ok(())
    }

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

    async fn follow(&self, revision: i64) -> Result<(FollowStart, Streaming<FollowResponse>)> {
        let format = ballast_archive::FORMAT;
        let request = FollowRequest { revision, format };
        let call = async |channel| archive(channel).follow(request).await;
        let mut responses = self.member.call(call).await?;
        let start = self.next(&mut responses).await?.start;
        Ok((start.context(ENDED)?, responses))
    }

    async fn next<T>(&self, responses: &mut Streaming<T>) -> Result<T> {
        let next = self.member.in_time(responses.message()).await?;
        next.map_err(|it| self.member.error(it))?.context(ENDED)
    }

    async fn next_chunk(&self, responses: &mut Streaming<FollowResponse>) -> Result<Chunk> {
        let response = self.next(responses).await.map_err(name_compaction)?;
        Ok(response.chunk.unwrap_or_default())
    }

    /// Adds the versions that were current at `revision`, unless they are `known`.
    async fn add_state(
        &self,
        collector: &mut Collector<'_>,
        revision: i64,
        known: i64,
        scratch: &Path,
    ) -> Result<()> {
        for (number, range) in self.selection.ranges().enumerate().filter(|_| revision > 1) {
            let mut request = RangeRequest {
                revision,
                limit: FIRST_PAGE_KEYS,
                ..range
            };
            loop {
                let page = match self
                    .member
                    .read_page(&mut request)
                    .await
                    .map_err(anyhow::Error::new)
                {
                    Err(error) if number == 0 && self.may_follow && is_denied(&error) => {
                        return self.add_base(collector, revision, known, scratch).await;
                    }
                    page => page.map_err(name_compaction)?,
                };
                let last = page.kvs.last().filter(|_| page.more);
                let next = last.map(|last| [&last.key[..], b"\0"].concat());
                let put = |kv| Event {
                    kv: Some(kv),
                    ..Event::default()
                };
                collector.add(&page.kvs.into_iter().map(put).collect::<Vec<_>>(), known)?;
                let Some(next) = next else { break };
                request.key = next.into();
            }
        }
        Ok(())
    }

    async fn add_base(
        &self,
        collector: &mut Collector<'_>,
        revision: i64,
        known: i64,
        scratch: &Path,
    ) -> Result<()> {
        let call = async |channel| archive(channel).base(BaseRequest {}).await;
        let mut responses = self.member.call(call).await?;
        let start = self.next(&mut responses).await?.start.context(ENDED)?;
        ensure!(start.compact_revision <= revision, OVERTAKEN);
        space::check(scratch, start.bytes)?;
        let path = scratch.join("live.db");
        let (mut file, mut received) = (create_private(&path)?, 0);
        while received < start.bytes {
            let blob = self.next(&mut responses).await?.blob;
            let written = file.write_all(&blob);
            written.with_context(|| format!("write {}", path.display()))?;
            received += blob.len() as u64;
        }
        collector.add_snapshot(&snapshot_file::open_verified(&path)?, known, revision)
    }

    /// Passes on the events of a range that come after `from`, up to `until`. Returns the compact
    /// revision if some of them are compacted.
    async fn watch(
        &self,
        range: &RangeRequest,
        from: i64,
        until: i64,
        mut add: impl FnMut(&[Event]) -> Result<()>,
    ) -> Result<Option<i64>> {
        let call = async |channel| {
            let create = RequestUnion::CreateRequest(WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision: from + 1,
                ..WatchCreateRequest::default()
            });
            let progress = stream::repeat(()).then(|()| async {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                RequestUnion::ProgressRequest(WatchProgressRequest {})
            });
            let requests = stream::iter([create])
                .chain(progress)
                .map(|it| WatchRequest {
                    request_union: Some(it),
                });
            let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
            client.watch(requests.boxed()).await
        };
        let mut responses = self.member.call(call).await?;
        loop {
            let response = self.next(&mut responses).await?;
            if response.compact_revision > 0 {
                return Ok(Some(response.compact_revision));
            }
            if response.canceled {
                let key = range.key.escape_ascii();
                bail!("cannot watch {key}: {}", response.cancel_reason);
            }
            let events = &response.events;
            add(&events[..events.partition_point(|it| revision_of(it) <= until)])?;
            let progress = response.header.unwrap_or_default().revision;
            if !response.created && events.last().map_or(progress, revision_of) >= until {
                return Ok(None);
            }
        }
    }
}

fn archive(channel: Channel) -> ArchiveClient<Channel> {
    ArchiveClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Whether the caller may not make the call, or the store does not know it.
fn is_denied(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(ClientError::Call { status, .. })
            if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented)
    )
}

fn name_compaction(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<ClientError>() {
        Some(refusal) if refusal.is(EtcdError::Compacted) => anyhow!(OVERTAKEN),
        _ => error,
    }
}
