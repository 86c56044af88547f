//! Checks that a member which an earlier release took out of service stays out after an upgrade.

use ballast_api::ballast::v1::Mismatches;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::etcdserverpb as pb;
use ballast_api::supervision;
use ballast_testkit::wait::eventually;
use tonic::Code;

use crate::fixture::{Fixture, V0_4, V0_5, all_keys};
use crate::member::{Member, restore};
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

#[tokio::test]
async fn an_outvoted_member_stays_out_and_keeps_its_writes_while_the_majority_serves() {
    let ports = PeerPorts::hold([24_383, 24_483, 24_583]).await;
    let fixture = Fixture::unpack(V0_5, "outvoted");
    let spawn = |name| Member::spawn(&fixture.path(name), &[PATIENT]);

    // No peer runs, so only the stored verdict can tell the member that it is outvoted.
    let outvoted = spawn("m2");
    assert_outvotes_m2(&known_mismatches(&outvoted).await);
    assert_serves_no_keys(&outvoted).await;

    let mut members = [spawn("m0"), spawn("m1"), outvoted];
    let _forwarders = ports.forward(&members);
    for member in &mut members[..2] {
        member.ready().await;
        member.put().await.unwrap();
        let records = all_keys(member, 0).await.kvs;
        let has = |key: &str| records.iter().any(|record| record.key == key);
        assert!(has("majority") && !has("minority"));
        assert_outvotes_m2(&known_mismatches(member).await);
    }
    assert_serves_no_keys(&members[2]).await;

    // The outvoted member has the only copy of the key `minority`.
    let (backup, dir) = (fixture.path("kept.db"), fixture.path("kept"));
    members[2].save(&backup);
    restore(&backup, &dir, &[]);
    let kept = Member::start(&dir, &[]).await;
    fixture.assert_served_by(&kept).await;
}

#[track_caller]
fn assert_outvotes_m2(known: &Mismatches) {
    let verdict = &known.mismatches[0];
    assert_eq!(verdict.kind(), Kind::History, "{known:?}");
    assert_eq!(verdict.wrong.as_ref().unwrap().name, "m2");
    assert!(verdict.by_majority, "{known:?}");
}

async fn assert_serves_no_keys(member: &Member) {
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
}

/// Waits for the client port, which an outvoted member opens without becoming ready.
async fn known_mismatches(member: &Member) -> Mismatches {
    let status = || async { member.maintenance().status(pb::StatusRequest {}).await.ok() };
    supervision::mismatches(eventually("the status", status).await.metadata())
}

/// Asserts that the member refuses requests for keys, and reports the mismatch as it was recorded.
async fn assert_is_blamed(member: &Member, name: &str) {
    assert_serves_no_keys(member).await;

    let known = known_mismatches(member).await;
    let wrong = known.mismatches[0].wrong.as_ref().unwrap();
    let other = known.mismatches[0].other.as_ref().unwrap();
    assert!(known.stopped);
    assert_eq!(wrong.name, name);
    assert_eq!((wrong.revision, other.revision), (2, 245));
}

#[tokio::test]
async fn a_member_that_was_rolled_back_starts_only_as_a_new_cluster() {
    for release in [V0_4, V0_5] {
        assert_starts_only_as_a_new_cluster(&Fixture::unpack(release, "rolled-back")).await;
    }
}

async fn assert_starts_only_as_a_new_cluster(fixture: &Fixture) {
    let dir = fixture.path("m0");
    let mark = dir.join("member/rolled-back");
    let file = std::fs::read_to_string(&mark).unwrap();
    let finding = file.lines().next().unwrap();

    // No peer runs, so only the file can keep the member out. A file that the member could not
    // understand would give the status 1.
    Member::spawn(&dir, &["--detailed-exit-status"])
        .assert_exits_with(
            supervision::exit::DATA_LOST,
            &[finding, r#""reason":"set-back""#],
        )
        .await;
    assert!(mark.exists());

    let member = Member::start(&dir, &["--force-new-cluster"]).await;
    fixture.assert_served_by(&member).await;
    member.put().await.unwrap();
    assert!(!mark.exists());
}
