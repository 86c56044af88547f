//! The store as the archiver sees it: the `Archive` service of whichever member answers.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use ballast_api::ballast::v1::{
    BaseRequest, BaseStart, Chunk, FollowStart, ReportLossRequest, ReportLossResponse,
    WitnessRequest, WitnessResponse,
};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::stream::LocalBoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tonic::Code;

use crate::client::{ClientError, Connection, archive_client};

/// For a login and a first answer, of which the slowest part is a read barrier.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) type Chunks = LocalBoxStream<'static, Result<Chunk>>;

/// A snapshot that is being sent.
pub(crate) struct Base {
    pub(crate) start: BaseStart,
    pub(crate) blobs: LocalBoxStream<'static, Result<Bytes>>,
    pub(crate) witness: LocalBoxFuture<'static, Result<WitnessResponse>>,
}

/// The seeded tests put a store without a server behind this.
pub(crate) trait Source {
    /// The revisions after `revision`, where 0 is the current one.
    async fn follow(&self, revision: i64) -> Result<(FollowStart, Chunks)>;
    async fn base(&self) -> Result<Base>;
    async fn revision(&self) -> Result<i64>;
    /// A store that cannot keep such a report knows of nothing.
    async fn report_loss(&self, _request: ReportLossRequest) -> Result<ReportLossResponse> {
        Ok(ReportLossResponse::default())
    }
    /// Makes later calls prefer another member.
    fn move_on(&self);
}

/// `connect` takes the number of the endpoint to try first.
pub(crate) struct Members<C> {
    connect: C,
    first: Cell<usize>,
}

impl<C: AsyncFn(usize) -> Result<Connection, ClientError>> Members<C> {
    pub(crate) fn new(connect: C) -> Self {
        let first = Cell::new(0);
        Self { connect, first }
    }

    async fn connect(&self) -> Result<Rc<Connection>> {
        Ok(Rc::new(in_time((self.connect)(self.first.get())).await??))
    }
}

impl<C: AsyncFn(usize) -> Result<Connection, ClientError>> Source for Members<C> {
    async fn follow(&self, revision: i64) -> Result<(FollowStart, Chunks)> {
        let member = self.connect().await?;
        let mut responses = in_time(member.follow(revision)).await?.map_err(explain)?;
        let first = in_time(responses.message())
            .await?
            .map_err(|status| member.error(status))?;
        let start = first
            .and_then(|response| response.start)
            .context("the member sent no start")?;
        let chunks = responses.map(move |response| {
            Ok(response
                .map_err(|status| member.error(status))?
                .chunk
                .unwrap_or_default())
        });
        Ok((start, chunks.boxed_local()))
    }

    async fn base(&self) -> Result<Base> {
        let member = self.connect().await?;
        let call = async |channel| archive_client(channel).base(BaseRequest {}).await;
        let mut responses = member.call(call).await.map_err(explain)?;
        let first = responses
            .message()
            .await
            .map_err(|status| member.error(status))?;
        let start = first
            .and_then(|response| response.start)
            .context("the member sent no start")?;
        let request = WitnessRequest {
            revision: start.revision,
            compact_revision: start.compact_revision,
        };
        let asked = Rc::clone(&member);
        let witness = async move {
            let call = async |channel| archive_client(channel).witness(request).await;
            Ok(asked.call_to_the_end(call).await?)
        };
        let blobs = responses
            .map(move |response| Ok(response.map_err(|status| member.error(status))?.blob));
        Ok(Base {
            start,
            blobs: blobs.boxed_local(),
            witness: witness.boxed_local(),
        })
    }

    async fn revision(&self) -> Result<i64> {
        let member = self.connect().await?;
        let status = in_time(member.status()).await??;
        Ok(status.header.unwrap_or_default().revision)
    }

    async fn report_loss(&self, request: ReportLossRequest) -> Result<ReportLossResponse> {
        let member = self.connect().await?;
        let call = async |channel| archive_client(channel).report_loss(request.clone()).await;
        Ok(in_time(member.call(call)).await??)
    }

    fn move_on(&self) {
        self.first.set(self.first.get().wrapping_add(1));
    }
}

async fn in_time<T>(work: impl Future<Output = T>) -> Result<T> {
    let done = tokio::time::timeout(ANSWER_TIMEOUT, work).await;
    done.map_err(|_| anyhow!("the member has not answered for {ANSWER_TIMEOUT:?}"))
}

fn explain(error: ClientError) -> anyhow::Error {
    let ClientError::Call { status, .. } = &error else {
        return error.into();
    };
    let advice = match status.code() {
        Code::Unimplemented => "it is etcd, or a release of Ballast without archives",
        Code::PermissionDenied | Code::InvalidArgument => {
            "the archiver needs root or a backup certificate, and a release of Ballast with archives"
        }
        _ => return error.into(),
    };
    anyhow!("{error}; {advice}")
}
