//! Checks that a cluster which an earlier release has forced is not forced again by an upgrade.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::eventually;
use tokio::task::spawn_blocking;

use crate::fixture::{Fixture, V0_4, V0_5};
use crate::member::{Member, run};
use crate::opens::PEER_PORTS;
use crate::peers::{PATIENT, PeerPorts};

const FORCE: &str = "--force-new-cluster";

async fn count_members(member: &Member) -> usize {
    let request = pb::MemberListRequest { linearizable: true };
    let listed = member.client().cluster.member_list(request).await;
    listed.unwrap().into_inner().members.len()
}

#[tokio::test]
async fn a_forced_cluster_ignores_its_forgotten_flag_and_keeps_a_dropped_member_out() {
    let ports = PeerPorts::hold([24_385, 24_485, 24_585]).await;
    let fixture = Fixture::unpack(V0_5, "forced");

    // A second forcing would drop `m1`, which has joined since the first.
    let mut members = [
        Member::spawn(&fixture.path("m0"), &[PATIENT, FORCE]),
        Member::spawn(&fixture.path("m1"), &[PATIENT]),
    ];
    let _forwarders = ports.connect(&mut members).await;
    assert_eq!(count_members(&members[0]).await, 2);
    assert!(members[0].log().contains("ignoring --force-new-cluster"));

    // The directory of `m2` is from before the forcing.
    Member::spawn(&fixture.path("m2"), &[])
        .assert_exits_with(0, &["permanently removed from the cluster"])
        .await;
    for member in &members {
        fixture.assert_served_by(member).await;
    }
}

#[tokio::test]
async fn a_flag_on_data_without_a_record_acts_only_after_a_start_without_it() {
    let ports = PeerPorts::hold(PEER_PORTS).await;
    let fixture = Fixture::unpack(V0_4, "three");
    let spawn = |name| Member::spawn(&fixture.path(name), &[PATIENT, FORCE]);

    let mut members = ["m0", "m1", "m2"].map(spawn);
    let forwarders = ports.connect(&mut members).await;
    for member in &members {
        assert_eq!(count_members(member).await, 3);
        assert!(member.log().contains("which may be left over"));
        fixture.assert_served_by(member).await;
    }
    drop((members, forwarders));

    // The other two are lost, and the administrator follows the advice.
    let without_flag = Member::spawn(&fixture.path("m0"), &[PATIENT]);
    let record = fixture.path("m0/member/forced");
    eventually("the record is gone", || async {
        (!record.exists()).then_some(())
    })
    .await;
    drop(without_flag);

    let forced = Member::start(&fixture.path("m0"), &[FORCE]).await;
    assert_eq!(count_members(&forced).await, 1);
    fixture.assert_served_by(&forced).await;
}

#[tokio::test]
async fn a_rebuild_does_not_arm_a_flag_that_may_be_left_over() {
    let ports = PeerPorts::hold(PEER_PORTS).await;
    let fixture = Fixture::unpack(V0_4, "three");
    let spawn = |name| Member::spawn(&fixture.path(name), &[PATIENT, FORCE]);
    let mut members = Vec::from(["m0", "m1"].map(spawn));
    let _forwarders = ports.connect(&mut members).await;

    // The rebuild needs two members that have applied the same entries. It must not block this
    // thread, which forwards its connections.
    for member in &members {
        assert_eq!(count_members(member).await, 3);
    }
    let dir = fixture.path("m2");
    let rebuild = spawn_blocking(move || run(&["rebuild", "--data-dir"], &dir));
    rebuild.await.unwrap();

    members.push(spawn("m2"));
    let _forwarders = ports.connect(&mut members).await;
    assert_eq!(count_members(&members[2]).await, 3);
}
