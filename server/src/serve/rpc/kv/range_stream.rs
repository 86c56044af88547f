//! Splits the response to a RangeStream call into parts that are all read at one revision.
//!
//! Promises: the parts add up to the response to a Range. Each waits for its own share of the
//! budget, and gives it back when it is written. The next part is read when the connection has
//! taken the last chunk of this one.
//!
//! etcd's client never retries this call, so a part waits much longer for memory than a Range.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::codec::encode_framed;
use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use ballast_storage::mvcc::{RangeOptions, RangeResult};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Response;
use http_body_util::{BodyStream, Full, StreamBody};
use pb::range_request::SortTarget;
use tonic::Status;
use tonic::body::Body;

use crate::request::admission::budget::{SMALL_RESPONSE_BYTES, Share, TINY_RESPONSE_BYTES};
use crate::request::admission::fair_share::Work;
use crate::request::held_body::HeldBody;
use crate::request::{Context, status};
use crate::serve::rpc::wire::direct::{response, success};
use crate::serve::rpc::wire::gzip::Uncompressed;
use crate::serve::rpc::wire::messages::status_frame;
use crate::state::apply;
use crate::state::auth::{Access, Epoch, Need, Principal};
use crate::telemetry::spans::Child;
use crate::transport::caller::Caller;
use crate::transport::net::last_read::LastRead;

/// Keys in the first part. Later parts adapt to the size of the previous one.
const STREAM_FIRST_KEYS: i64 = 10;
/// A part is read with fewer keys if it would be larger. The connection takes such a part whole and
/// without a copy, and writes it while the next is read.
const PART_BYTES_MAX: u64 = SMALL_RESPONSE_BYTES;
/// After a smaller part, the next has twice as many keys.
const PART_BYTES_MIN: u64 = PART_BYTES_MAX / 3;
/// How long a part waits for memory. That outlasts kube-apiserver's timeout for a list, a minute,
/// but not the five minutes for which it keeps a revision.
const MEMORY_WAIT_MAX: Duration = Duration::from_mins(2);

/// One call, between two parts.
struct Sender {
    context: Arc<Context>,
    caller: Caller,
    user: Principal,
    /// The whole range, as the client asked for it.
    asked: pb::RangeRequest,
    /// The epoch at which the caller's permission was last checked.
    checked: Option<Epoch>,
    /// The whole range is no more than a small list.
    is_small: bool,
    last_read: LastRead,
    parts: Parts,
    _span: Option<Child>,
}

pub(super) fn respond(
    context: Arc<Context>,
    caller: Caller,
    user: Principal,
    request: pb::RangeRequest,
    span: Option<Child>,
) -> Response<Body> {
    let usage = context.store.view().usage(&request.key, &request.range_end);
    let (is_small, last_read) = (
        usage.live_bytes <= SMALL_RESPONSE_BYTES,
        LastRead::default(),
    );
    let sender = Sender {
        context,
        caller,
        user,
        asked: request.clone(),
        checked: None,
        is_small,
        last_read: last_read.clone(),
        parts: Parts::new(request),
        _span: span,
    };

    // Each part is a body of its own, and so is the status that follows the last.
    let bodies = stream::unfold(Some(sender), |sender| async {
        let mut sender = sender?;
        let trailers = match sender.next_part().await {
            Ok(Some(part)) => return Some((part, Some(sender))),
            Ok(None) => Ok(success()),
            Err(status) => status_frame(&status),
        };
        Some((Body::new(StreamBody::new(stream::iter([trailers]))), None))
    });

    let mut response = response(Body::new(StreamBody::new(bodies.flat_map(BodyStream::new))));
    response.extensions_mut().insert(last_read);
    if !is_small {
        response.extensions_mut().insert(Uncompressed);
    }
    response
}

impl Sender {
    /// Returns `None` after the last part.
    async fn next_part(&mut self) -> Result<Option<Body>, Status> {
        if self.parts.done {
            return Ok(None);
        }
        let read = self.read_within_budget().await;

        // Users and roles may have changed since the last part.
        let epoch = self.context.auth.epoch();
        if self.checked.replace(epoch) != Some(epoch) {
            let need = Need::Range(Access::Read, &self.asked.key, &self.asked.range_end);
            self.context.authorize(&self.caller, need).await?;
        }

        let (encoded, share) = read?;
        let body = Body::new(Full::new(encoded));
        Ok(Some(match share {
            Some(share) => Body::new(HeldBody::new(body, share, self.last_read.clone())),
            None => body,
        }))
    }

    async fn read_within_budget(&mut self) -> Result<(Bytes, Option<Share>), Status> {
        let (context, account) = (&*self.context, &self.caller.account);
        let (mut share, mut bytes_max) = (None, TINY_RESPONSE_BYTES);
        loop {
            let request = self.parts.request.clone();
            let work = Work::Range(&request);
            let admission = context.wait_for_share(&self.caller, self.user.name(), work);
            let admission = admission.await?;
            let read = || self.parts.next(context, bytes_max);
            let next = if self.is_small {
                context.in_turn(&request, read).await
            } else {
                context.large_ranges.run(read).await
            };

            bytes_max = match next? {
                Next::Encoded(part) => return Ok((part, share)),
                Next::Needs { bytes } => bytes,
            };

            // A part that waits holds nothing that others need.
            drop((admission, share.take()));
            let budget = context.budget.waiting_up_to(MEMORY_WAIT_MAX);
            share = Some(if self.is_small && bytes_max <= SMALL_RESPONSE_BYTES {
                budget.take_small(bytes_max, account).await?
            } else {
                budget.take(bytes_max, account).await?
            });
            context.divide_memory();
        }
    }
}

