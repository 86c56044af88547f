//! Streams the change feed to one client.
//!
//! Promises: the caller's permission is checked again before each response. The server ends a
//! stream only with an error.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballast::v1::changes_request::Kind;
use ballast_api::ballast::v1::{Change, ChangesRequest, ChangesResponse};
use ballast_api::error::Error;
use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tonic::Status;

use super::{header, known, require_leader};
use crate::request::{Context, status};
use crate::state::insight::feed::{FeedError, Subscriber};
use crate::transport::caller::Caller;

/// A quiet stream reports its position this often, so that a client with a narrow filter can resume
/// from a recent index.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type Responses = BoxStream<'static, Result<ChangesResponse, Status>>;

pub(super) async fn open(
    context: Arc<Context>,
    caller: Caller,
    mut request: ChangesRequest,
    requires_leader: bool,
) -> Result<Responses, Status> {
    for kind in &request.kinds {
        known::<Kind>("kind", *kind)?;
    }
    // The list is searched for every change.
    request.kinds.sort_unstable();
    request.kinds.dedup();
    let applied = || context.store.applied().index;
    let start = request.start_index;
    let subscriber = context.insight.feed.subscribe(request, applied)?;
    // Either this member lags, or the index is from another log, as after a restore. Waiting for
    // that index would skip changes.
    if start > applied() + 1 {
        context
            .raft
            .read_barrier()
            .await
            .map_err(status::from_propose)?;
        let last = applied();
        if start > last + 1 {
            let text = format!("ballast: start_index is {start}, but the log ends at index {last}");
            return Err(Status::out_of_range(text));
        }
    }
    let leader_lost = if requires_leader {
        require_leader::lost(context.raft.changes(), context.watch.election_timeout).boxed()
    } else {
        future::pending().boxed()
    };
    let session = Session {
        context,
        caller,
        subscriber,
        leader_lost,
    };
    let first = session.response(Vec::new());
    let rest = stream::try_unfold(session, async |mut session| {
        Ok(Some((session.next().await?, session)))
    });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

struct Session {
    context: Arc<Context>,
    caller: Caller,
    subscriber: Subscriber,
    leader_lost: BoxFuture<'static, ()>,
}

impl Session {
    async fn next(&mut self) -> Result<ChangesResponse, Status> {
        let changes = tokio::select! {
            () = self.context.insight.stopping.cancelled() => return Err(Error::Stopped.into()),
            () = &mut self.leader_lost => return Err(Error::NoLeader.into()),
            () = tokio::time::sleep(PROGRESS_INTERVAL) => Vec::new(),
            changes = self.subscriber.next() => changes?,
        };
        self.context.require_admin(&self.caller).await?;
        Ok(self.response(changes))
    }

    fn response(&self, changes: Vec<Change>) -> ChangesResponse {
        ChangesResponse {
            header: Some(header(&self.context)),
            changes,
            next_index: self.subscriber.next_index(),
        }
    }
}

impl From<FeedError> for Status {
    fn from(error: FeedError) -> Self {
        let text = format!("ballast: {error}");
        match error {
            FeedError::Gap { .. } => Self::out_of_range(text),
            FeedError::Full => Self::resource_exhausted(text),
        }
    }
}
