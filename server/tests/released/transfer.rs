//! Checks that a member installs the snapshot that a leader of an earlier release has sent.
//!
//! Not here: sending a snapshot to such a release (`e2e/tests/wire/mixed_releases`).

use ballast_api::ballastpeerpb::snapshot_part::Holds;
use ballast_api::ballastpeerpb::{MembersRequest, SnapshotPart, Vote};
use ballast_api::etcdserverpb::ResponseHeader;
use ballast_testkit::client::peer_request;
use bytes::Buf as _;
use prost::Message as _;

use crate::fixture::{Fixture, V0_5};
use crate::member::Member;
use crate::origins::SNAPSHOT_DIGEST;
use crate::peers::PeerPorts;

#[tokio::test]
async fn a_snapshot_in_transfer_format_3_is_installed_with_its_origin() {
    let _ports = PeerPorts::hold([24_386, 24_486, 24_586]).await;
    let fixture = Fixture::unpack(V0_5, "transfer");
    let parts = decode_parts(&std::fs::read(fixture.path("parts")).unwrap());
    assert_eq!(parts[0].head.as_ref().unwrap().format, 3);
    assert!(parts.iter().any(|part| part.holds() == Holds::Dictionary));

    let mut member = Member::spawn(&fixture.path("m2"), &[]);
    member.wait_for_log("serving peer traffic").await;
    send_as_leader(&member, parts).await;
    member.wait_for_log("restarting to open").await;
    drop(member);

    // No peer runs, so the last writes can only have come from the snapshot.
    let member = Member::start(&fixture.path("m2"), &["--force-new-cluster"]).await;
    fixture.assert_served_by(&member).await;
    assert_eq!(member.origin_digest().await, Some(SNAPSHOT_DIGEST));
}

/// Splits the body of a gRPC response, in which each message follows a flag and its length.
fn decode_parts(mut body: &[u8]) -> Vec<SnapshotPart> {
    let mut parts = Vec::new();
    while body.has_remaining() {
        assert_eq!(body.get_u8(), 0, "the message is compressed");
        let length = body.get_u32() as usize;
        parts.push(SnapshotPart::decode(body.copy_to_bytes(length)).unwrap());
    }
    parts
}

/// Sends the parts in the name of `m0`, from which they were recorded.
async fn send_as_leader(receiver: &Member, mut parts: Vec<SnapshotPart>) {
    let cluster = receiver.peer().members(MembersRequest {}).await;
    let cluster = cluster.unwrap().into_inner();
    let leader = cluster.members.iter().find(|member| member.name == "m0");
    let leader_id = leader.unwrap().id;

    // The snapshot was fetched as for a rebuild, so its head lacks the leader's vote.
    let head = parts[0].head.as_mut().unwrap();
    head.vote = Some(Vote {
        term: head.applied.unwrap().term,
        voted_for: leader_id,
        committed: true,
    });

    let to = ResponseHeader {
        cluster_id: cluster.cluster_id,
        member_id: cluster.member_id,
        ..ResponseHeader::default()
    };
    let request = peer_request(futures::stream::iter(parts), leader_id, &to);
    receiver.peer().snapshot(request).await.unwrap();
}
