//! Tests `ballast doctor` on a directory and on one member.

use std::fs;

use ballast_testkit::ports::free_port;

use super::{fails, run};
use crate::harness::Server;

#[tokio::test]
async fn doctor_measures_a_directory_and_a_member_and_names_what_it_cannot() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let (dir, endpoints) = (dir.path(), format!("--endpoints={}", server.url()));
    // A busy machine may be too slow for the default timeouts, so any verdict will do.
    let (_, printed) = run(dir, &format!("{endpoints} doctor ."));
    for words in [
        "--heartbeat-interval=100 --election-timeout=1000\n  sync ",
        "Directory .: ",
        "99th percentile",
        "Verdict: ",
    ] {
        assert!(printed.contains(words), "{words}: {printed}");
    }
    assert!(!printed.contains("not measured"), "{printed}");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0, "a file was left");

    fs::write(dir.join("file"), "").unwrap();
    fails(dir, "doctor", &["give a directory"]);
    fails(dir, "doctor missing", &["cannot measure missing: No such"]);
    fails(dir, "doctor --data-dir=file", &["file: it is no directory"]);
    let closed = format!("127.0.0.1:{}", free_port());
    let line = format!("doctor {endpoints},{closed}");
    fails(
        dir,
        &line,
        &["Member ", &format!("connect to http://{closed}")],
    );
}

#[test]
fn doctor_does_not_vouch_for_the_data_in_a_directory() {
    for (folder, words) in [
        ("member/db", "`ballast check --data-dir=.`"),
        ("member.restoring", "unfinished restore"),
        ("member.adopting", "unfinished conversion"),
        ("default/member", "the data directory ./default?"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(folder)).unwrap();

        let (code, printed) = run(dir.path(), "doctor .");
        assert!(
            printed.contains(words) && !printed.contains("nothing is wrong"),
            "{printed}"
        );
        assert!(code == 0 || printed.contains("too slow"), "{printed}");
    }
}

#[test]
fn a_tool_that_gets_the_folder_around_a_data_directory_names_that_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("lib/default/member/db")).unwrap();
    for line in [
        "check lib",
        "check lib/default/member",
        "defrag --data-dir=lib",
        "rebuild --data-dir=lib",
        "accept-loss --data-dir=lib",
        "wal dump lib",
        "mirror report --data-dir=lib",
        "export lib --data-dir=new",
        "import lib --data-dir=new",
        "restore --from=lib --data-dir=new",
    ] {
        fails(dir.path(), line, &["did you mean", "lib/default?"]);
    }
}
