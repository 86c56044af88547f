//! Converts between openraft's messages and those of `peer.proto`.
//!
//! An entry is sent in its WAL encoding. Indexes start at 1, as everywhere outside this folder.

use ballast_api::ballastpeerpb as pb;
use ballast_storage::LogPosition;
use ballast_storage::wal::WalEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use tonic::Status;

use crate::consensus::raft::entry::{
    DecodeError, LogId, TypeConfig, Vote, decode_entry, encode_entry, log_id, position,
};

/// A peer's message cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("the message has no vote")]
    NoVote,
    #[error(transparent)]
    Entry(#[from] DecodeError),
}

/// Logs a message that cannot be decoded, and returns the error for its sender.
pub(crate) fn unreadable(error: &WireError) -> Status {
    tracing::error!(%error, "failed to decode a Raft message from a peer; if the peer runs a newer release, upgrade this member");
    Status::invalid_argument(error.to_string())
}

/// The error for a sender whose message openraft can no longer take.
pub(crate) fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

pub(crate) fn position_to_pb(at: Option<&LogId>) -> Option<pb::LogPosition> {
    let at = position(at?);
    Some(pb::LogPosition {
        term: at.term,
        index: at.index,
    })
}

pub(crate) fn position_from_pb(at: Option<pb::LogPosition>) -> Option<LogId> {
    let at = at?;
    log_id(LogPosition {
        term: at.term,
        index: at.index,
    })
}

pub(crate) fn vote_to_pb(vote: &Vote) -> pb::Vote {
    pb::Vote {
        term: vote.leader_id.term,
        voted_for: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_pb(vote: Option<pb::Vote>) -> Result<Vote, WireError> {
    let vote = vote.ok_or(WireError::NoVote)?;
    Ok(Vote {
        leader_id: LeaderId {
            term: vote.term,
            voted_for: vote.voted_for,
        },
        committed: vote.committed,
    })
}

pub(crate) fn append_to_pb(request: &AppendEntriesRequest<TypeConfig>) -> pb::AppendRequest {
    let entry = |entry| {
        let WalEntry {
            position,
            kind,
            payload,
        } = encode_entry(entry);
        pb::Entry {
            term: position.term,
            index: position.index,
            kind: u32::from(kind),
            payload,
        }
    };
    pb::AppendRequest {
        vote: Some(vote_to_pb(&request.vote)),
        previous: position_to_pb(request.prev_log_id.as_ref()),
        committed: position_to_pb(request.leader_commit.as_ref()),
        entries: request.entries.iter().map(entry).collect(),
        previous_checksum: None,
        started_with_data: false,
        command: None,
    }
}

pub(crate) fn append_from_pb(
    request: pb::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let entry = |entry: pb::Entry| {
        decode_entry(&WalEntry {
            position: LogPosition {
                term: entry.term,
                index: entry.index,
            },
            // No release writes a kind above 255, so it is decoded as unknown.
            kind: u8::try_from(entry.kind).unwrap_or(u8::MAX),
            payload: entry.payload,
        })
    };
    Ok(AppendEntriesRequest {
        vote: vote_from_pb(request.vote)?,
        prev_log_id: position_from_pb(request.previous),
        leader_commit: position_from_pb(request.committed),
        entries: request
            .entries
            .into_iter()
            .map(entry)
            .collect::<Result<_, _>>()?,
    })
}

/// A conflict is sent without openraft's hint, so the leader bisects the log for the last match.
pub(crate) fn append_reply_to_pb(result: &AppendResult<TypeConfig>) -> pb::AppendReply {
    match result {
        Ok(matching) => pb::AppendReply {
            matching: position_to_pb(matching.as_ref()),
            ..Default::default()
        },
        Err(AppendError::Conflict { log_id, .. }) => pb::AppendReply {
            conflict: position_to_pb(Some(log_id)),
            ..Default::default()
        },
        Err(AppendError::HigherVote(vote)) => pb::AppendReply {
            higher_vote: Some(vote_to_pb(vote)),
            ..Default::default()
        },
    }
}

pub(crate) fn append_reply_from_pb(
    reply: pb::AppendReply,
) -> Result<AppendResult<TypeConfig>, WireError> {
    if reply.higher_vote.is_some() {
        let vote = vote_from_pb(reply.higher_vote)?;
        return Ok(Err(AppendError::HigherVote(vote)));
    }
    Ok(match position_from_pb(reply.conflict) {
        Some(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
        None => Ok(position_from_pb(reply.matching)),
    })
}

pub(crate) fn vote_request_to_pb(request: &VoteRequest<TypeConfig>) -> pb::VoteRequest {
    pb::VoteRequest {
        vote: Some(vote_to_pb(&request.vote)),
        last: position_to_pb(request.last_log_id.as_ref()),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Leaves out `leadership_transfer`, which is for `election/vote.rs` to judge.
pub(crate) fn vote_request_from_pb(
    request: pb::VoteRequest,
) -> Result<VoteRequest<TypeConfig>, WireError> {
    let vote = vote_from_pb(request.vote)?;
    Ok(VoteRequest::new(vote, position_from_pb(request.last)))
}

pub(crate) fn vote_reply_to_pb(reply: &VoteResponse<TypeConfig>) -> pb::VoteReply {
    pb::VoteReply {
        vote: Some(vote_to_pb(&reply.vote)),
        last: position_to_pb(reply.last_log_id.as_ref()),
        granted: reply.vote_granted,
        applied: None,
    }
}

pub(crate) fn vote_reply_from_pb(
    reply: pb::VoteReply,
) -> Result<VoteResponse<TypeConfig>, WireError> {
    Ok(VoteResponse::new(
        vote_from_pb(reply.vote)?,
        position_from_pb(reply.last),
        reply.granted,
    ))
}

pub(crate) fn transfer_to_pb(
    request: &TransferLeaderRequest<TypeConfig>,
) -> pb::TransferLeaderRequest {
    pb::TransferLeaderRequest {
        from: Some(vote_to_pb(request.from_leader())),
        to: *request.to_node_id(),
        last: position_to_pb(request.last_log_id()),
    }
}

pub(crate) fn transfer_from_pb(
    request: pb::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, WireError> {
    Ok(TransferLeaderRequest::new(
        vote_from_pb(request.from)?,
        request.to,
        position_from_pb(request.last),
    ))
}
