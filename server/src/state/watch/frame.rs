//! Writes a framed `WatchResponse`: a small head, then copies of pre-encoded events.
//!
//!     | 0 (not compressed) | length: u32 BE | header (1) | watch_id (2) | ... | events (11) |
//!
//! Fields are written in order and zeros are omitted, so the bytes equal a protobuf encoder's.

use ballast_api::{ClusterId, MemberId};
use bytes::{BufMut, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

/// The ids in every response header. They are constant for the life of the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeaderIds {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
}

/// The fields of a response other than its events and [`HeaderIds`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) revision: i64,
    pub(crate) term: u64,
    pub(crate) leader: Option<MemberId>,
    pub(crate) watch_id: i64,
    pub(crate) created: bool,
    pub(crate) canceled: bool,
    pub(crate) compact_revision: i64,
    pub(crate) cancel_reason: String,
    pub(crate) fragment: bool,
}

/// Appends the start of a framed response. Events of `events_bytes` in all must follow.
pub(crate) fn write_head(out: &mut BytesMut, ids: HeaderIds, head: &Head, events_bytes: usize) {
    out.put_u8(0);
    out.put_u32((head_len(ids, head) + events_bytes) as u32);
    put_head(out, ids, head);
}

/// The encoded size of the message without its events.
pub(crate) fn head_len(ids: HeaderIds, head: &Head) -> usize {
    let header = header_len(ids, head);
    let varint = |value: u64| {
        if value == 0 {
            0
        } else {
            1 + encoded_len_varint(value)
        }
    };
    let flag = usize::from;
    let reason = match head.cancel_reason.len() {
        0 => 0,
        n => 1 + encoded_len_varint(n as u64) + n,
    };
    1 + encoded_len_varint(header as u64)
        + header
        + varint(head.watch_id as u64)
        + 2 * (flag(head.created) + flag(head.canceled) + flag(head.fragment))
        + varint(head.compact_revision as u64)
        + reason
}

fn header_len(ids: HeaderIds, head: &Head) -> usize {
    [
        ids.cluster_id.0,
        ids.member_id.0,
        head.revision as u64,
        head.term,
        MemberId::to_wire(head.leader),
    ]
    .into_iter()
    .filter(|v| *v != 0)
    .map(|v| 1 + encoded_len_varint(v))
    .sum()
}

fn put_head(out: &mut BytesMut, ids: HeaderIds, head: &Head) {
    let header = header_len(ids, head);
    out.put_u8(0x0a);
    encode_varint(header as u64, out);
    put_varint(out, 0x08, ids.cluster_id.0);
    put_varint(out, 0x10, ids.member_id.0);
    put_varint(out, 0x18, head.revision as u64);
    put_varint(out, 0x20, head.term);
    put_varint(out, 0x28, MemberId::to_wire(head.leader));
    put_varint(out, 0x10, head.watch_id as u64);
    put_varint(out, 0x18, u64::from(head.created));
    put_varint(out, 0x20, u64::from(head.canceled));
    put_varint(out, 0x28, head.compact_revision as u64);
    if !head.cancel_reason.is_empty() {
        out.put_u8(0x32);
        encode_varint(head.cancel_reason.len() as u64, out);
        out.put_slice(head.cancel_reason.as_bytes());
    }
    put_varint(out, 0x38, u64::from(head.fragment));
}

fn put_varint(out: &mut BytesMut, tag: u8, value: u64) {
    if value != 0 {
        out.put_u8(tag);
        encode_varint(value, out);
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::etcdserverpb as pb;
    use prost::Message;

    use super::*;
    use crate::transport::net::grpc_frames::FRAME_HEADER_BYTES;

    #[test]
    fn a_response_has_the_same_bytes_as_with_prost() {
        let ids = HeaderIds {
            cluster_id: ClusterId(u64::MAX - 5),
            member_id: MemberId(300),
        };
        let heads = [
            Head::default(),
            Head {
                revision: 77,
                term: 3,
                leader: Some(MemberId(u64::MAX)),
                watch_id: -1,
                created: true,
                canceled: true,
                compact_revision: 9,
                cancel_reason: "why".to_owned(),
                fragment: true,
            },
        ];
        for head in heads {
            let mut out = BytesMut::new();
            write_head(&mut out, ids, &head, 0);
            let expected = pb::WatchResponse {
                header: Some(pb::ResponseHeader {
                    cluster_id: ids.cluster_id.0,
                    member_id: ids.member_id.0,
                    revision: head.revision,
                    raft_term: head.term,
                    leader_id: MemberId::to_wire(head.leader),
                }),
                watch_id: head.watch_id,
                created: head.created,
                canceled: head.canceled,
                compact_revision: head.compact_revision,
                cancel_reason: head.cancel_reason.clone(),
                fragment: head.fragment,
                events: Vec::new(),
            };
            assert_eq!(out[FRAME_HEADER_BYTES..], expected.encode_to_vec());
            assert_eq!(
                out[..FRAME_HEADER_BYTES],
                [&[0], &(expected.encoded_len() as u32).to_be_bytes()[..]].concat()
            );
            assert_eq!(head_len(ids, &head), expected.encoded_len());
        }
    }
}
