//! Takes a report of lost writes, and a person's acceptance of that loss.
//!
//! Promises: a report accepts nothing. Unless the person insists, no loss is accepted while the
//! store would serve a revision again that clients have seen.

use ballast_api::ballast::v1::{
    AcceptLossRequest, AcceptLossResponse, Losses, ReportLossRequest, ReportLossResponse,
};
use ballast_text::loss::{describe, restart_above};
use tonic::Status;

use crate::request::Context;
use crate::transport::caller::Caller;

const ARCHIVE_BYTES_MAX: usize = 1024;
const TIMELINE_BYTES_MAX: usize = 64;

pub(super) async fn report(
    context: &Context,
    caller: &Caller,
    request: ReportLossRequest,
) -> Result<ReportLossResponse, Status> {
    // An archiver asks every few seconds while a loss lasts, which would flood the audit log.
    let mut news = request.news.unwrap_or_default();
    if let Some(loss) = news.losses.first() {
        let action = format!("revision:{}", loss.seen_revision);
        context.administer(caller, &action).await?;
    } else {
        context.require_admin(caller).await?;
    }
    if request.cluster_id != context.cluster.cluster_id.0 {
        let text = "ballast: the report concerns another cluster";
        return Err(Status::failed_precondition(text));
    }

    for loss in &mut news.losses {
        shorten(&mut loss.archive, ARCHIVE_BYTES_MAX);
        shorten(&mut loss.timeline, TIMELINE_BYTES_MAX);
        (loss.time_ms, loss.accepted) = (super::now_ms(), false);
    }
    for timeline in &mut news.timelines {
        shorten(timeline, TIMELINE_BYTES_MAX);
    }

    // A member that is cut off could neither tell the others nor answer for them.
    context.catch_up().await?;
    context.losses.learn(news).await;
    context.share_losses().await;
    let origin = context.raft.origin();
    Ok(ReportLossResponse {
        known: Some(context.losses.get()),
        began_empty: origin.is_some_and(|origin| origin.digest == 0),
    })
}

pub(super) async fn accept(
    context: &Context,
    caller: &Caller,
    request: AcceptLossRequest,
) -> Result<AcceptLossResponse, Status> {
    let action = format!("keep_revision:{}", request.keep_revision);
    context.administer(caller, &action).await?;
    context.catch_up().await?;
    context.share_losses().await;

    let mut accepted = context.losses.unaccepted();
    let revision = context.store.view().revision();
    let seen = accepted.iter().map(|loss| loss.seen_revision).max();
    if let Some(seen) = seen.filter(|seen| revision < *seen && !request.keep_revision) {
        return Err(Status::failed_precondition(format!(
            "ballast: the store is at revision {revision}, but {}. Or repeat this command once the \
             store has passed that revision. Or add --keep-revision, and restart every client",
            restart_above(seen)
        )));
    }

    for loss in &mut accepted {
        loss.accepted = true;
        tracing::info!(what = describe(loss), "a loss of writes was accepted");
    }
    let news = Losses {
        losses: accepted.clone(),
        ..Losses::default()
    };
    context.losses.learn(news).await;
    context.share_losses().await;
    Ok(AcceptLossResponse { accepted })
}

fn shorten(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
}
