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
