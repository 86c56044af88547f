//! Tests what a person meets in the tools: help, a terminal, a tilde, a pipe and Ctrl-C.

use std::fs;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;

use ballast_testkit::process::ServerProcess;
use ballast_testkit::wait::{TIMEOUT, eventually};
use rustix::process::Signal;
use tempfile::TempDir;

use super::{fails, run, succeeds};
use crate::binary::ballast;
use crate::harness::Server;
use crate::progress::{stalling_member, terminal};

/// A folder with the snapshot `s.db`.
fn with_snapshot() -> TempDir {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::start());
    succeeds(
        dir.path(),
        &format!("snapshot save s.db --endpoints={}", server.url()),
    );
    dir
}

/// What `line` shows on a terminal of 80 columns.
fn on_terminal(dir: &Path, line: &str) -> String {
    on_terminal_as("ballast", dir, line)
}

fn on_terminal_as(program_name: &str, dir: &Path, line: &str) -> String {
    let (terminal, mut output) = terminal();
    let mut child = ballast()
        .arg0(program_name)
        .args(line.split(' '))
        .env("TERM", "dumb")
        .env_remove("CLICOLOR_FORCE")
        .current_dir(dir)
        .stdout(terminal.try_clone().unwrap())
        .stderr(terminal)
        .spawn()
        .unwrap();
    let shown = std::iter::from_fn(|| output.blocking_recv())
        .flatten()
        .collect();
    child.wait().unwrap();
    String::from_utf8(shown).unwrap()
}

#[test]
fn help_has_an_example_and_fits_the_terminal() {
    for line in [
        "--help",
        "help restore",
        "help archive run",
        "mirror",
        "top -h",
        "help wal",
    ] {
        let shown = on_terminal(Path::new("."), line);
        assert!(shown.contains("Example"), "{shown}");
        assert!(shown.lines().all(|line| line.len() <= 80), "{shown}");
        assert_eq!(shown.contains("--max-wals '"), line == "--help");
    }
}

#[test]
fn only_a_terminal_gets_a_log_without_json() {
    let dir = with_snapshot();
    let dir = dir.path();
    for (line, said) in [
        ("import s.db --data-dir=a", "revision 1"),
        ("defrag --data-dir=a", "defragmented"),
        ("export s.db --data-dir=b", "revision 1"),
        ("snapshto save", "ballast snapshot"),
        // This server ends after it has begun to log, and before it listens.
        ("--initial-cluster=?", "info  starting ballast"),
    ] {
        let shown = on_terminal(dir, line);
        assert!(shown.contains(said) && !shown.contains("{\""), "{shown}");
    }

    let json = r#"{"level":"info""#;
    assert!(on_terminal(dir, "--initial-cluster=? --log-format=json").starts_with(json));
    assert!(succeeds(dir, "defrag --data-dir=a").contains(json));
    assert!(on_terminal_as("/usr/bin/etcd", dir, "--initial-cluster=?").starts_with(json));
    assert!(on_terminal_as("etcd", dir, "--election-timeout=1").starts_with('{'));
}

#[test]
fn a_tilde_is_the_home_unless_the_literal_path_exists() {
    let (home, dir) = (with_snapshot(), tempfile::tempdir().unwrap());
    fs::create_dir_all(dir.path().join("~/old")).unwrap();
    let warnings_of = |line: &str| {
        let mut command = ballast();
        command.args(line.split(' ')).env("HOME", home.path());
        let output = command.current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };

    warnings_of("restore --from=~/s.db --data-dir=~/new --scratch-dir=~");
    assert!(home.path().join("new/member").exists());

    let said = warnings_of("import ~/s.db --data-dir=~/old");
    assert!(said.contains("is read as ./~/old"), "{said}");
    assert!(dir.path().join("~/old/member").exists());
}

#[test]
fn json_is_asked_for_in_one_way() {
    let dir = with_snapshot();
    for line in [
        "snapshot status s.db",
        "snapshot prove s.db",
        "restore --from=s.db",
        "archive list .",
    ] {
        let printed = succeeds(dir.path(), &format!("{line} -o json"));
        assert!(printed.starts_with('{'), "{line}: {printed}");
    }
}

#[test]
fn a_mistake_is_named_and_has_the_status_of_the_reference() {
    let dir = tempfile::tempdir().unwrap();
    let words = ["months or minutes", "s.db does not exist"];
    fails(dir.path(), "restore --from=s.db --at=1M-ago", &words);

    for (line, status) in [
        ("snapshto", 1),
        ("import s.db --name=m1", 1),
        ("export s.db --name=m1", 1),
        ("top --endpoints=ftp://", 1),
        ("--auto-compaction-retention=long", 1),
        ("--memory-bytes=much", 2),
        ("archive lsit", 2),
        ("restore --from=s.db --name=m1", 2),
        ("snapshot status", 128),
    ] {
        assert_eq!(run(dir.path(), line).0, status, "{line}");
    }
}

#[test]
fn a_dump_into_a_closed_pipe_is_silent() {
    let server = Server::start();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let mut dump = ballast();
    dump.args(["wal", "dump", "-o", "json"])
        .arg(server.data_dir());
    let output = dump.stdout(writer).output().unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
}

/// SIGTERM stands in for Ctrl-C, because a shell's background jobs ignore SIGINT.
#[tokio::test]
async fn a_signal_leaves_no_part_of_a_snapshot() {
    let (dir, (endpoints, _member)) = (tempfile::tempdir().unwrap(), stalling_member().await);
    let mut save = ballast();
    save.args(["snapshot", "save", "s.db", &endpoints]);
    let mut save = ServerProcess::spawn(save.current_dir(&dir)).unwrap();
    let part = dir.path().join("s.db.part");
    eventually("the part", || async { part.exists().then_some(()) }).await;

    save.signal(Signal::TERM).unwrap();
    let status = save.wait_exit(TIMEOUT).await.unwrap();
    assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}
