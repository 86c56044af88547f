//! Splits the response to a RangeStream call into parts that are all read at one revision.
//!
//! Promises: the parts add up to the response to a Range. Each waits for its own share of the
//! budget, and gives it back when it is written. The next part is read when the connection has
//! taken the last chunk of this one.
//!
//! etcd's client never retries this call, so a part waits much longer for memory than a Range.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::codec::{begin_frame, encode_framed};
use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use ballast_storage::mvcc::View;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Response;
use http_body_util::{BodyStream, Full, StreamBody};
use pb::range_request::SortTarget;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::Status;
use tonic::body::Body;

use crate::request::admission::budget::{SMALL_RESPONSE_BYTES, Share, TINY_RESPONSE_BYTES};
use crate::request::admission::fair_share::Work;
use crate::request::held_body::HeldBody;
use crate::request::pieces::KVS;
use crate::request::{Context, status};
use crate::serve::rpc::wire::direct::{response, success};
use crate::serve::rpc::wire::gzip::Uncompressed;
use crate::serve::rpc::wire::messages::status_frame;
use crate::state::apply;
use crate::state::apply::selection::{Selection, field_bytes, select_part};
use crate::state::auth::{Access, Epoch, Need, Principal};
use crate::telemetry::spans::Child;
use crate::transport::caller::Caller;
use crate::transport::net::last_read::LastRead;

/// Keys in the first part, as in etcd.
const FIRST_PART_KEYS: i64 = 10;
/// The keys of a part take at most this much, unless it has only one. The connection takes such a
/// part whole and without a copy, and writes it while the next is read.
const PART_BYTES_MAX: u64 = SMALL_RESPONSE_BYTES / 2;
/// The number of the only field of `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;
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
        parts: Parts::new(request, usage.live.into()),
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
            let request = self.parts.likely_request();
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
    /// The request for the keys that are left.
    request: pb::RangeRequest,
    /// The number of keys in the range when the call began.
    range_keys: i64,
    /// The number of keys in the last part.
    last_keys: i64,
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
    fn new(mut request: pb::RangeRequest, range_keys: i64) -> Self {
        if request.limit <= 0 && !is_one_part(&request) {
            request.limit = i64::MAX;
        }
        Self {
            request,
            range_keys,
            last_keys: FIRST_PART_KEYS,
            revision: None,
            sent: 0,
            done: false,
        }
    }

    /// A request that costs about as much as the next part.
    fn likely_request(&self) -> pb::RangeRequest {
        let mut request = self.request.clone();
        if !is_one_part(&request) {
            request.limit = request.limit.min(self.last_keys);
        }
        request
    }

    fn next(&mut self, context: &Context, bytes_max: u64) -> Result<Next, Status> {
        if is_one_part(&self.request) {
            return self.only_part(context, bytes_max);
        }

        // A call that names no revision must not lose its first part to a compaction.
        let store = &context.store;
        let _cursor = (self.sent == 0).then(|| store.cursor(store.view().revision() + 1));

        // The index has the sizes, so nothing is read for a part that must wait for memory.
        let view = store.view();
        let asked = match self.sent {
            0 => &self.likely_request(),
            _ => &self.request,
        };
        let (selection, next_key) = select_part(&view, asked, PART_BYTES_MAX, self.range_keys)
            .map_err(status::from_read)?;
        let bytes = selection.bytes;
        if bytes > bytes_max {
            return Ok(Next::Needs { bytes });
        }

        let revision = *self.revision.get_or_insert(view.revision());
        self.last_keys = selection.count as i64;
        self.sent += self.last_keys;
        self.request.limit -= self.last_keys;
        self.request.revision = selection.at;
        let more = next_key.is_some();
        if let Some(next_key) = next_key {
            self.request.key = next_key;
        }

        let mut rest = pb::RangeResponse::default();
        self.done = !more || self.request.limit == 0;
        if self.done {
            let unsent = if more {
                count(&view, &self.request)?
            } else {
                0
            };
            rest.header = Some(context.headers.at(revision));
            (rest.more, rest.count) = (more, self.sent + unsent);
        }
        read_part(&view, selection, &rest).map(Next::Encoded)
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
        let range_response = Some(response);
        encode_framed(&pb::RangeStreamResponse { range_response }).map(Next::Encoded)
    }
}

/// A sort target without an order sorts in ascending order, which needs all keys at once. etcd
/// sorts each part by itself, and then repeats some keys and leaves out others.
fn is_one_part(request: &pb::RangeRequest) -> bool {
    request.count_only || request.sort_target != SortTarget::Key as i32
}

/// Reads the keys straight into a message, which ends with the fields of `rest`.
fn read_part(
    view: &View,
    mut selection: Selection,
    rest: &pb::RangeResponse,
) -> Result<Bytes, Status> {
    let response_bytes = selection.bytes as usize + rest.encoded_len();
    let mut part = begin_frame(field_bytes(response_bytes))?;
    encode_key(RANGE_RESPONSE, WireType::LengthDelimited, &mut part);
    encode_varint(response_bytes as u64, &mut part);

    let end = part.len() + response_bytes;
    (selection.read(view, KVS, usize::MAX, &mut part)).map_err(status::from_read)?;
    rest.encode_raw(&mut part);

    // The client would take a message of another length for other keys.
    if part.len() != end {
        return Err(Status::internal(
            "ballast: a record differs in size from its entry in the index",
        ));
    }
    Ok(part.into())
}

fn count(view: &View, request: &pb::RangeRequest) -> Result<i64, Status> {
    let counting = pb::RangeRequest {
        count_only: true,
        ..request.clone()
    };
    let answer = apply::range::range(view, &counting);
    Ok(answer.map_err(status::from_read)?.count)
}
