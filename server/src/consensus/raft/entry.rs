//! Defines the Raft log entries and their encoding on disk.
//!
//! openraft's own serialization is not used, so that upgrading it cannot change the disk format. A
//! WAL entry has a kind and a payload:
//!
//! | kind | payload |
//! |---|---|
//! | 0 | nothing: a new leader's first entry |
//! | 1 | one `etcdserverpb.InternalRaftRequest` |
//! | 2 | a membership: `ballastpeerpb.MembershipRecord` |
//! | 3 | as 1, for an auth command: release 0.1.0 would skip it in kind 1, but refuses this kind |
//!
//! The upper four bits of the kind are the format version, starting at 0. An entry with an unknown
//! format, kind, field or command is rejected when it is read, and no later entry is applied.
//! docs/internals/format.md says how entries may change.
//!
//! openraft's indexes start at 0. The WAL's start at 1, as etcd's do, and are the ones used outside
//! this folder.
//!
//! etcd: raftpb.Entry.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::MembershipRecord;
use ballast_api::ballastpeerpb::membership_record::{Node, Voters};
use ballast_api::etcdserverpb::{InternalRaftRequest, RequestHeader};
use ballast_storage::wal::{self, WalEntry, WalVote};
use ballast_storage::{LogPosition, StorageError};
use bytes::{Buf, Bytes};
use openraft::impls::leader_id_std::LeaderId;
use openraft::{EntryPayload, Membership, StoredMembership, alias};
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::Command;
use crate::state::apply::Applied;

openraft::declare_raft_types!(
    /// The types that openraft is instantiated with.
    pub TypeConfig:
        D = SharedCommand,
        R = Reply,
        NodeId = u64,
        Node = PeerNode,
        Term = u64,
        LeaderId = LeaderId<u64, u64>,
);

pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Stored = alias::StoredMembershipOf<TypeConfig>;

/// A replicated request. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SharedCommand(
    pub Arc<InternalRaftRequest>,
    /// The bytes that it was decoded from. Its keys and values are parts of them.
    Option<Bytes>,
);

impl SharedCommand {
    pub(crate) fn new(request: impl Into<Arc<InternalRaftRequest>>) -> Self {
        Self(request.into(), None)
    }

    fn encoded(&self) -> Bytes {
        let received = self.1.clone();
        received.unwrap_or_else(|| self.0.encode_to_vec().into())
    }

    fn entry_kind(&self) -> u8 {
        match Command::of(&self.0) {
            Command::Auth(_) => KIND_AUTH,
            _ => KIND_REQUEST,
        }
    }
}

impl fmt::Display for SharedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.0.header.as_ref().map_or(self.0.id, |header| header.id);
        write!(f, "request {id:x}")
    }
}

/// The result of applying an entry. None for entries without a command.
#[derive(Clone, Debug)]
pub struct Reply(pub Option<Applied>);

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "reply at {:?}", self.0.as_ref().map(|a| a.revision))
    }
}

/// The data that the Raft membership holds for each member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerNode {
    /// The peer URLs. Empty if a single-member release wrote the entry; the member list has them
    /// then.
    pub urls: Vec<String>,
    /// The member was added as a voter, and is promoted as soon as it has caught up.
    pub votes: bool,
}

impl PeerNode {
    pub fn at(urls: Vec<String>) -> Self {
        Self { urls, votes: false }
    }
}

/// The members of a cluster, by openraft's node id.
pub(crate) type Nodes = BTreeMap<u64, PeerNode>;

/// openraft requires serde for these types. The impls fail, so that only the encoding below is
/// used.
macro_rules! never_serialised {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                Err(serde::ser::Error::custom("not a serde type"))
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
                Err(serde::de::Error::custom("not a serde type"))
            }
        }
    )*};
}

never_serialised!(SharedCommand, Reply, PeerNode);

/// The bit offset of the format version in a kind.
const FORMAT_SHIFT: u32 = 4;
/// The entry format that this release writes and reads.
const FORMAT: u8 = 0;

pub(crate) const KIND_BLANK: u8 = 0;
pub(crate) const KIND_REQUEST: u8 = 1;
pub(crate) const KIND_MEMBERSHIP: u8 = 2;
pub(crate) const KIND_AUTH: u8 = 3;

