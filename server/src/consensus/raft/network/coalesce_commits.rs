//! Briefly delays requests that carry only a commit index, so that the next entries can carry it.
//!
//! openraft sends each new commit index to each follower at once, in a request of its own if no
//! entries are ready. Under steady writes that is nearly half of all requests.
//!
//! Promises: a request is delayed only while later entries are uncommitted, so that another request
//! must follow and supersede it. A single sequential writer is never delayed.

use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::time::sleep;

use crate::consensus::raft::entry::TypeConfig;

type Request = AppendEntriesRequest<TypeConfig>;

/// The longest delay; the timer may add another millisecond. It holds up writes, watches and lease
/// reads on the follower.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// Drops each commit-only request that the next request supersedes within [`WAIT_MAX`].
pub(crate) fn coalesce_commits<S>(requests: S) -> impl Stream<Item = Request>
where
    S: Stream<Item = Request> + Unpin,
{
    futures::stream::unfold(requests.fuse(), |mut requests| async move {
        let mut request = requests.next().await?;
        if may_wait(&request) {
            let late = sleep(WAIT_MAX);
            tokio::pin!(late);
            while may_wait(&request) {
                tokio::select! {
                    next = requests.next() => match next {
                        Some(next) => request = next,
                        None => break,
                    },
                    () = &mut late => break,
                }
            }
        }
        Some((request, requests))
    })
}

/// Whether the request carries only a commit index while later entries are uncommitted.
fn may_wait(request: &Request) -> bool {
    request.entries.is_empty() && request.leader_commit < request.prev_log_id
}

#[cfg(test)]
mod tests {
    use ballast_storage::LogPosition;
    use futures::channel::mpsc;
    use openraft::entry::RaftEntry;
    use openraft::impls::leader_id_std::LeaderId;
    use tokio::time::Instant;

    use super::*;
    use crate::consensus::raft::entry::{Entry, LogId, Vote, log_id};

    const TERM: u64 = 1;

    fn at(index: u64) -> Option<LogId> {
        log_id(LogPosition { term: TERM, index })
    }

    /// A request that follows entry `last`, with the next entry or with none.
    fn request(last: u64, committed: u64, entries: bool) -> Request {
        let next = at(last + 1).filter(|_| entries);
        Request {
            vote: Vote {
                leader_id: LeaderId {
                    term: TERM,
                    voted_for: 1,
                },
                committed: true,
            },
            prev_log_id: at(last),
            leader_commit: at(committed),
            entries: next.into_iter().map(Entry::new_blank).collect(),
        }
    }

    /// The next request sent, as (entry count, commit index, delay in milliseconds).
    async fn next(
        out: &mut (impl Stream<Item = Request> + Unpin),
    ) -> Option<(usize, Option<LogId>, u128)> {
        let begun = Instant::now();
        let request = out.next().await?;
        let waited = begun.elapsed().as_millis();
        Some((request.entries.len(), request.leader_commit, waited))
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_delayed_briefly_and_only_if_another_must_follow() {
        let (sender, requests) = mpsc::unbounded();
        let send = |request| sender.unbounded_send(request).unwrap();
        let mut out = Box::pin(coalesce_commits(requests));
        send(request(5, 5, false));
        assert_eq!(next(&mut out).await, Some((0, at(5), 0)), "all committed");
        send(request(5, 5, true));
        assert_eq!(next(&mut out).await, Some((1, at(5), 0)), "entries");
        send(request(9, 6, false));
        send(request(9, 7, false));
        send(request(9, 8, true));
        assert_eq!(next(&mut out).await, Some((1, at(8), 0)), "three in one");
        send(request(9, 6, false));
        send(request(9, 9, false));
        assert_eq!(next(&mut out).await, Some((0, at(9), 0)), "the last one");
        send(request(9, 7, false));
        let alone = next(&mut out).await.unwrap();
        assert_eq!((alone.0, alone.1), (0, at(7)));
        assert!((1..=2).contains(&alone.2), "{alone:?}");
        send(request(9, 8, false));
        drop(sender);
        assert_eq!(next(&mut out).await, Some((0, at(8), 0)), "end of stream");
        assert_eq!(next(&mut out).await, None);
    }
}
