//! Imports directories of etcd 3.4 that have a past: restored, forced, or used through the v2 API.

use std::fs;

use ballast_testkit::dynamic::Session;
use serde_json::json;
use tempfile::TempDir;

use crate::fixture::untar;
use crate::member::{Member, run};

fn directories() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    untar("etcd-3.4", folder.path());
    folder
}

/// Imports the directory `name` to `new/NAME`, and returns the warnings.
fn import(folder: &TempDir, name: &str) -> Vec<String> {
    let target = folder.path().join("new").join(name);
    let args = ["import", "--data-dir", target.to_str().unwrap()];
    let printed = run(&args, &folder.path().join(name));
    let warnings = printed.lines().filter(|line| line.starts_with("warning"));
    warnings.map(str::to_owned).collect()
}

#[test]
fn only_members_that_are_still_in_the_cluster_are_warned_of() {
    let folder = directories();
    for name in ["forced", "forced-killed", "restored", "restored-started"] {
        assert_eq!(import(&folder, name), [""; 0], "{name}");
    }
    let warnings = import(&folder, "three").concat();
    assert!(warnings.contains("one of 3 members"), "{warnings}");
}

#[test]
fn the_v2_keys_that_stay_behind_are_named() {
    let folder = directories();
    let warnings = import(&folder, "v2").concat();
    assert!(
        warnings.contains(r#"20 keys of the v2 API, under "/net", "/older", "/queue";"#),
        "{warnings}"
    );
    assert_eq!(import(&folder, "v2-emptied"), [""; 0]);
}

#[test]
fn a_damaged_v2_store_does_not_hold_back_the_v3_data() {
    let folder = directories();
    let snap = "v2/member/snap/0000000000000002-0000000000000015.snap";
    let mut bytes = fs::read(folder.path().join(snap)).unwrap();
    bytes[100] ^= 1;
    fs::write(folder.path().join(snap), bytes).unwrap();
    let warnings = import(&folder, "v2").concat();
    assert!(
        warnings.contains("v2 API") && warnings.contains(snap),
        "{warnings}"
    );
}

#[tokio::test]
async fn passwords_that_the_log_holds_in_plain_text_are_hashed_alike_for_every_member() {
    let folder = directories();
    let summaries = ["a", "b"].map(|name| {
        let target = folder.path().join(name);
        let args = ["import", "--data-dir", target.to_str().unwrap()];
        run(&args, &folder.path().join("passwords"))
    });
    assert_eq!(summaries[0], summaries[1]);
    let member = Member::start(&folder.path().join("a"), &[]).await;
    let session = Session {
        channel: member.client().channel,
        token: None,
    };
    for (password, is_right) in [("first", false), ("second", true)] {
        let login = json!({"name": "root", "password": password});
        let answer = session.call("Auth/Authenticate", login).await;
        assert_eq!(answer.is_ok(), is_right, "{password}: {answer:?}");
    }
}