/// Reads a range part by part. Each part is a separate read, so a compaction of the revision ends
/// the stream with an error.
struct Parts {
    /// The request for the next part.
    request: pb::RangeRequest,
    /// The client's limit on the number of keys.
    total: i64,
    /// The store's revision when the first part was read.
    revision: Option<i64>,
    sent: i64,
    done: bool,
}

/// The outcome of an attempt to read a part.
enum Next {
    Encoded(Bytes),
    /// The part is larger than the memory that it was given, and was not read.
    Needs {
        bytes: u64,
    },
}

impl Parts {
    fn new(mut request: pb::RangeRequest) -> Self {
        let total = match request.limit {
            ..=0 => i64::MAX,
            limit => limit,
        };
        if !is_one_part(&request) {
            request.limit = STREAM_FIRST_KEYS.min(total);
        }
        Self {
            request,
            total,
            revision: None,
            sent: 0,
            done: false,
        }
    }

    fn next(&mut self, context: &Context, bytes_max: u64) -> Result<Next, Status> {
        if is_one_part(&self.request) {
            return self.only_part(context, bytes_max);
        }

        let request = &mut self.request;
        let found = match read_part(context, request, bytes_max) {
            Err(ReadError::TooLarge { bytes }) => return Ok(Next::Needs { bytes }),
            found => found.map_err(status::from_read)?,
        };
        let revision = *self.revision.get_or_insert(found.revision);
        if request.revision <= 0 {
            request.revision = revision;
        }

        let more = found.count > found.kvs.len() as i64;
        self.sent += found.kvs.len() as i64;
        self.done = !more || self.sent == self.total;
        if let Some(last) = found.kvs.last() {
            request.key = [&last.key[..], b"\0"].concat().into();
        }

        let mut response = pb::RangeResponse {
            kvs: found.kvs,
            ..Default::default()
        };
        if self.done {
            let unsent = if more { count(context, request)? } else { 0 };
            response.header = Some(context.headers.at(revision));
            (response.more, response.count) = (more, self.sent + unsent);
        }

        let encoded = encode_part(response)?;
        if (encoded.len() as u64) < PART_BYTES_MIN {
            request.limit *= 2;
        }
        request.limit = request.limit.min(self.total - self.sent);
        Ok(Next::Encoded(encoded))
    }

    /// Answers as a Range does, unless that would not fit the member's memory.
    fn only_part(&mut self, context: &Context, bytes_max: u64) -> Result<Next, Status> {
        let allowed = context.budget.response_bytes_max();
        let mut response = match apply::range::range_within(
            &*context.store.view(),
            &self.request,
            bytes_max,
        ) {
            Err(ReadError::TooLarge { bytes }) if bytes > allowed => {
                return Err(Status::resource_exhausted(format!(
                    "ballast: a sorted RangeStream would hold over {allowed} bytes (half of --response-memory-bytes); sort in the client, or narrow the range"
                )));
            }
            Err(ReadError::TooLarge { bytes }) => return Ok(Next::Needs { bytes }),
            response => response.map_err(status::from_read)?,
        };

        let revision = response.header.map_or(0, |header| header.revision);
        response.header = Some(context.headers.at(revision));
        self.done = true;
        encode_part(response).map(Next::Encoded)
    }
}

/// A sort target without an order sorts in ascending order, which needs all keys at once. etcd
/// sorts each part by itself, and then repeats some keys and leaves out others.
fn is_one_part(request: &pb::RangeRequest) -> bool {
    request.count_only || request.sort_target != SortTarget::Key as i32
}

/// Lowers the request's limit until the part has a size that is allowed, and fails with `TooLarge`
/// if that is over `bytes_max`. The index has the sizes, so nothing is read for such a part.
fn read_part(
    context: &Context,
    request: &mut pb::RangeRequest,
    bytes_max: u64,
) -> Result<RangeResult, ReadError> {
    let view = context.store.view();
    loop {
        let allowed = match request.limit {
            1 => u64::MAX,
            _ => PART_BYTES_MAX,
        };
        let options = RangeOptions {
            revision: request.revision,
            limit: request.limit as usize,
            count_only: false,
            keys_only: request.keys_only,
            bytes_max: allowed.min(bytes_max),
            may_cut_count: true,
        };
        match view.range(&request.key, &request.range_end, &options) {
            Err(ReadError::TooLarge { bytes }) if bytes > allowed => request.limit /= 2,
            found => return found,
        }
    }
}

fn count(context: &Context, request: &pb::RangeRequest) -> Result<i64, Status> {
    let counting = pb::RangeRequest {
        count_only: true,
        ..request.clone()
    };
    let answer = apply::range::range(&*context.store.view(), &counting);
    Ok(answer.map_err(status::from_read)?.count)
}

fn encode_part(range_response: pb::RangeResponse) -> Result<Bytes, Status> {
    encode_framed(&pb::RangeStreamResponse {
        range_response: Some(range_response),
    })
}
