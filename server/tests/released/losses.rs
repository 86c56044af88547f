//! Checks that a store still knows of the writes that it lost under an earlier release.

use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{Loss, Losses, ReportLossRequest};
use ballast_api::{etcdserverpb as pb, supervision};

use crate::archive::run;
use crate::binary::ballast;
use crate::fixture::{Fixture, V0_5, all_keys};
use crate::member::Member;

/// The timeline with the key `given-up`, whose loss a person has accepted.
const GIVEN_UP: &str = "20270102T121155.056Z-6b38e98b77c8f0";
/// The timeline with the key `lost`, whose loss nobody has accepted.
const LOST: &str = "20270102T121157.699Z-6b38e98dfbce51";
/// The timeline that the store has been on since.
const CURRENT: &str = "20270102T121203.211Z-6b38e993a7be75";

#[tokio::test]
async fn a_stored_loss_is_reported_until_it_is_accepted_and_an_accepted_one_stays_so() {
    let fixture = Fixture::unpack(V0_5, "lost");
    let member = Member::start(&fixture.path("m0"), &[]).await;
    let endpoints = format!("--endpoints={}", member.url());
    fixture.assert_served_by(&member).await;

    // No archiver runs, so the member knows all this only from its file.
    let known = report(&member, GIVEN_UP, 245).await;
    assert_eq!(known.timelines, [CURRENT, LOST, GIVEN_UP]);
    assert_eq!(unaccepted_timelines(&member).await, [LOST]);
    report(&member, LOST, 247).await;

    let doctor = ballast().args(["doctor", &endpoints]).output().unwrap();
    let way_back = format!("--timeline {LOST} --take-over --above 247");
    let findings = String::from_utf8_lossy(&doctor.stdout);
    assert!(findings.contains(&way_back), "{doctor:?}");

    // The store is one write below the revision that clients have seen. It goes on serving, because
    // an upgrade must not stop it.
    let accept = || {
        ballast()
            .args(["accept-loss", &endpoints])
            .output()
            .unwrap()
    };
    assert!(!accept().status.success());
    member.put().await.unwrap();
    assert!(accept().status.success());
    assert!(unaccepted_timelines(&member).await.is_empty());
}

#[tokio::test]
async fn the_timeline_that_a_stored_loss_names_gives_the_writes_back() {
    let fixture = Fixture::unpack(V0_5, "lost");
    let way_back = format!("--from=archive --timeline={LOST} --take-over --above=247");
    run(
        &fixture.path(""),
        &format!("restore {way_back} --data-dir=back"),
    );

    let member = Member::start(&fixture.path("back"), &[]).await;
    let records = all_keys(&member, 0).await.kvs;
    let has = |key: &str| records.iter().any(|record| record.key == key);
    assert!(has("kept") && has("lost") && !has("given-up"));
}

/// Reports as an archiver does, and returns all that the member then knows.
async fn report(member: &Member, timeline: &str, seen_revision: i64) -> Losses {
    let loss = Loss {
        seen_revision,
        timeline: timeline.to_owned(),
        ..Loss::default()
    };
    let request = ReportLossRequest {
        cluster_id: member.status().await.header.unwrap().cluster_id,
        news: Some(Losses {
            losses: vec![loss],
            ..Losses::default()
        }),
    };

    let mut client = ArchiveClient::new(member.client().channel);
    let answer = client.report_loss(request).await.unwrap();
    answer.into_inner().known.unwrap()
}

async fn unaccepted_timelines(member: &Member) -> Vec<String> {
    let status = member.maintenance().status(pb::StatusRequest {}).await;
    let losses = supervision::losses(status.unwrap().metadata());
    losses.into_iter().map(|loss| loss.timeline).collect()
}
