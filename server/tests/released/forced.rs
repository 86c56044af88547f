//! Checks that a cluster which an earlier release has forced is not forced again by an upgrade.

use ballast_api::etcdserverpb as pb;

use crate::fixture::{Fixture, V0_5};
use crate::member::Member;
use crate::peers::{PATIENT, PeerPorts};

#[tokio::test]
async fn a_forced_cluster_ignores_its_forgotten_flag_and_keeps_a_dropped_member_out() {
    let ports = PeerPorts::hold([24_385, 24_485, 24_585]).await;
    let fixture = Fixture::unpack(V0_5, "forced");

    // A second forcing would drop `m1`, which has joined since the first.
    let mut members = [
        Member::spawn(&fixture.path("m0"), &[PATIENT, "--force-new-cluster"]),
        Member::spawn(&fixture.path("m1"), &[PATIENT]),
    ];
    let _forwarders = ports.connect(&mut members).await;
    let request = pb::MemberListRequest { linearizable: true };
    let listed = members[0].client().cluster.member_list(request).await;
    assert_eq!(listed.unwrap().into_inner().members.len(), 2);
    assert!(members[0].log().contains("ignoring --force-new-cluster"));

    // The directory of `m2` is from before the forcing.
    Member::spawn(&fixture.path("m2"), &[])
        .assert_exits_with(0, &["permanently removed from the cluster"])
        .await;
    for member in &members {
        fixture.assert_served_by(member).await;
    }
}
