//! Runs the steps of a watch stream on a server and records the responses for comparison.
//!
//! The record has each watch's events in order, its cancellation by a compaction, and the replies
//! to the stream's requests in order. It omits how events are batched, and their headers. No event
//! may be newer than its header, or at or below an earlier progress notification.
//!
//! Before a cancellation, before a compaction and at the end, the stream waits for all events that
//! the model's [`Plan`] expects. A final progress notification proves that no more are coming.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::Event;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::op::{Op, Step};
use super::perform::{self, Answer, Comparable as _};
use crate::servers::store_server::Client;

/// How long to wait for responses that the server already owes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
/// etcd ignores a progress request while a watch of the stream is behind, so it is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
const REQUESTS_MAX: usize = 16;

/// The responses that one watch must have received at a [`SyncPoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    pub events: usize,
    pub compacted: bool,
}

/// A point in the steps at which the stream waits for all expected responses.
#[derive(Clone, Debug, Default)]
pub struct SyncPoint {
    pub due: Vec<Due>,
    /// The revision that a progress notification must reach, if one can be requested. It proves
    /// that watches without expected events are up to date too.
    pub progress: Option<i64>,
}

/// The model's prediction of which responses to wait for.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Before each step that needs it, and at the end.
    pub points: Vec<SyncPoint>,
    /// Whether each step gets a reply. A compaction marked `false` is skipped: while progress is
    /// blocked, the client cannot tell whether all watches have read the revisions to be compacted.
    pub answered: Vec<bool>,
    /// Watches that keep etcd from sending progress: compacted ones, and those that start in the
    /// future. They are canceled at the end.
    pub blocking: Vec<i64>,
    /// The revision that the final progress notification must reach, if any watches remain.
    pub progress: Option<i64>,
}

/// Whether the stream must wait for all expected responses before this step.
pub fn needs_sync_point(step: &Step) -> bool {
    matches!(step, Step::Cancel(_) | Step::Write(Op::Compact(_)))
}

/// The responses that one watch received.
#[derive(Clone, Debug, Default)]
pub struct Received {
    pub watch_id: i64,
    pub events: Vec<Event>,
    pub compacted: Option<String>,
    canceled: bool,
    /// The stream's highest progress revision while this watch existed.
    progress: i64,
}

/// The responses that one stream received.
#[derive(Clone, Debug, Default)]
pub struct Session {
    /// Answers to requests, in order.
    pub replies: Vec<String>,
    /// In the order of their creation.
    pub watches: Vec<Received>,
}

impl Session {
    pub fn reply(&mut self, mut response: pb::WatchResponse) {
        response.normalize();
        self.replies.push(format!("{response:?}"));
    }

    pub fn begin(&mut self, watch_id: i64) {
        self.watches.push(Received {
            watch_id,
            ..Received::default()
        });
    }

    pub fn answer(&self) -> Answer {
        let mut text = self.replies.join("\n    ");
        for watch in &self.watches {
            let _ = write!(text, "\n    watch {}:", watch.watch_id);
            for event in &watch.events {
                let _ = write!(text, "\n      {event:?}");
            }
            if let Some(compacted) = &watch.compacted {
                let _ = write!(text, "\n      {compacted}");
            }
        }
        Answer::text(text)
    }
}

/// Normalizes the response that cancels a compacted watch.
pub fn compaction_text(mut response: pb::WatchResponse) -> String {
    response.normalize();
    format!("{response:?}")
}

pub(super) async fn perform(client: &Client, steps: &[Step], plan: &Plan) -> Result<Answer> {
    let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
    let Some(Step::Create(first)) = steps.first() else {
        bail!("the first step of a stream must create a watch");
    };
    // etcd sends the response headers only with its first reply, so queue the request first.
    sender.send(create(first)).await?;
    let channel = ReceiverStream::new(receiver);
    let responses = client.watch.clone().watch(channel).await?.into_inner();
    let mut stream = Stream {
        sender,
        responses,
        session: Session::default(),
        progress: 0,
        fragmented: None,
    };
    stream
        .receive_until("the first answer", |session| !session.replies.is_empty())
        .await?;
    let mut points = plan.points.iter();
    for (step, &answered) in steps.iter().zip(&plan.answered).skip(1) {
        if needs_sync_point(step) {
            let point = points.next().context("the plan is too short")?;
            stream.settle(point).await?;
        }
        match step {
            Step::Create(request) => {
                stream.submit(create(request), true).await?;
            }
            Step::Cancel(watch_id) => stream.cancel(*watch_id, answered).await?,
            Step::Progress => {
                stream.submit(progress(), false).await?;
            }
            Step::Write(_) if !answered => {}
            Step::Write(op) => {
                let answer = Box::pin(perform::perform(client, op, &Plan::default())).await?;
                stream.session.replies.push(answer.text);
            }
        }
    }
    let end = points.next().context("the plan is too short")?;
    stream.settle(end).await?;
    for &watch_id in &plan.blocking {
        stream.cancel(watch_id, true).await?;
    }
    if let Some(head) = plan.progress {
        stream.wait_for_progress(head).await?;
    }
    Ok(stream.session.answer())
}

