//! Tests auth data that release 0.1.0 kept without enforcing it, and what keeps that release out.

use std::path::Path;

use ballast_api::error::Error;
use ballast_storage::StorageError;
use ballast_storage::backend::current::{self, Found};
use ballast_storage::schema::{Table, meta};
use ballast_storage::wal::dump;
use ballast_testkit::dynamic::{Session, password};
use serde_json::json;

use crate::fixture::Fixture;
use crate::member::{Member, restore, run};

const IGNORE: &str = "--unsafe-ignore-auth";
const FAST: &str = "--bcrypt-cost=4";

fn session(member: &Member) -> Session {
    Session {
        channel: member.client().channel,
        token: None,
    }
}

async fn assert_enforced(member: &Member) {
    assert_eq!(
        member.put().await.unwrap_err().message(),
        Error::UserEmpty.text()
    );
}

#[tokio::test]
async fn restored_users_are_in_force_unless_that_is_turned_off() {
    let fixture = Fixture::unpack("auth-enabled");
    assert_enforced(&Member::start(&fixture.path("m0"), &[]).await).await;
    let member = Member::start(&fixture.path("m0"), &[IGNORE]).await;
    fixture.assert_served_by(&member).await;

    // The flag leaves the setting in the data.
    let snapshot = fixture.path("snapshot.db");
    member.save(&snapshot);
    assert!(restore(&snapshot, &fixture.path("kept"), &[]).contains("--disable-auth"));
    assert_enforced(&Member::start(&fixture.path("kept"), &[]).await).await;
    restore(&snapshot, &fixture.path("off"), &["--disable-auth"]);
    fixture
        .assert_served_by(&Member::start(&fixture.path("off"), &[]).await)
        .await;
}

#[tokio::test]
async fn what_was_acknowledged_without_enforcement_survives_a_replay_with_it() {
    let fixture = Fixture::unpack("auth-enabled");
    let flags = [IGNORE, FAST, "--backend-batch-interval=1h"];
    let member = Member::start(&fixture.path("m0"), &flags).await;
    member.put().await.unwrap();
    let reset = json!({"name": "root", "password": password("root")});
    session(&member)
        .call("Auth/UserChangePassword", reset)
        .await
        .unwrap();
    drop(member);
    let member = Member::start(&fixture.path("m0"), &[]).await;
    let root = session(&member).login("root").await.unwrap();
    let range = root.call("KV/Range", json!({"key": "new"})).await.unwrap();
    assert_eq!(range["count"], "1");
}

#[tokio::test]
async fn a_log_with_an_auth_command_that_was_skipped_replays_alike() {
    let fixture = Fixture::unpack("auth-command");
    fixture.rewind();
    fixture
        .assert_served_by(&Member::start(&fixture.path("m0"), &[]).await)
        .await;
}

fn declared_format(dir: &Path) -> u8 {
    let db = dir.join("member/db");
    let Found::Database(name) = current::recover(&db).unwrap() else {
        panic!("no database in {}", db.display());
    };
    let engine = name.kind.open(&name.path(&db), 1 << 20).unwrap();
    engine.get(&Table::Meta.key(meta::FORMAT)).unwrap().unwrap()[0]
}

/// Release 0.1.0 accepts only entry kinds up to 2 and only database format 2.
#[tokio::test]
async fn auth_commands_and_enabled_auth_are_marked_as_newer() {
    const SLED: &str = "--storage-engine=sled";
    let fixture = Fixture::unpack("sled");
    let dir = fixture.path("m0");
    assert_eq!(declared_format(&dir), 2);
    let member = Member::start(&dir, &[SLED, FAST]).await;
    session(&member).enable_auth().await.unwrap();
    member.stop().await;
    assert_eq!(declared_format(&dir), 3);
    run(&["defrag", SLED, "--data-dir"], &dir);
    assert_eq!(declared_format(&dir), 3);
    let mut newer = 0;
    dump::entries::<StorageError>(&dir.join("member/wal"), &mut |entry| {
        newer += usize::from(entry.kind > 2);
        Ok(())
    })
    .unwrap();
    // The user, the role, the grant, the switch and the login.
    assert_eq!(newer, 5);
}
