//! Tests that data with auth enabled is refused unless `--unsafe-ignore-auth` is set.

use crate::fixture::Fixture;
use crate::member::{Member, restore};

const IGNORE: &str = "--unsafe-ignore-auth";

#[tokio::test]
async fn data_with_authentication_enabled_opens_only_on_request() {
    let fixture = Fixture::unpack("auth-enabled");
    let refusal = ["authentication enabled", IGNORE];
    Member::spawn(&fixture.path("m0"), &[])
        .assert_fails_with(&refusal)
        .await;
    let member = Member::start(&fixture.path("m0"), &[IGNORE]).await;
    fixture.assert_served_by(&member).await;
    assert!(member.log().contains("without authentication"));

    // The flag leaves the setting in the data.
    let snapshot = fixture.path("snapshot.db");
    member.save(&snapshot);
    assert!(restore(&snapshot, &fixture.path("kept"), &[]).contains("--disable-auth"));
    Member::spawn(&fixture.path("kept"), &[])
        .assert_fails_with(&refusal)
        .await;
    restore(&snapshot, &fixture.path("off"), &["--disable-auth"]);
    fixture
        .assert_served_by(&Member::start(&fixture.path("off"), &[]).await)
        .await;
}

#[tokio::test]
async fn a_log_with_an_auth_command_opens_only_on_request() {
    let fixture = Fixture::unpack("auth-command");
    fixture.rewind();
    Member::spawn(&fixture.path("m0"), &[])
        .assert_fails_with(&["auth command", IGNORE])
        .await;
    let member = Member::start(&fixture.path("m0"), &[IGNORE]).await;
    fixture.assert_served_by(&member).await;
    assert!(member.log().contains("skipping an auth command"));
}
