//! Serves DeleteRange. Many previous values are not collected by apply, but read afterwards, in
//! pieces, at the revision before the delete.
//!
//! Promises: the wait for memory comes before the delete, so a refusal has no effect. A compaction
//! waits for the pieces as it does for those of a range, however soon it follows the delete.

use std::sync::Arc;

use ballast_api::etcdserverpb as pb;
use tonic::Status;

use super::Context;
use super::admission::budget::SMALL_RESPONSE_BYTES;
use super::pieces::{HELD_BYTES, Outline};
use super::propose::Checked;
use super::read::{Answer, Answered};
use crate::state::apply::demand::Part;
use crate::state::apply::selection::select;
use crate::state::apply::waiters::Wanted;
use crate::state::auth::{Access, Need, Principal};
use crate::telemetry::metrics::RANGES;
use crate::transport::caller::Caller;

impl Context {
    /// Replicates the delete of a caller that `authorize` has admitted as `user`.
    pub(crate) async fn delete_range(
        &self,
        caller: &Caller,
        user: Principal,
        request: pb::DeleteRangeRequest,
    ) -> Answered<pb::DeleteRangeResponse> {
        if request.prev_kv && !request.range_end.is_empty() {
            self.catch_up().await?;
            if Part::Delete(&request).reached_bytes(&self.store.view()) > SMALL_RESPONSE_BYTES {
                // Boxed, so that small deletes do not carry this future.
                return Box::pin(self.delete_in_pieces(caller, user, request)).await;
            }
        }
        let (response, share) = self.write(caller, request, Checked::user(user)).await?;
        Ok(Answer::Whole(response, share))
    }

    async fn delete_in_pieces(
        &self,
        caller: &Caller,
        user: Principal,
        mut request: pb::DeleteRangeRequest,
    ) -> Answered<pb::DeleteRangeResponse> {
        let share = self.budget.take(HELD_BYTES, &caller.account).await?;
        request.prev_kv = false;
        let kept = Arc::default();
        let wanted = Some(Wanted::StoreBefore(Arc::clone(&kept)));
        let checked = Checked {
            wanted,
            ..Checked::user(user)
        };
        let (response, _) = self.write(caller, request.clone(), checked).await?;
        RANGES.inc();
        if response.deleted == 0 {
            return Ok(Answer::Whole(response, None));
        }
        let revision = response.header.map_or(0, |header| header.revision);
        // Not Unavailable: a client must not repeat a delete that has taken effect.
        let lost = |why: &str| {
            Status::aborted(format!(
                "ballast: the keys were deleted at revision {revision}, but their previous values were not sent: {why}"
            ))
        };
        let pieces = async {
            let need = Need::Range(Access::Read, &request.key, &request.range_end);
            self.authorize(caller, need).await?;

            let before = kept.lock().take();
            let before = before.expect("apply keeps the store before it answers a delete");
            let deleted = pb::RangeRequest {
                key: request.key,
                range_end: request.range_end,
                ..Default::default()
            };
            let selected = self.large_ranges.run(|| select(&before.view, &deleted, 0));
            let (_, selection) = selected.await.map_err(super::status::from_read)?;
            let outline = Outline::of_delete(&response, selection);
            share.shrink_to(outline.buffer_bytes());
            self.read_in_pieces(outline, share, &caller.account, lost("they were cut off"))
        };
        let pieces = pieces.await.map_err(|status| lost(status.message()))?;
        Ok(Answer::InPieces(pieces))
    }
}
