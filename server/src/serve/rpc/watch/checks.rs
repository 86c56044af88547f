//! Keeps a watch stream's requests in order while some of them wait for the leader.
//!
//! A member that would refuse a create request first catches up, in case it has not heard of a new
//! permission. The checks of a stream run together and share those round trips, so a thousand
//! refusals delay the requests behind them no longer than one does.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use ballast_api::etcdserverpb as pb;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use pb::watch_request::RequestUnion;
use tonic::Status;

use crate::request;
use crate::state::auth::{Access, Need, Principal};
use crate::transport::caller::Caller;
use crate::transport::net::account::{Account, Charge};

const WAITING_MAX: usize = 1024;
/// An estimate of the memory of a request that waits, without its message.
const CHECK_BYTES: usize = 4096;

/// A request that is ready to be carried out.
pub(super) enum Checked {
    Create(pb::WatchCreateRequest, Principal),
    RefusedCreate(Status),
    Cancel { watch_id: i64 },
    Progress,
}

/// The requests of one stream that wait for their own check, or behind another's.
pub(super) struct Checks {
    /// `None` only in tests that run a hub without a member.
    member: Option<Arc<request::Context>>,
    waiting: FuturesOrdered<BoxFuture<'static, (Checked, Charge)>>,
}

impl Checks {
    pub(super) fn new(member: Option<Arc<request::Context>>) -> Self {
        Self {
            member,
            waiting: FuturesOrdered::new(),
        }
    }

    /// Whether the stream may read another request.
    pub(super) fn has_room(&self, account: &Account) -> bool {
        self.waiting.is_empty() || (self.waiting.len() < WAITING_MAX && account.admit().is_ok())
    }

    /// Returns the request if it can be carried out at once. Otherwise [`Self::next`] returns it.
    pub(super) fn submit(&mut self, request: RequestUnion, caller: &Caller) -> Option<Checked> {
        let bytes = CHECK_BYTES + request.encoded_len();
        let check = match self.check_locally(request, caller) {
            Ok(checked) if self.waiting.is_empty() => return Some(checked),
            Ok(checked) => ready(checked).boxed(),
            Err(final_check) => final_check,
        };

        let charge = caller.account.charge(bytes);
        self.waiting
            .push_back(check.map(|checked| (checked, charge)).boxed());
        None
    }

    /// The oldest request that waits, once it is checked.
    pub(super) fn next(&mut self, cx: &mut Context<'_>) -> Option<Checked> {
        if self.waiting.is_empty() {
            return None;
        }
        match self.waiting.poll_next_unpin(cx) {
            Poll::Ready(Some((checked, _))) => Some(checked),
            Poll::Ready(None) | Poll::Pending => None,
        }
    }

    /// If this member's own state would refuse the request, returns a check that is final.
    fn check_locally(
        &self,
        request: RequestUnion,
        caller: &Caller,
    ) -> Result<Checked, BoxFuture<'static, Checked>> {
        let create = match request {
            RequestUnion::CreateRequest(create) => create,
            RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }) => {
                return Ok(Checked::Cancel { watch_id });
            }
            RequestUnion::ProgressRequest(_) => return Ok(Checked::Progress),
        };
        let Some(member) = &self.member else {
            return Ok(Checked::Create(create, Principal::Server));
        };
        if let Ok(user) = member.authorize_locally(caller, need(&create)) {
            return Ok(Checked::Create(create, user));
        }

        let (member, caller) = (Arc::clone(member), caller.clone());
        Err(Box::pin(async move {
            match member.authorize(&caller, need(&create)).await {
                Ok(user) => Checked::Create(create, user),
                Err(status) => Checked::RefusedCreate(status),
            }
        }))
    }
}

fn need(create: &pb::WatchCreateRequest) -> Need<'_> {
    Need::Range(Access::Read, &create.key, &create.range_end)
}
