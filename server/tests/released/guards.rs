//! Checks that a member which an earlier release took out of service stays out after an upgrade.

use ballast_api::etcdserverpb as pb;
use ballast_api::supervision;
use ballast_testkit::wait::eventually;
use tonic::Code;

use crate::fixture::{Fixture, V0_4};
use crate::member::Member;
use crate::peers::{PATIENT, PeerPorts};

#[tokio::test]
async fn members_with_a_stored_mismatch_serve_no_keys_but_still_vote() {
    let ports = PeerPorts::hold([24_382, 24_482, 24_582]).await;
    let fixture = Fixture::unpack(V0_4, "mismatch");
    let spawn = |name| Member::spawn(&fixture.path(name), &[PATIENT]);

    // These two have the same data, so only their stored finding tells them that it is wrong.
    let mut members = vec![spawn("m0"), spawn("m1")];
    let forwarders = ports.connect(&mut members).await;
    assert_is_blamed(&members[0], "m0").await;
    assert_is_blamed(&members[1], "m1").await;
    drop(forwarders);

    // The member with the right data needs their votes. Reads may fail until it has taken over.
    members.push(spawn("m2"));
    let _forwarders = ports.connect(&mut members).await;
    eventually("the member with the right data leads", || async {
        let status = members[2].status().await;
        (status.leader == status.header?.member_id).then_some(())
    })
    .await;
    fixture.assert_served_by(&members[2]).await;
    assert_is_blamed(&members[0], "m0").await;
}

/// Asserts that the member refuses requests for keys, and reports the mismatch as it was recorded.
async fn assert_is_blamed(member: &Member, name: &str) {
    let read = pb::RangeRequest {
        key: "late".into(),
        serializable: true,
        ..Default::default()
    };
    for refusal in [
        member.kv().range(read).await.unwrap_err(),
        member.put().await.unwrap_err(),
    ] {
        assert_eq!(refusal.code(), Code::Unavailable);
        assert!(refusal.message().contains("data mismatch"), "{refusal}");
    }

    let status = member.maintenance().status(pb::StatusRequest {}).await;
    let known = supervision::mismatches(status.unwrap().metadata());
    let wrong = known.mismatches[0].wrong.as_ref().unwrap();
    let other = known.mismatches[0].other.as_ref().unwrap();
    assert!(known.stopped);
    assert_eq!(wrong.name, name);
    assert_eq!((wrong.revision, other.revision), (2, 245));
}

#[tokio::test]
async fn a_member_that_was_rolled_back_starts_only_as_a_new_cluster() {
    let fixture = Fixture::unpack(V0_4, "rolled-back");
    let dir = fixture.path("m0");
    let mark = dir.join("member/rolled-back");
    let finding = std::fs::read_to_string(&mark).unwrap();

    // No peer runs, so only the file can keep the member out.
    Member::spawn(&dir, &[])
        .assert_fails_with(&[finding.trim_end()])
        .await;
    assert!(mark.exists());

    let member = Member::start(&dir, &["--force-new-cluster"]).await;
    fixture.assert_served_by(&member).await;
    member.put().await.unwrap();
    assert!(!mark.exists());
}