fn watch_request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(union),
    }
}

fn create(request: &pb::WatchCreateRequest) -> pb::WatchRequest {
    watch_request(RequestUnion::CreateRequest(request.clone()))
}

fn progress() -> pb::WatchRequest {
    watch_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
}

struct Stream {
    sender: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    session: Session,
    progress: i64,
    /// The watch whose fragmented response is incomplete.
    fragmented: Option<i64>,
}

impl Stream {
    async fn submit(&mut self, request: pb::WatchRequest, answered: bool) -> Result<()> {
        let before = self.session.replies.len();
        self.sender.send(request).await?;
        if answered {
            self.receive_until("an answer", |session| session.replies.len() > before)
                .await?;
        }
        Ok(())
    }

    async fn cancel(&mut self, watch_id: i64, answered: bool) -> Result<()> {
        let request = pb::WatchCancelRequest { watch_id };
        self.submit(
            watch_request(RequestUnion::CancelRequest(request)),
            answered,
        )
        .await
    }

    /// Waits for all responses that are expected at `point`.
    async fn settle(&mut self, point: &SyncPoint) -> Result<()> {
        let due = &point.due;
        self.receive_until(&format!("{due:?}"), |session| {
            let mut watches = session.watches.iter().zip(due);
            watches.all(|(watch, due)| {
                watch.canceled
                    || (watch.events.len() >= due.events
                        && watch.compacted.is_some() >= due.compacted)
            })
        })
        .await?;
        match point.progress {
            Some(head) => self.wait_for_progress(head).await,
            None => Ok(()),
        }
    }

    async fn receive_until(&mut self, what: &str, done: impl Fn(&Session) -> bool) -> Result<()> {
        let waiting = async {
            while !done(&self.session) {
                self.receive().await?;
            }
            Ok(())
        };
        match tokio::time::timeout(RESPONSE_TIMEOUT, waiting).await {
            Ok(result) => result,
            Err(_) => bail!(
                "timed out waiting for {what} on a watch stream; received:\n    {}",
                self.session.answer().text
            ),
        }
    }

    /// Waits for progress up to `head`.
    async fn wait_for_progress(&mut self, head: i64) -> Result<()> {
        // Earlier progress does not cover watches that were created since.
        self.progress = 0;
        let sender = self.sender.clone();
        let waiting = async {
            let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
            while self.progress < head {
                tokio::select! {
                    received = self.receive() => received?,
                    // A full queue holds a request already.
                    _ = tick.tick() => drop(sender.try_send(progress())),
                }
            }
            anyhow::Ok(())
        };
        match tokio::time::timeout(RESPONSE_TIMEOUT, waiting).await {
            Ok(result) => result,
            Err(_) => bail!("timed out waiting for progress up to {head}"),
        }
    }

    async fn receive(&mut self) -> Result<()> {
        let response = self
            .responses
            .next()
            .await
            .context("the watch stream ended")??;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if self.fragmented.is_some_and(|id| id != response.watch_id) {
            bail!("another response arrived between fragments: {response:?}");
        }
        self.fragmented = response.fragment.then_some(response.watch_id);
        if response.created {
            if !response.canceled {
                self.session.begin(response.watch_id);
            }
            self.session.reply(response);
            return Ok(());
        }
        if response.watch_id == -1 {
            self.progress = self.progress.max(revision);
            for watch in &mut self.session.watches {
                watch.progress = self.progress;
            }
            return Ok(());
        }
        let mut watches = self.session.watches.iter_mut().rev();
        let watch = watches
            .find(|watch| watch.watch_id == response.watch_id)
            .with_context(|| format!("no watch has this id: {response:?}"))?;
        if watch.canceled {
            bail!("a canceled watch received a response: {response:?}");
        }
        for event in &response.events {
            let changed = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if changed > revision {
                bail!("an event is newer than the header of its response: {response:?}");
            }
            if changed <= watch.progress {
                let progress = watch.progress;
                bail!("an event comes after progress to {progress}: {response:?}");
            }
        }
        watch.events.extend_from_slice(&response.events);
        if response.canceled {
            if response.compact_revision != 0 {
                watch.compacted = Some(compaction_text(response));
                return Ok(());
            }
            watch.canceled = true;
            self.session.reply(response);
        }
        Ok(())
    }
}
