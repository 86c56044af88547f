//! Compares the members' data, so that one cluster never gives two answers.
//!
//! - `mutual.rs` always runs. Each member compares its origin, history, revisions and hashes with
//!   its peers', and stops serving keys if it is outvoted. `ledger/` makes its decisions,
//!   `verdicts.rs` carries them out, and `answers.rs` is what a member tells the others.
//! - `alarms.rs` has etcd's checks, which raise the CORRUPT alarm for the whole cluster.
//!
//! This file has what both need: asking the peers for their hashes, and judging those.
//!
//! Promises: a majority decides which hash is right, even against the leader. Hashes are
//! compared only at equal revision and compact revision.
//!
//! Not here: the repair (`offline/rebuild.rs`).

pub(crate) mod alarms;
pub(crate) mod answers;
mod ledger;
pub(crate) mod mutual;
mod verdicts;

use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::HashRequest;
use ballast_api::etcdserverpb as pb;

use crate::consensus::peer::{Peers, Purpose};
pub(crate) use ledger::is_apart;

/// One member's hash, or the reason why it gave none.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub member_id: MemberId,
    pub hash: Result<PeerHash, String>,
}

/// A member's hash at the revision it was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerHash {
    pub hash: u32,
    pub compact_revision: i64,
    /// The member's latest revision.
    pub current_revision: i64,
}

/// The result of comparing hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// All members that answered agree.
    Equal,
    Corrupt(Vec<MemberId>),
    /// No hash has a majority.
    Undecided,
}

/// Finds the members that differ from the majority of a cluster of size `members`. All `hashes`
/// must have the same revision and compact revision.
fn compare_hashes(hashes: &[(MemberId, u32)], members: usize) -> Verdict {
    let votes = |of: u32| hashes.iter().filter(|(_, hash)| *hash == of).count();
    if hashes.iter().all(|(_, hash)| *hash == hashes[0].1) {
        return Verdict::Equal;
    }
    let right = hashes
        .iter()
        .find(|(_, hash)| votes(*hash) > members / 2)
        .map(|(_, hash)| *hash);
    match right {
        Some(right) => Verdict::Corrupt(
            hashes
                .iter()
                .filter(|(_, hash)| *hash != right)
                .map(|(id, _)| *id)
                .collect(),
        ),
        None => Verdict::Undecided,
    }
}

/// Asks the members for their hash at a revision, all at once, and logs those that give none.
pub(crate) async fn ask(
    peers: &Peers,
    ids: &[MemberId],
    revision: i64,
    timeout: Duration,
) -> Vec<Answer> {
    let request = HashRequest {
        revision,
        in_background: false,
    };
    let answers = ask_quietly(peers, ids, request, timeout).await;

    for answer in &answers {
        if let Err(why) = &answer.hash {
            tracing::warn!(
                remote_peer_id = %answer.member_id,
                requested_revision = revision,
                error = %why,
                "failed hash kv request"
            );
        }
    }
    answers
}

async fn ask_quietly(
    peers: &Peers,
    ids: &[MemberId],
    request: HashRequest,
    timeout: Duration,
) -> Vec<Answer> {
    let asked = ids.iter().map(|&member_id| async move {
        let hash = match peers.client(member_id, Purpose::Forward) {
            None => Err("no peer URL is known for the member".to_owned()),
            Some(mut client) => {
                match tokio::time::timeout(timeout, client.hash_kv(request)).await {
                    Ok(Ok(answer)) => Ok(peer_hash(answer.into_inner())),
                    Ok(Err(status)) => Err(status.message().to_owned()),
                    Err(_) => Err("request timed out".to_owned()),
                }
            }
        };
        Answer { member_id, hash }
    });
    futures::future::join_all(asked).await
}

fn peer_hash(answer: pb::HashKvResponse) -> PeerHash {
    PeerHash {
        hash: answer.hash,
        compact_revision: answer.compact_revision,
        current_revision: answer.header.map_or(0, |header| header.revision),
    }
}

/// Counts the members, `id` included, that have the same hash as member `id`.
pub(crate) fn agreeing_with(id: MemberId, answers: &[Answer]) -> usize {
    let of = |answer: &Answer| {
        let hash = answer.hash.as_ref().ok()?;
        Some((hash.hash, hash.compact_revision))
    };
    let wanted = answers.iter().find(|answer| answer.member_id == id);
    match wanted.and_then(of) {
        Some(wanted) => answers
            .iter()
            .filter(|answer| of(answer) == Some(wanted))
            .count(),
        None => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_ids(hashes: &[(u64, u32)]) -> Vec<(MemberId, u32)> {
        hashes
            .iter()
            .map(|&(id, hash)| (MemberId(id), hash))
            .collect()
    }

    #[test]
    fn a_majority_of_all_members_decides_which_is_corrupt() {
        for (hashes, members, expected) in [
            (&[(1, 7)][..], 1, Verdict::Equal),
            (&[(1, 7), (2, 7)], 3, Verdict::Equal),
            (
                &[(1, 7), (2, 7), (3, 8)],
                3,
                Verdict::Corrupt(vec![MemberId(3)]),
            ),
            // The leader itself may be corrupt.
            (
                &[(1, 8), (2, 7), (3, 7)],
                3,
                Verdict::Corrupt(vec![MemberId(1)]),
            ),
            (&[(1, 7), (2, 8)], 2, Verdict::Undecided),
            (&[(1, 7), (2, 8)], 3, Verdict::Undecided),
            (&[(1, 7), (2, 8), (3, 9)], 3, Verdict::Undecided),
            (
                &[(1, 7), (2, 8), (3, 7), (4, 9), (5, 7)],
                5,
                Verdict::Corrupt(vec![MemberId(2), MemberId(4)]),
            ),
            // Two that do not answer could be on either side.
            (&[(1, 7), (2, 8), (3, 7)], 5, Verdict::Undecided),
        ] {
            assert_eq!(
                compare_hashes(&with_ids(hashes), members),
                expected,
                "{hashes:?} of {members}"
            );
        }
    }
}
