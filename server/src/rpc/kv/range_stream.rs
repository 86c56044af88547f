//! Splits the response to a RangeStream call into parts that are all read at one revision.

use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use crate::apply::{self, demand};
use crate::auth::{Access, Need};
use crate::caller::Caller;
use crate::context::budget::{Share, TINY_RESPONSE_BYTES};
use crate::context::fair_share::Work;
use crate::context::{Context, status};

/// Keys in the first part. Later parts adapt to the size of the previous one.
const STREAM_FIRST_KEYS: i64 = 10;
/// A part is read with fewer keys if it would exceed this multiple of `--max-request-bytes`.
const PART_FACTOR_MAX: u64 = 4;

type Part = Result<pb::RangeStreamResponse, Status>;

/// Waits until the budget has room for the stream's largest part. None if all parts are small.
pub(super) async fn take_share(
    context: &Context,
    caller: &Caller,
    request: &pb::RangeRequest,
) -> Result<Option<Share>, Status> {
    let reached = demand::Part::Range(request).reached_bytes(&context.store.view());
    if request.count_only || reached <= TINY_RESPONSE_BYTES {
        return Ok(None);
    }
    let bytes = reached.min(part_bytes_max(context));
    let share = context.budget.take(bytes, &caller.account).await?;
    context.divide_memory();
    Ok(Some(share))
}

fn part_bytes_max(context: &Context) -> u64 {
    PART_FACTOR_MAX * context.limits.request_bytes_max as u64
}

/// Reads and sends the parts. A client that stops reading holds at most two parts and no thread.
pub(super) async fn send_parts(
    context: &Context,
    caller: &Caller,
    user: &str,
    request: pb::RangeRequest,
    parts: &mpsc::Sender<Part>,
) {
    let (key, range_end) = (request.key.clone(), request.range_end.clone());
    let need = Need::Range(Access::Read, &key, &range_end);
    let mut checked = None;
    let mut reading = Parts::new(request);
    while let Ok(slot) = parts.reserve().await {
        let part = async {
            let work = Work::Range(&reading.request);
            let _admission = context.wait_for_share(caller, user, work).await?;
            context.large_ranges.run(|| reading.next(context)).await
        };
        let Some(mut part) = part.await.transpose() else {
            return;
        };
        let epoch = context.auth.epoch();
        if checked.replace(epoch) != Some(epoch) {
            part = context.authorize(caller, need).await.and(part);
        }
        let is_error = part.is_err();
        slot.send(part);
        if is_error || reading.done {
            return;
        }
    }
}

fn count_part(
    context: &Context,
    request: &pb::RangeRequest,
) -> Result<pb::RangeStreamResponse, Status> {
    let answer = apply::range::range(&*context.store.view(), request).map_err(status::from_read)?;
    let revision = answer.header.map_or(0, |header| header.revision);
    Ok(part(pb::RangeResponse {
        header: Some(context.headers.at(revision)),
        count: answer.count,
        ..Default::default()
    }))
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

impl Parts {
    fn new(mut request: pb::RangeRequest) -> Self {
        let total = match request.limit {
            ..=0 => i64::MAX,
            limit => limit,
        };
        // As in etcd, a negative limit returns the whole range in one part, here only if it fits.
        if !request.count_only && request.limit >= 0 {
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

    /// Returns `None` after the last part.
    fn next(&mut self, context: &Context) -> Result<Option<pb::RangeStreamResponse>, Status> {
        if self.done {
            return Ok(None);
        }
        if self.request.count_only {
            self.done = true;
            return count_part(context, &self.request).map(Some);
        }
        let request = &mut self.request;
        let answer = read_part(context, request).map_err(status::from_read)?;
        let head = answer.header.map_or(0, |header| header.revision);
        let revision = *self.revision.get_or_insert(head);
        if request.revision == 0 {
            request.revision = revision;
        }
        let bytes: usize = answer.kvs.iter().map(Message::encoded_len).sum();
        let next = answer.kvs.last().map(|kv| {
            let mut next = kv.key.to_vec();
            next.push(0);
            next
        });
        self.sent += answer.kvs.len() as i64;
        self.done = !answer.more || self.sent == self.total || next.is_none();
        let mut response = pb::RangeResponse {
            kvs: answer.kvs,
            ..Default::default()
        };
        if self.done {
            response.header = Some(context.headers.at(revision));
            response.more = answer.more;
            // The count covers the whole range: the keys sent, plus those after the last key sent.
            // With a sort target but no order, each part is sorted separately, so the last key need
            // not be the greatest. etcd counts the same way.
            response.count = self.sent;
            if let (true, Some(next)) = (answer.more, &next) {
                response.count += count_from(context, request, next)?;
            }
        }
        if let (false, Some(next)) = (self.done, next) {
            request.key = next.into();
            let target = context.limits.request_bytes_max;
            if bytes < target / 2 {
                request.limit *= 2;
            } else if bytes > target * 2 {
                request.limit = (request.limit / 2).max(1);
            }
            request.limit = request.limit.min(self.total - self.sent);
        }
        Ok(Some(part(response)))
    }
}

/// Lowers the request's limit until the part fits. The index has the sizes, so nothing is read for
/// a part that is too large.
fn read_part(
    context: &Context,
    request: &mut pb::RangeRequest,
) -> Result<pb::RangeResponse, ReadError> {
    loop {
        let bytes_max = match request.limit {
            1 => 0,
            _ => part_bytes_max(context),
        };
        match apply::range::range_within(&*context.store.view(), request, bytes_max) {
            Err(ReadError::TooLarge { .. }) if request.limit < 0 => {
                request.limit = STREAM_FIRST_KEYS;
            }
            Err(ReadError::TooLarge { .. }) => request.limit /= 2,
            answer => return answer,
        }
    }
}

/// Counts the keys of the range from `next` on.
fn count_from(context: &Context, request: &pb::RangeRequest, next: &[u8]) -> Result<i64, Status> {
    let rest = pb::RangeRequest {
        key: Bytes::copy_from_slice(next),
        range_end: request.range_end.clone(),
        revision: request.revision,
        count_only: true,
        ..Default::default()
    };
    let answer = apply::range::range(&*context.store.view(), &rest).map_err(status::from_read)?;
    Ok(answer.count)
}

fn part(range_response: pb::RangeResponse) -> pb::RangeStreamResponse {
    pb::RangeStreamResponse {
        range_response: Some(range_response),
    }
}
