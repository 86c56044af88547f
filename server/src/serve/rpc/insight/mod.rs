//! Implements `ballast.v1.Insight`: usage by prefix, writers, changes, defragmentation status.
//!
//! Every method requires an administrator. `caller.rs` keeps maintenance certificates from
//! `Changes`, and they get `Usage` only by resource.

mod changes;
mod resources;
mod usage;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballast::v1::running_defragment::Phase;
use ballast_api::ballast::v1::{self, insight_server::Insight};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::ResponseHeader;
use ballast_storage::mvcc::DefragPhase;
use tonic::{Request, Response, Status};

use super::wire::require_leader;
use crate::request::{Context, call};
use crate::runtime::clock;
use crate::state::insight::Writer;
use crate::state::insight::meter::{METERS_MAX, Meters, Tally, Writes};
use crate::transport::caller::{Caller, Scope};

const WINDOW_MS_MAX: usize = 60_000;
const WRITERS_WINDOW_MS_DEFAULT: u32 = 1_000;
const ROWS_DEFAULT: usize = 100;
/// This many of the longest prefixes fit in 4 MiB, the default limit of gRPC clients.
const ROWS_MAX: usize = 5_000;

/// The Insight service.
#[derive(Clone, Debug)]
pub(super) struct InsightService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Insight for InsightService {
    async fn usage(
        &self,
        request: Request<v1::UsageRequest>,
    ) -> Result<Response<v1::UsageResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        self.context.require_admin(&caller).await?;
        if caller.scope != Scope::Full && !request.by_resource {
            let refusal = Error::PermissionDenied.into();
            return Err(self
                .context
                .deny(&caller, caller.method, refusal, String::new));
        }
        usage::report(&self.context, &request)
            .await
            .map(Response::new)
    }

    async fn writers(
        &self,
        request: Request<v1::WritersRequest>,
    ) -> Result<Response<v1::WritersResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        self.context.require_admin(&caller).await?;
        let limit = row_limit(request.limit)?;
        let window_ms = match request.window_ms {
            0 => WRITERS_WINDOW_MS_DEFAULT,
            given => given,
        };
        let (tally, window_seconds) =
            measure(&self.context, &self.context.insight.writers, (), window_ms).await?;
        let mut writers: Vec<_> = tally.named.into_iter().collect();
        let size = |writes: &Writes| {
            Reverse(if request.by_requests {
                writes.count
            } else {
                writes.bytes
            })
        };
        writers.sort_by(|a, b| (size(&a.1), &a.0).cmp(&(size(&b.1), &b.0)));
        let mut others = tally.unnamed;
        for (_, writes) in writers.drain(limit.min(writers.len())..) {
            others += writes;
        }
        Ok(Response::new(v1::WritersResponse {
            header: Some(header(&self.context)),
            writers: writers.into_iter().map(writer_row).collect(),
            others: Some(writer_row((Writer::default(), others))),
            window_seconds,
        }))
    }

    type ChangesStream = changes::Responses;

    async fn changes(
        &self,
        request: Request<v1::ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let requires_leader = require_leader::is_requested(request.metadata().as_ref());
        let (caller, request) = Caller::split(request)?;
        self.context.require_admin(&caller).await?;
        let stream = changes::open(Arc::clone(&self.context), caller, request, requires_leader);
        stream.await.map(Response::new)
    }

    async fn defragment_status(
        &self,
        request: Request<v1::DefragmentStatusRequest>,
    ) -> Result<Response<v1::DefragmentStatusResponse>, Status> {
        self.context.require_admin(&Caller::of(&request)?).await?;
        let Context {
            store,
            defragmenter,
            ..
        } = &*self.context;
        let since = |moment| clock::now().duration_since(moment).as_secs_f64();
        let running = defragmenter.running().zip(store.defrag_progress());
        let running = running.map(|((cause, started), progress)| v1::RunningDefragment {
            cause: cause.name().to_owned(),
            seconds: since(started),
            phase: i32::from(match progress.phase {
                DefragPhase::Copy => Phase::Copy,
                DefragPhase::CatchUp => Phase::CatchUp,
                DefragPhase::CleanUp => Phase::CleanUp,
            }),
            copied_bytes: progress.copied_bytes,
            total_bytes: progress.total_bytes,
        });
        let last = defragmenter.finished().map(|run| {
            let mut last = v1::FinishedDefragment {
                cause: run.cause.name().to_owned(),
                seconds_ago: since(run.at),
                ..Default::default()
            };
            match run.outcome {
                Ok(report) => {
                    last.seconds = report.took.as_secs_f64();
                    last.db_size_before = report.before.allocated;
                    last.db_size_after = report.after.allocated;
                }
                Err(error) => last.error = error.to_string(),
            }
            last
        });
        let sizes = store.sizes();
        Ok(Response::new(v1::DefragmentStatusResponse {
            header: Some(header(&self.context)),
            running,
            last,
            db_size: sizes.allocated,
            db_size_in_use: sizes.in_use,
        }))
    }
}

fn header(context: &Context) -> ResponseHeader {
    context.headers.at(context.store.view().revision())
}

fn writer_row((writer, writes): (Writer, Writes)) -> v1::Writer {
    v1::Writer {
        user: writer.user,
        common_name: writer.common_name.as_deref().unwrap_or_default().to_owned(),
        host: writer
            .host
            .map_or_else(String::new, |host| host.to_string()),
        requests: writes.count,
        bytes: writes.bytes,
    }
}

/// Counts writes for a while. Also returns the seconds that this really took.
async fn measure<Rule, Name: Default>(
    context: &Context,
    meters: &Meters<Rule, Name>,
    rule: Rule,
    window_ms: u32,
) -> Result<(Tally<Name>, f64), Status> {
    if at_most("window_ms", window_ms as usize, WINDOW_MS_MAX)? == 0 {
        return Ok((Tally::default(), 0.0));
    }
    let meter = meters.start(rule).ok_or_else(|| {
        Status::resource_exhausted(format!(
            "ballast: {METERS_MAX} measurements are already running"
        ))
    })?;
    let started = clock::now();
    let window = Duration::from_millis(window_ms.into());
    call::with(|call| call.expect_wait(window));
    let window = tokio::time::sleep(window);
    let waited = context.insight.stopping.run_until_cancelled(window).await;
    waited.ok_or(Error::Stopped)?;
    Ok((meter.finish(), (clock::now() - started).as_secs_f64()))
}

fn row_limit(limit: u32) -> Result<usize, Status> {
    match limit {
        0 => Ok(ROWS_DEFAULT),
        limit => at_most("limit", limit as usize, ROWS_MAX),
    }
}

fn at_most(what: &str, value: usize, max: usize) -> Result<usize, Status> {
    if value > max {
        let text = format!("ballast: {what} is {value}, but may be at most {max}");
        return Err(Status::invalid_argument(text));
    }
    Ok(value)
}

/// Decodes an enum field. prost's getters would replace an unknown value with the default.
fn known<E: TryFrom<i32>>(what: &str, value: i32) -> Result<E, Status> {
    E::try_from(value)
        .map_err(|_| Status::invalid_argument(format!("ballast: unknown {what} {value}")))
}
