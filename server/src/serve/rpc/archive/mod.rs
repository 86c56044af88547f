//! Implements `ballast.v1.Archive`, from which an archiver gets revisions, bases and witnesses.
//!
//! Promises: a mark or a base comes after a read barrier, so a member that is cut off or has been
//! found corrupt sends none. The caller's permission is checked again before each chunk. A slow
//! archiver delays no write, and a compaction for only a bounded time.
//!
//! Not here: the archiver itself (`archive/`).

pub(crate) mod feed;
mod loss;
mod witness;

use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballast::v1::archive_server::Archive;
use ballast_api::ballast::v1::{
    AcceptLossRequest, AcceptLossResponse, BaseRequest, BaseResponse, BaseStart, FollowRequest,
    FollowResponse, FollowStart, ReportLossRequest, ReportLossResponse, WitnessRequest,
    WitnessResponse,
};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::AlarmType;
use ballast_storage::ReadError;
use ballast_storage::mvcc::{SnapshotStream, Span};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Interval, MissedTickBehavior};
use tonic::{Request, Response, Status};

use super::maintenance::snapshot;
use crate::request::{Context, status};
use crate::runtime::threads::may_block;
use crate::transport::caller::Caller;
use feed::Feed;

const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// A busy store's events are sent this often. An archiver on a member's host would otherwise take a
/// core for a second's events at once, and requests would queue behind it.
const EARLY_INTERVAL: Duration = Duration::from_millis(100);
/// A snapshot ends with its SHA-256.
const TRAILER_BYTES: u64 = 32;

type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// The Archive service.
#[derive(Clone, Debug)]
pub(crate) struct ArchiveService {
    pub context: Arc<Context>,
}

#[tonic::async_trait]
impl Archive for ArchiveService {
    type FollowStream = Responses<FollowResponse>;
    type BaseStream = Responses<BaseResponse>;

    async fn follow(
        &self,
        request: Request<FollowRequest>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let (caller, request) = Caller::split(request)?;
        let context = Arc::clone(&self.context);
        let action = format!("revision:{}", request.revision);
        context.administer(&caller, &action).await?;
        if request.revision < 0 || request.format == 0 {
            let text = "ballast: revision must not be negative, and format must be at least 1";
            return Err(Status::invalid_argument(text));
        }
        let permit = context.followers.admit()?;
        confirm_current(&context).await?;
        let (start, feed) = may_block(|| open(&context, &request))?;
        let first = FollowResponse {
            start: Some(start),
            chunk: None,
        };
        let mut ticks = tokio::time::interval(MARK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let session = feed.map(|feed| Session {
            context,
            caller,
            feed,
            ticks,
            _permit: permit,
        });
        let rest = stream::try_unfold(session, async |session| match session {
            Some(mut session) => Ok(Some((session.next().await?, Some(session)))),
            None => Ok(None),
        });
        Ok(Response::new(stream::iter([Ok(first)]).chain(rest).boxed()))
    }

    async fn base(
        &self,
        request: Request<BaseRequest>,
    ) -> Result<Response<Self::BaseStream>, Status> {
        let context = &self.context;
        context.administer(&Caller::of(&request)?, "").await?;
        let permit = context.admit_snapshot().await;
        confirm_current(context).await?;
        let (cluster_id, member_id) = (context.cluster.cluster_id.0, context.cluster.member_id.0);
        let (started, start) = oneshot::channel();
        let on_start = move |snapshot: &SnapshotStream| {
            // The send fails only if the client has disconnected.
            let _ = started.send(BaseStart {
                cluster_id,
                member_id,
                ..describe(snapshot, now_ms())
            });
        };
        let store = Arc::clone(&context.store);
        let blobs = snapshot::stream(store, String::new(), permit, on_start);
        let blobs = blobs.map_ok(|chunk| BaseResponse {
            start: None,
            blob: chunk.blob,
        });
        // If the snapshot fails before its start, the blobs end with the cause.
        let first = start.map(|start| {
            stream::iter(start.ok().map(|start| {
                Ok(BaseResponse {
                    start: Some(start),
                    ..BaseResponse::default()
                })
            }))
        });
        Ok(Response::new(first.flatten_stream().chain(blobs).boxed()))
    }

    async fn witness(
        &self,
        request: Request<WitnessRequest>,
    ) -> Result<Response<WitnessResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!("revision:{}", request.revision);
        self.context.administer(&caller, &action).await?;
        if request.revision <= 0 {
            return Err(Status::invalid_argument(
                "ballast: revision must be positive",
            ));
        }
        witness::find(&self.context, request)
            .await
            .map(Response::new)
    }

