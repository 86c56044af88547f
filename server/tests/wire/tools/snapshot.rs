//! Tests restores of snapshot files, and what the tools say of a file that they cannot read.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use ballast_api::error::Error;
use ballast_api::etcdserverpb::RangeRequest;

use super::{fails, replace_data, succeeds};
use crate::harness::{Server, put};

#[test]
fn a_cut_or_packed_snapshot_is_called_so() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let save = format!("snapshot save s.db --endpoints={}", server.url());
    succeeds(dir, &save);
    let whole = fs::read(dir.join("s.db")).unwrap();
    // The second length is that of a file with a hash.
    for (len, of_etcd) in [(9000, "snapshot missing hash"), (8224, "expected sha256")] {
        fs::write(dir.join("cut.db"), &whole[..len]).unwrap();
        let words = [of_etcd, "cut.db is not a complete", &len.to_string()];
        fails(dir, "snapshot restore cut.db", &words);
    }
    for (packing, script) in [
        ("gzip", "gzip <s.db >packed"),
        ("xz", "xz -0 <s.db >packed"),
        ("tar", "tar -cf packed s.db"),
        ("zip", r"printf 'PK\003\004' >packed"),
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(dir);
        assert!(shell.status().unwrap().success());
        fails(dir, "snapshot prove packed", &["could not run", packing]);
        for tool in [
            "snapshot restore",
            "snapshot restore --skip-hash-check",
            "snapshot status",
            "snapshot verify",
            "import",
            "export",
        ] {
            let expected = format!("packed is packed with {packing}: unpack it");
            fails(dir, &format!("{tool} packed"), &[&expected]);
        }
    }
    assert!(!dir.join("default.etcd/member").exists());
}

#[tokio::test]
async fn restores_of_snapshots_never_serve_a_revision_twice() {
    assert_no_revision_is_served_twice("restore --from backup.db").await;
}

#[tokio::test]
async fn snapshot_restore_of_one_member_never_serves_a_revision_twice() {
    assert_no_revision_is_served_twice("snapshot restore backup.db").await;
}

async fn assert_no_revision_is_served_twice(restore: &str) {
    let mut server = Server::start();
    let dir = server.data_dir().parent().unwrap().to_owned();
    let save = format!("snapshot save backup.db --endpoints={}", server.url());
    server.kv().await.put(put("old/k", "v")).await.unwrap();
    succeeds(&dir, &save);
    // One file twice, then a snapshot of the restored store, then its prefix without a new key.
    let mut served = 2;
    for new_file in [Some(""), None, Some(""), Some("old/")] {
        match new_file {
            Some("") => drop(succeeds(&dir, &save)),
            Some(prefix) => drop(succeeds(&dir, &format!("{save} --prefix={prefix}"))),
            None => {}
        }
        replace_data(&mut server, restore);
        let written = server.kv().await.put(put("new", "v")).await.unwrap();
        let revision = written.get_ref().header.unwrap().revision;
        assert!(revision > served + 1, "{revision} after {served}");
        served = revision;
    }
}

/// A server with the key `a/k`, and its snapshot `backup.db` at revision 3 in the returned folder.
async fn saved_at_revision_3() -> (Server, PathBuf) {
    let server = Server::start();
    for value in ["first", "second"] {
        server.kv().await.put(put("a/k", value)).await.unwrap();
    }

    let dir = server.data_dir().parent().unwrap().to_owned();
    succeeds(
        &dir,
        &format!("snapshot save backup.db --endpoints={}", server.url()),
    );
    (server, dir)
}

/// Reads `a/k` at this revision, or at the current one if that is 0.
fn read_at(revision: i64) -> RangeRequest {
    RangeRequest {
        key: "a/k".into(),
        revision,
        ..RangeRequest::default()
    }
}

#[tokio::test]
async fn snapshot_restore_marks_the_history_compacted_unless_a_flag_keeps_the_revision() {
    let (mut server, _) = saved_at_revision_3().await;

    for flag in ["", "--mark-compacted", "--bump-revision=7"] {
        replace_data(&mut server, &format!("snapshot restore backup.db {flag}"));
        let refusal = server.kv().await.range(read_at(3)).await.unwrap_err();
        assert!(Error::Compacted.is(&refusal), "{flag}: {refusal}");
    }

    for flag in ["--bump-revision=0", "--mark-compacted=false"] {
        replace_data(&mut server, &format!("snapshot restore backup.db {flag}"));
        let past = server
            .kv()
            .await
            .range(read_at(2))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(past.header.unwrap().revision, 3, "{flag}");
        assert_eq!(past.kvs[0].value, "first", "{flag}");
    }
}

#[tokio::test]
async fn snapshot_restore_adds_exactly_a_billion_on_each_of_several_hosts() {
    let (_server, dir) = saved_at_revision_3().await;

    for (name, port) in [("a", 1), ("b", 2)] {
        let restore = format!(
            "snapshot restore backup.db --name={name} \
             --initial-advertise-peer-urls=http://127.0.0.1:{port} \
             --initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2"
        );
        let printed = succeeds(&dir, &restore);
        assert!(printed.contains(" at revision 1000000003,"), "{printed}");
    }
}

#[tokio::test]
async fn snapshot_restore_adds_a_billion_to_a_snapshot_that_is_ahead_of_the_clock() {
    const AHEAD: i64 = 1 << 60;
    let (mut server, dir) = saved_at_revision_3().await;
    replace_data(
        &mut server,
        &format!("snapshot restore backup.db --bump-revision={AHEAD}"),
    );
    succeeds(
        &dir,
        &format!("snapshot save ahead.db --endpoints={}", server.url()),
    );

    let printed = succeeds(&dir, "snapshot restore ahead.db --data-dir=again");
    let expected = format!(" at revision {},", AHEAD + 1_000_000_003);
    assert!(printed.contains(&expected), "{printed}");
}

#[tokio::test]
async fn restore_prefix_writes_nothing_into_a_younger_store_unless_the_user_insists() {
    let (_source, dir) = saved_at_revision_3().await;
    let younger = Server::start();
    let restore = format!(
        "snapshot restore-prefix backup.db --prefix=a/ --endpoints={}",
        younger.url()
    );

    fails(
        &dir,
        &restore,
        &["revision 3 and this store is at 1", "--keep-revision"],
    );
    let found = younger.kv().await.range(read_at(0)).await.unwrap();
    assert_eq!(found.get_ref().header.unwrap().revision, 1);

    succeeds(&dir, &format!("{restore} --keep-revision"));
    let found = younger.kv().await.range(read_at(0)).await.unwrap();
    assert_eq!(found.get_ref().kvs[0].value, "second");

    // A store that has reached the snapshot's revision needs no flag.
    younger.kv().await.put(put("other", "v")).await.unwrap();
    succeeds(&dir, &format!("{restore} --dest-prefix=b/"));
}