/// Why an entry, a proposal or a stored membership cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("log entry {index}: {why}")]
    Entry { index: u64, why: Box<DecodeError> },
    #[error("its kind {0} is unknown; a newer release wrote it")]
    Kind(u8),
    #[error("it has format {0} and this release knows {FORMAT}; a newer release wrote it")]
    Format(u8),
    #[error("it holds an unknown field; a newer release wrote it")]
    Field,
    #[error("it holds a command that this release cannot apply; a newer release wrote it")]
    Command,
    #[error("it does not parse: {0}")]
    Decode(prost::DecodeError),
    #[error("the log begins at index 1")]
    IndexZero,
    #[error("invalid membership: {0}")]
    Membership(String),
}

impl DecodeError {
    /// True when the bytes are intact but need a newer release.
    pub(crate) fn is_newer(&self) -> bool {
        match self {
            Self::Entry { why, .. } => why.is_newer(),
            Self::Kind(_) | Self::Format(_) | Self::Field | Self::Command => true,
            Self::Decode(_) | Self::IndexZero | Self::Membership(_) => false,
        }
    }
}

/// Rejects a log that a newer release wrote. Read-only, so it can run before the database opens.
pub(crate) fn refuse_newer_log(dir: &Path) -> Result<(), StorageError> {
    wal::refuse_newer(dir, &|entry| {
        let error = decode_entry(entry).err()?;
        error.is_newer().then(|| error.to_string())
    })
}

/// Converts a position to openraft's log id. None for the position before the first entry.
pub(crate) fn log_id(position: LogPosition) -> Option<LogId> {
    let index = position.index.checked_sub(1)?;
    Some(LogId::new(committed_leader(position.term), index))
}

pub(crate) fn committed_leader(term: u64) -> alias::CommittedLeaderIdOf<TypeConfig> {
    use openraft::vote::RaftLeaderId;
    // With `leader_id_std`, a committed leader id holds only the term.
    LeaderId { term, voted_for: 0 }.to_committed()
}

pub(crate) fn position(log_id: &LogId) -> LogPosition {
    LogPosition {
        term: **log_id.committed_leader_id(),
        index: log_id.index() + 1,
    }
}

pub(crate) fn encode_entry(entry: &Entry) -> WalEntry {
    let (kind, payload) = match &entry.payload {
        EntryPayload::Blank => (KIND_BLANK, Bytes::new()),
        EntryPayload::Normal(command) => (command.entry_kind(), command.encoded()),
        EntryPayload::Membership(membership) => (
            KIND_MEMBERSHIP,
            membership_bytes(membership, LogPosition::default())
                .encode_to_vec()
                .into(),
        ),
    };
    WalEntry {
        position: position(&entry.log_id),
        kind,
        payload,
    }
}

pub(crate) fn decode_entry(entry: &WalEntry) -> Result<Entry, DecodeError> {
    let located = |why| DecodeError::Entry {
        index: entry.position.index,
        why: Box::new(why),
    };
    Ok(Entry {
        log_id: log_id(entry.position).ok_or_else(|| located(DecodeError::IndexZero))?,
        payload: decode_payload(entry.kind, entry.payload.clone()).map_err(located)?,
    })
}

/// The command that a member applies for this entry, if any.
pub(crate) fn command_of(entry: &WalEntry) -> Result<Option<SharedCommand>, DecodeError> {
    Ok(match decode_entry(entry)?.payload {
        EntryPayload::Normal(command) => Some(command),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    })
}

fn decode_payload(kind: u8, bytes: Bytes) -> Result<alias::PayloadOf<TypeConfig>, DecodeError> {
    match kind {
        KIND_BLANK if bytes.is_empty() => Ok(EntryPayload::Blank),
        KIND_BLANK => Err(DecodeError::Field),
        KIND_REQUEST | KIND_AUTH => {
            let command = decode_command(bytes)?;
            match (kind, command.entry_kind()) {
                // Release 0.1.0 logged it and skipped it, so every release must skip it.
                (KIND_REQUEST, KIND_AUTH) => Ok(EntryPayload::Blank),
                (KIND_AUTH, KIND_REQUEST) => Err(DecodeError::Command),
                _ => Ok(EntryPayload::Normal(command)),
            }
        }
        KIND_MEMBERSHIP => membership(decode_strict(bytes)?).map(EntryPayload::Membership),
        _ if kind >> FORMAT_SHIFT != FORMAT => Err(DecodeError::Format(kind >> FORMAT_SHIFT)),
        _ => Err(DecodeError::Kind(kind)),
    }
}

