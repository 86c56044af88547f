//! Joins append requests that have arrived together.
//!
//! openraft takes only 64 requests before the first of them is synced. A leader sends most entries
//! in a request of their own, so a follower with a slow disk would take 64 writes for each sync.

use ballast_api::ballastpeerpb as pb;
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;

/// A request of this size takes no further one.
const MERGED_BYTES_MAX: usize = 256 << 10;

/// Never waits for a request in order to join it.
pub(super) fn merge_appends<S>(requests: S) -> impl Stream<Item = pb::AppendRequest>
where
    S: Stream<Item = pb::AppendRequest>,
{
    let requests = Box::pin(requests.peekable());
    futures::stream::unfold(requests, |mut requests| async move {
        let mut merged = requests.next().await?;
        let mut bytes = merged.encoded_len();
        while bytes < MERGED_BYTES_MAX {
            let next = requests.as_mut().next_if(|next| continues(&merged, next));
            let Some(mut next) = next.now_or_never().flatten() else {
                break;
            };
            bytes += next.encoded_len();
            merged.entries.append(&mut next.entries);
            merged.committed = next.committed;
        }
        Some((merged, requests))
    })
}

fn continues(first: &pb::AppendRequest, next: &pb::AppendRequest) -> bool {
    let position = |&pb::Entry { term, index, .. }| pb::LogPosition { term, index };
    let last = first.entries.last().map(position).or(first.previous);
    next.vote == first.vote && next.previous == last && next.previous_checksum.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(previous: u64, last: u64, committed: u64, bytes: usize) -> pb::AppendRequest {
        let at = |index| Some(pb::LogPosition { term: 1, index });
        let entry = |index| pb::Entry {
            term: 1,
            index,
            kind: 0,
            payload: vec![0; bytes].into(),
        };
        pb::AppendRequest {
            previous: at(previous),
            committed: at(committed),
            entries: (previous + 1..=last).map(entry).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn only_requests_that_continue_one_another_are_joined_up_to_a_size() {
        let other_leader = pb::AppendRequest {
            vote: Some(pb::Vote::default()),
            ..request(11, 12, 4, 1)
        };
        let arrived = [
            request(1, 2, 1, 1),
            request(2, 2, 2, 1),
            request(2, 5, 3, 1),
            request(8, 9, 3, MERGED_BYTES_MAX),
            request(9, 11, 4, 1),
            other_leader,
        ];
        let expected = [&[request(1, 5, 3, 1)], &arrived[3..]].concat();
        let open = futures::stream::iter(arrived).chain(futures::stream::pending());
        let merged = merge_appends(open).take(expected.len()).collect::<Vec<_>>();
        assert_eq!(merged.now_or_never(), Some(expected));
    }
}
