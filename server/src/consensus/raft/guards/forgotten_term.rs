//! Keeps a member whose disk was set back from resuming a candidacy that only a peer remembers.
//!
//! A peer that is in a later term replies with its vote, and openraft adopts that vote. If the vote
//! names this member, openraft does not step down. It leads that term without an election, or it
//! goes on sending the old term's heartbeats, so that nobody writes and nobody campaigns.
//!
//! etcd: a reply carries only the term, and any later term makes the receiver a follower.

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::Vote;

/// The vote in a reply of `peer`, as openraft may see it. `stored_term` is this member's.
pub(crate) fn safe_to_adopt(
    vote: Vote,
    peer: MemberId,
    own_id: MemberId,
    stored_term: u64,
) -> Vote {
    // A member stores its own vote before it asks for others.
    let is_forgotten = vote.voted_for == own_id.0 && vote.term > stored_term;
    if !is_forgotten {
        return vote;
    }

    // This vote elects nobody: the peer has voted in that term, and so cannot stand in it.
    Vote {
        term: vote.term,
        voted_for: peer.0,
        committed: false,
    }
}