/// Decodes the command of an entry or of a forwarded proposal, if it is fully understood.
pub(crate) fn decode_command(bytes: Bytes) -> Result<SharedCommand, DecodeError> {
    let request = match decode_strict(bytes.clone()) {
        Err(error @ DecodeError::Decode(_)) => decode_deep_txn(bytes.clone()).map_err(|_| error)?,
        decoded => decoded?,
    };
    match Command::only_one_of(&request) {
        Command::Unknown => Err(DecodeError::Command),
        _ => Ok(SharedCommand(Arc::new(request), Some(bytes))),
    }
}

/// Decodes a transaction separately from its envelope. prost limits the nesting depth, and in the
/// log a transaction is one level deeper than in the client's request. This way every accepted
/// transaction can be read back.
fn decode_deep_txn(bytes: Bytes) -> Result<InternalRaftRequest, DecodeError> {
    #[derive(Message)]
    struct Envelope {
        #[prost(bytes = "bytes", tag = "6")]
        txn: Bytes,
        #[prost(message, optional, tag = "100")]
        header: Option<RequestHeader>,
    }
    let Envelope { txn, header } = decode_strict(bytes)?;
    Ok(InternalRaftRequest {
        header,
        txn: Some(decode_strict(txn)?),
        ..InternalRaftRequest::default()
    })
}

/// Decodes a message and rejects unknown fields. prost drops them at any depth, which makes the
/// message shorter than its input.
fn decode_strict<M: Message + Default>(bytes: impl Buf) -> Result<M, DecodeError> {
    let length = bytes.remaining();
    let message = M::decode(bytes).map_err(DecodeError::Decode)?;
    if message.encoded_len() != length {
        return Err(DecodeError::Field);
    }
    Ok(message)
}

fn membership_bytes(membership: &Membership<u64, PeerNode>, at: LogPosition) -> MembershipRecord {
    MembershipRecord {
        configurations: membership
            .get_joint_config()
            .iter()
            .map(|ids| Voters {
                ids: ids.iter().copied().collect(),
            })
            .collect(),
        members: membership.nodes().map(|(id, _)| *id).collect(),
        term: at.term,
        index: at.index,
        nodes: membership
            .nodes()
            .map(|(id, node)| Node {
                id: *id,
                urls: node.urls.clone(),
                votes: node.votes,
            })
            .collect(),
    }
}

fn membership(bytes: MembershipRecord) -> Result<Membership<u64, PeerNode>, DecodeError> {
    let configurations: Vec<BTreeSet<u64>> = bytes
        .configurations
        .into_iter()
        .map(|voters| voters.ids.into_iter().collect())
        .collect();
    if configurations.is_empty() {
        return Ok(Membership::default());
    }
    if configurations.iter().any(BTreeSet::is_empty) {
        return Err(DecodeError::Membership("it has no voter".to_owned()));
    }
    let mut members: Nodes = bytes
        .members
        .into_iter()
        .map(|id| (id, PeerNode::default()))
        .collect();
    members.extend(bytes.nodes.into_iter().map(|node| {
        let known = PeerNode {
            urls: node.urls,
            votes: node.votes,
        };
        (node.id, known)
    }));
    Membership::new(configurations, members)
        .map_err(|error| DecodeError::Membership(error.to_string()))
}

/// Encodes the applied membership for the database.
pub(crate) fn encode_stored(stored: &Stored) -> Bytes {
    let at = stored.log_id().as_ref().map_or_default(position);
    Bytes::from(membership_bytes(stored.membership(), at).encode_to_vec())
}

pub(crate) fn decode_stored(bytes: &[u8]) -> Result<Stored, DecodeError> {
    let bytes: MembershipRecord = decode_strict(bytes)?;
    let at = LogPosition {
        term: bytes.term,
        index: bytes.index,
    };
    Ok(StoredMembership::new(log_id(at), membership(bytes)?))
}

/// The payload of a membership entry that makes `member_id` the only voter.
pub(crate) fn single_voter_payload(member_id: MemberId, node: PeerNode) -> Bytes {
    let members = Nodes::from([(member_id.0, node)]);
    let membership = Membership::from(members);
    Bytes::from(membership_bytes(&membership, LogPosition::default()).encode_to_vec())
}

pub(crate) fn encode_vote(vote: &Vote) -> WalVote {
    WalVote {
        term: vote.leader_id.term,
        voted_for: Some(vote.leader_id.voted_for),
        committed: vote.committed,
    }
}