    async fn report_loss(
        &self,
        request: Request<ReportLossRequest>,
    ) -> Result<Response<ReportLossResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let response = loss::report(&self.context, &caller, request).await?;
        Ok(Response::new(response))
    }

    async fn accept_loss(
        &self,
        request: Request<AcceptLossRequest>,
    ) -> Result<Response<AcceptLossResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let response = loss::accept(&self.context, &caller, request).await?;
        Ok(Response::new(response))
    }
}

/// What a snapshot holds, without whose it is.
pub(crate) fn describe(snapshot: &SnapshotStream, time_ms: i64) -> BaseStart {
    BaseStart {
        time_ms,
        revision: snapshot.revision(),
        compact_revision: snapshot.compact_revision(),
        term: snapshot.applied().term,
        index: snapshot.applied().index,
        bytes: snapshot.size() + TRAILER_BYTES,
        ..BaseStart::default()
    }
}

fn now_ms() -> i64 {
    ballast_archive::clock::now().as_millisecond()
}

/// Waits until this member has every acknowledged write.
async fn confirm_current(context: &Context) -> Result<(), Status> {
    context.catch_up().await?;
    let alarms = context.alarms.get(AlarmType::Corrupt as i32);
    let own = context.cluster.member_id.0;
    if alarms.iter().any(|alarm| alarm.member_id == own) {
        return Err(Error::Corrupt.into());
    }
    Ok(())
}

/// Returns no feed if the store cannot continue from the request's revision.
fn open(context: &Context, request: &FollowRequest) -> Result<(FollowStart, Option<Feed>), Status> {
    let revision = request.revision;
    let mut start = FollowStart {
        cluster_id: context.cluster.cluster_id.0,
        member_id: context.cluster.member_id.0,
        index: context.store.applied().index,
        revision: context.store.view().revision(),
        time_ms: now_ms(),
        unchanged_at_ms: context.samples.unchanged_at_ms(revision).unwrap_or(0),
        ..FollowStart::default()
    };
    let opened = match revision {
        0 => Feed::open(&context.store, start.revision, start.time_ms),
        _ if revision > start.revision => return Ok((start, None)),
        _ => Feed::open(&context.store, revision, 0),
    };
    match opened {
        Ok((mut feed, digest)) => {
            if !request.key.is_empty() {
                let span = Span::new(&request.key, &request.range_end);
                feed.narrow_to(&context.store.view(), span);
            }
            (start.continues, start.digest) = (true, digest);
            Ok((start, Some(feed)))
        }
        Err(ReadError::Mvcc(_)) => Ok((start, None)),
        Err(error) => Err(status::from_read(error)),
    }
}

struct Session {
    context: Arc<Context>,
    caller: Caller,
    feed: Feed,
    ticks: Interval,
    _permit: OwnedSemaphorePermit,
}

impl Session {
    async fn next(&mut self) -> Result<FollowResponse, Status> {
        let (context, feed) = (&self.context, &mut self.feed);
        let mut is_early = false;
        if feed.is_drained() {
            let is_busy = feed.is_busy();
            let due = async {
                tokio::select! {
                    biased;
                    _ = self.ticks.tick() => confirm_current(context).await.map(|()| false),
                    () = tokio::time::sleep(EARLY_INTERVAL), if is_busy => Ok(true),
                }
            };
            let stopping = &context.insight.stopping;
            is_early = (stopping.run_until_cancelled(due).await).ok_or(Error::Stopped)??;
        }
        let chunk = may_block(|| {
            if is_early {
                return feed.early_chunk(context.store.view().revision());
            }
            if feed.is_drained() {
                feed.mark(&context.samples, now_ms);
            }
            feed.next_chunk()
        });
        context.require_admin(&self.caller).await?;
        Ok(FollowResponse {
            start: None,
            chunk: Some(chunk.map_err(status::from_read)?),
        })
    }
}
