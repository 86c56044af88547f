//! Tests restores of snapshot files, and what the tools say of a file that they cannot read.

use std::fs;
use std::process::Command;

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
        replace_data(&mut server, "restore --from backup.db");
        let written = server.kv().await.put(put("new", "v")).await.unwrap();
        let revision = written.get_ref().header.unwrap().revision;
        assert!(revision > served + 1, "{revision} after {served}");
        served = revision;
    }
}