pub(crate) fn decode_vote(vote: &WalVote) -> Vote {
    Vote {
        leader_id: LeaderId {
            term: vote.term,
            voted_for: vote.voted_for.unwrap_or_default(),
        },
        committed: vote.committed,
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

    use super::*;

    fn entry(payload: alias::PayloadOf<TypeConfig>) -> Entry {
        Entry {
            log_id: log_id(LogPosition { term: 3, index: 7 }).unwrap(),
            payload,
        }
    }

    #[test]
    fn an_entry_from_a_newer_release_is_rejected() {
        // Field 2047, with the value 1.
        let field = &b"\xf8\x7f\x01"[..];
        let put = &b"\x22\x03\x0a\x01k"[..];
        let members = &single_voter_payload(MemberId(1), PeerNode::default())[..];
        for (kind, payload, why) in [
            (0x11, vec![put], "format 1"),
            (9, vec![], "kind 9"),
            (KIND_BLANK, vec![field], "unknown field"),
            (KIND_REQUEST, vec![put, field], "unknown field"),
            // Inside a put.
            (KIND_REQUEST, vec![b"\x22\x03", field], "unknown field"),
            (KIND_REQUEST, vec![], "cannot apply"),
            // A put and a compaction.
            (KIND_REQUEST, vec![put, b"\x3a\x00"], "cannot apply"),
            (KIND_MEMBERSHIP, vec![members, field], "unknown field"),
            // Inside a node.
            (
                KIND_MEMBERSHIP,
                vec![members, b"\x2a\x03", field],
                "unknown field",
            ),
        ] {
            let entry = WalEntry {
                position: LogPosition { term: 3, index: 7 },
                kind,
                payload: payload.concat().into(),
            };
            let error = decode_entry(&entry).unwrap_err();
            assert!(error.is_newer());
            for part in ["log entry 7", why, "a newer release wrote it"] {
                assert!(error.to_string().contains(part), "{entry:?}: {error}");
            }
        }
        assert!(
            decode_stored(&[members, field].concat())
                .unwrap_err()
                .is_newer()
        );
    }

    #[test]
    fn the_deepest_transaction_that_a_client_can_send_is_read_back() {
        let around = |request| TxnRequest {
            success: vec![RequestOp {
                request: Some(request),
            }],
            ..TxnRequest::default()
        };
        let put = around(request_op::Request::RequestPut(PutRequest::default()));
        let deeper = |txn: &TxnRequest| Some(around(request_op::Request::RequestTxn(txn.clone())));
        let request = InternalRaftRequest {
            header: Some(RequestHeader::default()),
            txn: std::iter::successors(Some(put), deeper)
                .take_while(|txn| TxnRequest::decode(&txn.encode_to_vec()[..]).is_ok())
                .last(),
            ..InternalRaftRequest::default()
        };
        let bytes = Bytes::from(request.encode_to_vec());
        assert!(
            InternalRaftRequest::decode(bytes.clone()).is_err(),
            "too deep for prost alone"
        );
        assert_eq!(*decode_command(bytes).unwrap().0, request);
    }

    #[test]
    fn entries_round_trip_and_requests_use_etcds_encoding() {
        let request = InternalRaftRequest {
            put: Some(PutRequest {
                key: "k".into(),
                value: "v".into(),
                ..PutRequest::default()
            }),
            ..InternalRaftRequest::default()
        };
        let bytes = encode_entry(&entry(EntryPayload::Normal(SharedCommand::new(request))));
        assert_eq!(bytes.position, LogPosition { term: 3, index: 7 });
        // Field 4 of the request, then key and value.
        assert_eq!(&bytes.payload[..], b"\x22\x06\x0a\x01k\x12\x01v");
        let back = decode_entry(&bytes).unwrap();
        assert_eq!(encode_entry(&back), bytes);

        let members = Membership::new(
            vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])],
            [1, 2, 3, 4]
                .map(|id| (id, PeerNode::at(vec![format!("http://h:{id}")])))
                .into_iter()
                .collect::<Nodes>(),
        )
        .unwrap();
        let bytes = encode_entry(&entry(EntryPayload::Membership(members.clone())));
        match decode_entry(&bytes).unwrap().payload {
            EntryPayload::Membership(back) => assert_eq!(back, members),
            other => panic!("{other:?}"),
        }
        let stored = StoredMembership::new(log_id(LogPosition { term: 3, index: 7 }), members);
        assert_eq!(decode_stored(&encode_stored(&stored)).unwrap(), stored);
    }

    #[test]
    fn a_membership_without_a_voter_is_rejected() {
        let record = MembershipRecord {
            configurations: vec![Voters::default()],
            members: vec![1],
            ..MembershipRecord::default()
        };
        let error = decode_stored(&record.encode_to_vec()).unwrap_err();
        assert!(error.to_string().contains("no voter"), "{error}");
    }
}
