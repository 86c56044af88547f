//! Adopts a directory of etcd in place: under flags that fail, with its log elsewhere, and from
//! what a kill has left.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use ballast_testkit::skip;
use tempfile::TempDir;

use crate::binary::ballast;
use crate::fixture::untar;
use crate::member::{Member, run};

const ADOPT: &str = "--adopt-etcd-data";
const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// The data directory of a single etcd member, in a folder of its own.
struct Etcd {
    folder: TempDir,
    dir: PathBuf,
}

impl Etcd {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        untar("etcd-3.4", folder.path());
        let dir = folder.path().join("forced");
        Self { folder, dir }
    }

    /// Moves a part of the directory to another disk, and returns its place there.
    fn move_out(&self, part: &str) -> PathBuf {
        let place = self.folder.path().join("disk");
        fs::rename(self.dir.join(part), &place).unwrap();
        place
    }

    /// Asserts that a start with `flags` fails with `words`, and changes no file.
    async fn assert_refused(&self, flags: &[&str], words: &[&str]) {
        let before = files(self.folder.path());
        let member = Member::spawn(&self.dir, flags);
        member.assert_fails_with(words).await;
        assert!(files(self.folder.path()) == before, "{flags:?}");
    }

    /// Asserts that a start with `flags` serves etcd's keys, and keeps etcd's database.
    async fn assert_adopted(&self, flags: &[&str]) {
        let member = Member::start(&self.dir, flags).await;
        assert!(member.status().await.header.unwrap().revision > 1);
        member.put().await.unwrap();

        assert_eq!(names(&self.dir), ["member", "member.etcd"]);
        assert!(self.dir.join("member.etcd/snap/db").is_file());
    }
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Everything under `dir`, with the contents of the files.
fn files(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for name in names(dir) {
        let path = dir.join(name);
        if path.is_dir() {
            found.extend(files(&path));
        }
        found.insert(path.clone(), fs::read(path).ok());
    }
    found
}

fn wal_dir(log: &Path) -> String {
    format!("--wal-dir={}", log.display())
}

#[tokio::test]
async fn a_server_that_could_not_serve_leaves_the_directory_to_etcd() {
    let etcd = Etcd::new();

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("http://{}", taken.local_addr().unwrap());
    for flag in ["--listen-metrics-urls", "--listen-peer-urls"] {
        let flags = [ADOPT, flag, &taken];
        etcd.assert_refused(&flags, &["listen on"]).await;
    }

    let own = local_url(free_port());
    let twice = [
        ADOPT,
        "--listen-metrics-urls",
        &own,
        "--listen-peer-urls",
        &own,
    ];
    etcd.assert_refused(&twice, &["listen on"]).await;

    let certificate = [ADOPT, "--cert-file=absent.crt", "--key-file=absent.key"];
    etcd.assert_refused(&certificate, &["absent."]).await;

    let quota = [ADOPT, "--quota-backend-bytes=1000"];
    let words = ["etcd can start again", "raise --quota-backend-bytes"];
    etcd.assert_refused(&quota, &words).await;

    etcd.assert_adopted(&[ADOPT]).await;
}

#[tokio::test]
async fn a_log_behind_a_link_stays_on_its_disk() {
    let etcd = Etcd::new();
    let disk = etcd.move_out("member/wal");
    let original = fs::read(disk.join(SEGMENT)).unwrap();
    let link = etcd.folder.path().join("link");
    symlink(&disk, &link).unwrap();

    etcd.assert_refused(&[ADOPT], &["the --wal-dir that etcd had"])
        .await;
    etcd.assert_adopted(&[ADOPT, &wal_dir(&link)]).await;

    assert!(link.is_symlink() && disk.join("synced.mark").exists());
    let kept = disk.join("wal.etcd").join(SEGMENT);
    assert!(fs::read(kept).unwrap() == original);
}

#[tokio::test]
async fn a_wal_dir_that_leads_into_the_folder_member_is_exchanged_with_it() {
    let etcd = Etcd::new();
    let link = etcd.folder.path().join("link");
    symlink(etcd.dir.join("member/wal"), &link).unwrap();

    etcd.assert_adopted(&[ADOPT, &wal_dir(&link)]).await;

    assert_eq!(names(&etcd.dir.join("member.etcd/wal")), [SEGMENT]);
}

