//! Takes a report of lost writes, and a person's acceptance of that loss.
//!
//! Promises: a report accepts nothing. Unless the person insists, no loss is accepted while the
//! store would serve a revision again that clients have seen. Only a new report of the store's own
//! writes stops the store.

use ballast_api::ballast::v1::{
    AcceptLossRequest, AcceptLossResponse, Loss, Losses, ReportLossRequest, ReportLossResponse,
};
use ballast_text::loss::{KEEP_REVISION, describe, restart_above};
use tonic::Status;

use crate::request::Context;
use crate::request::losses::Uptime;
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

    // A member that is cut off could neither tell the others nor answer for them.
    context.catch_up().await?;

    // The report may be new only to this member. And any one member may be able to show that the
    // writes of a timeline were a clone's, so each is asked about those.
    let mut uptimes = vec![context.uptime()];
    if news.losses.iter().any(|loss| loss.own_end.is_some()) {
        uptimes.extend(context.share_losses().await);
    } else if !news.losses.is_empty() {
        context.ask_for_losses().await;
    }

    let store = Reported {
        known: context.losses.get(),
        revision: context.store.view().revision(),
        uptimes,
    };
    for loss in &mut news.losses {
        shorten(&mut loss.archive, ARCHIVE_BYTES_MAX);
        shorten(&mut loss.timeline, TIMELINE_BYTES_MAX);
        loss.stops = store.must_stop_for(loss);
        (loss.time_ms, loss.accepted, loss.own_end) = (super::now_ms(), false, None);
    }
    for timeline in &mut news.timelines {
        shorten(timeline, TIMELINE_BYTES_MAX);
    }

    context.learn_losses(news).await;
    context.share_losses().await;
    let origin = context.raft.origin();
    Ok(ReportLossResponse {
        known: Some(context.losses.get()),
        began_empty: origin.is_some_and(|origin| origin.digest == 0),
    })
}

/// The store as a report finds it.
struct Reported {
    known: Losses,
    revision: i64,
    /// Of each member that has answered, including this one.
    uptimes: Vec<Uptime>,
}

impl Reported {
    /// Whether the report is new, and shows that the store would repeat revisions of its own.
    fn must_stop_for(&self, loss: &Loss) -> bool {
        if self.revision >= loss.seen_revision || self.has_heard_of(loss) {
            return false;
        }
        // The operator compares only what one cluster has answered.
        if loss.timeline.is_empty() {
            return true;
        }

        // Without an end, nothing tells the store's own writes from a clone's.
        let Some(end) = &loss.own_end else {
            return false;
        };

        // Another store's timeline is unknown here, and a restored directory knows none at all. If
        // the store has been told of a timeline before, it has written nothing to that one since.
        let mut earlier_losses = self.known.losses.iter();
        let is_own = self.known.timelines.contains(&end.timeline)
            && !earlier_losses.any(|earlier| earlier.timeline == end.timeline);

        // A clone can extend one of this store's timelines. But a member that ran meanwhile, in
        // touch with a leader, has not gone back, so writes that it lacks were never the store's.
        let ran_without_them =
            |member: &Uptime| member.since_ms < end.time_ms && member.revision < loss.seen_revision;
        let is_of_clone = self.uptimes.iter().any(ran_without_them);

        // A later timeline is no evidence alone, because a clone or a drill can begin one too.
        is_own && !is_of_clone && self.revision < end.revision
    }

    /// The operator and the archiver may both report one loss, and a person chooses only once.
    fn has_heard_of(&self, loss: &Loss) -> bool {
        self.known.losses.iter().any(|earlier| {
            let is_other_witness = earlier.timeline.is_empty() != loss.timeline.is_empty();
            earlier.seen_revision == loss.seen_revision
                && (earlier.timeline == loss.timeline || (earlier.accepted && is_other_witness))
        })
    }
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
            "ballast: the store is at revision {revision}, but {}. Or run {KEEP_REVISION}",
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
    context.learn_losses(news).await;
    context.share_losses().await;
    Ok(AcceptLossResponse { accepted })
}

fn shorten(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
}