#[tokio::test]
async fn a_link_in_the_folder_member_is_refused() {
    for (part, remedy) in [("member", "--data-dir itself"), ("member/wal", "--wal-dir")] {
        let etcd = Etcd::new();
        symlink(etcd.move_out(part), etcd.dir.join(part)).unwrap();

        etcd.assert_refused(&[ADOPT], &["is a link", remedy]).await;
    }
}

/// Starts a server that sees `place` as a mount of its own. None if there are no user namespaces.
fn spawn_with_mount(etcd: &Etcd, place: &Path, options: &str) -> Option<ServerProcess> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount"]);
        command
    };
    let probe = unshare()
        .args(["mount", "--bind"])
        .args([place, place])
        .output();
    let is_possible = probe.ok()?.status.success();

    let script = format!(r#"mount --bind -o {options} "$0" "$0" && exec "$@""#);
    let mut command = unshare();
    command
        .args(["sh", "-c", &script])
        .arg(place)
        .arg(ballast().get_program())
        .args([ADOPT, &wal_dir(&etcd.folder.path().join("disk"))])
        .arg("--data-dir")
        .arg(&etcd.dir)
        .args(listen_flags(
            &local_url(free_port()),
            &local_url(free_port()),
        ));
    is_possible.then(|| ServerProcess::spawn(&mut command).unwrap())
}

#[tokio::test]
async fn the_log_may_be_a_mount_unless_it_is_read_only_and_the_folder_member_may_not() {
    let etcd = Etcd::new();
    let disk = etcd.move_out("member/wal");
    let member = etcd.dir.join("member");

    for (place, options, expected) in [
        (&disk, "ro", "etcd can start again"),
        (&member, "rw", "is a mount"),
        (&disk, "rw", READY),
    ] {
        let Some(mut server) = spawn_with_mount(&etcd, place, options) else {
            skip::report("it needs user namespaces, `unshare` and `mount`");
            return;
        };
        server.wait_for_log(expected).await.unwrap();
    }
}

#[tokio::test]
async fn an_adoption_that_was_killed_after_any_rename_is_finished() {
    let moving = format!("disk/wal.moving/{SEGMENT}");
    let renames = [
        ("forced/member", "forced/member.exchanged"),
        ("forced/member.adopting", "forced/member"),
        ("forced/member.exchanged", "forced/member.adopting"),
        (&format!("disk/{SEGMENT}"), &moving),
        ("disk/wal.moving", "disk/wal.etcd"),
    ];
    for count in 1..=renames.len() {
        let etcd = Etcd::new();
        let top = etcd.folder.path();
        let imported = top.join("imported");
        run(
            &["import", "--data-dir", imported.to_str().unwrap()],
            &etcd.dir,
        );
        fs::rename(imported.join("member"), etcd.dir.join("member.adopting")).unwrap();
        let disk = etcd.move_out("member/wal");

        for (from, to) in &renames[..count] {
            fs::create_dir_all(top.join(to).parent().unwrap()).unwrap();
            fs::rename(top.join(from), top.join(to)).unwrap();
        }

        etcd.assert_adopted(&[ADOPT, &wal_dir(&disk)]).await;
        assert_eq!(names(&disk.join("wal.etcd")), [SEGMENT], "{count} renames");
    }
}

#[tokio::test]
async fn the_log_of_etcd_is_not_called_damaged() {
    let etcd = Etcd::new();
    let dir = etcd.folder.path().join("new");

    let member = Member::spawn(&dir, &[&wal_dir(&etcd.dir.join("member/wal"))]);

    member.assert_fails_with(&["is the log of an etcd"]).await;
    assert!(!dir.exists());
}

#[tokio::test]
async fn no_store_is_founded_inside_or_around_the_directory_of_etcd() {
    let etcd = Etcd::new();
    for dir in [&etcd.dir.join("default"), etcd.folder.path()] {
        let member = Member::spawn(dir, &[ADOPT, "--name=default"]);

        member.assert_fails_with(&["holds no store, but"]).await;
        assert!(!dir.join("member").exists());
    }
}
