//! Tests what a cut-over does for, and demands of, the server that is to replace its source.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use ballast_testkit::dynamic::{Session, password};

use super::world::{Direction, Journal, Move, Writes};
use crate::authority::Authority;

pub(super) const PROGRAM: &str = env!("CARGO_BIN_EXE_ballast");

/// The flag that names a server which takes over the source's client URL. `flags` come last.
pub(super) fn server(world: &Move, program: &str, flags: &str) -> String {
    let member = world.member_flags().join(" ");
    let data_dir = world.copy_dir().display().to_string();
    let client_url = world.endpoints();
    let peer_url = world.target.members[0].peer_url();
    format!(
        "--server-command={program} {member} --data-dir={data_dir} --listen-peer-urls={peer_url} \
         --listen-client-urls={client_url} --advertise-client-urls={client_url} {flags}"
    )
}

async fn assert_refused(world: &Move, flags: &[&str], words: &str) {
    let cutover = world.spawn_cutover(&world.endpoints(), flags);
    let output = cutover.fails_with(words).await;
    assert!(!output.contains("refuses writes"), "{output}");
    assert_eq!(world.journal(), Journal::Failed);
}

#[tokio::test]
async fn a_server_that_would_not_replace_the_source_is_refused_before_writes_are_blocked() {
    let mut world = Move::mirrored(Direction::Inward).await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display();
    fs::write(folder.path().join("0-0.wal"), "").unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken_url = format!("http://{}", taken.local_addr().unwrap());

    for (flags, words) in [
        ("--no-such-flag".to_owned(), "not defined: -no-such-flag"),
        ("--client-cert-auth".to_owned(), "needs --trusted-ca-file"),
        (
            format!("--client-cert-auth --trusted-ca-file={path}/ca.crt"),
            "needs an https URL",
        ),
        (format!("--log-outputs={path}/no/log"), "cannot write to"),
        (format!("--data-dir={path}"), "but the copy is in"),
        (format!("--wal-dir={path}"), "holds another store's log"),
        (
            format!("--advertise-client-urls={taken_url}"),
            "lacks that address",
        ),
        ("--name=other".to_owned(), "the server's name is other"),
        (format!("--listen-peer-urls={taken_url}"), "which is in use"),
        ("--quota-backend-bytes=1".to_owned(), "leaves no room"),
    ] {
        assert_refused(&world, &[&server(&world, PROGRAM, &flags)], words).await;
    }

    // This script would start the server on its real data, whatever it were told.
    let script = folder.path().join("wrapper");
    fs::write(&script, format!("#!/bin/sh\n: >{path}/has-run\n")).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let wrapped = server(&world, script.to_str().unwrap(), "");
    assert_refused(&world, &[&wrapped], "is a script").await;
    assert!(!folder.path().join("has-run").exists());

    let good = server(&world, PROGRAM, "");
    let mut cutover = world.spawn_cutover(&world.endpoints(), &[&good]);
    world.wait_until_sealed(&mut cutover).await;
    world.stop_source();
    let output = cutover.succeeds().await;
    let served = format!("served a client of {}", world.endpoints());
    assert!(output.contains(&served), "{output}");

    let entries = fs::read_dir(world.copy_dir()).unwrap();
    let left: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["member"]);
    world.assert_moved().await;
}

#[tokio::test]
async fn a_server_that_would_lock_the_clients_out_is_refused() {
    let world = Move::mirrored(Direction::Inward).await;
    let authority = Authority::new();
    authority.issue("member", "member", &["store.example"]);
    authority.issue("tls", "client", &[]);
    let stranger = Authority::new();
    stranger.issue("tls", "client", &[]);

    let folder = authority.file("");
    let folder = folder.display();
    let url = world.endpoints().replace("http", "https");
    let with_tls = |trusted: &Authority| {
        let flags = format!(
            "--listen-client-urls={url} --advertise-client-urls={url} --client-cert-auth \
             --cert-file={folder}/member.crt --key-file={folder}/member.key --trusted-ca-file={}",
            trusted.file("ca.crt").display()
        );
        server(&world, PROGRAM, &flags)
    };
    let good = with_tls(&authority);
    let credentials = format!("--client-credentials-dir={folder}");
    let by_name = "--client-endpoints=https://store.example:2379";
    let by_other_name = "--client-endpoints=https://other.example:2379";

    assert_refused(&world, &[&good], "it speaks plain text").await;
    assert_refused(
        &world,
        &[&good, &credentials, by_other_name],
        "other.example",
    )
    .await;
    let distrustful = with_tls(&stranger);
    assert_refused(&world, &[&distrustful, &credentials, by_name], "locked out").await;

    let flags = [&good, &credentials, by_name, "--dry-run"];
    let plan = world
        .spawn_cutover(&world.endpoints(), &flags)
        .succeeds()
        .await;
    assert!(plan.contains("a client of https://store.example"), "{plan}");
    assert_eq!(world.source_writes().await, Writes::Accepted);
}

#[tokio::test]
async fn the_way_back_puts_its_log_where_etcd_looks_for_it() {
    let mut world = Move::mirrored(Direction::Back).await;
    let disk = tempfile::tempdir().unwrap();
    let wal_dir = disk.path().join("wal");
    let flags = format!("--wal-dir={}", wal_dir.display());

    let ballast = server(&world, PROGRAM, &flags);
    assert_refused(&world, &[&ballast], "the copy is for etcd").await;
    assert!(!wal_dir.exists());

    // The first attempt leaves a log there that lacks the later writes.
    let etcd = server(&world, "etcd", &flags);
    let flags = [&etcd, "--skip-rehearsal"];
    let mut cutover = world.spawn_cutover(&world.endpoints(), &flags);
    world.wait_until_sealed(&mut cutover).await;
    cutover.kill();
    world.run_mirror().await;
    world.writer.complete_a_round().await;

    let mut cutover = world.spawn_cutover(&world.endpoints(), &flags);
    world.wait_until_sealed(&mut cutover).await;
    world.stop_source();
    cutover.succeeds().await;

    assert_eq!(
        fs::read_link(world.copy_dir().join("member/wal")).unwrap(),
        wal_dir
    );
    assert_eq!(fs::read_dir(&wal_dir).unwrap().count(), 1);
    world.assert_moved().await;
}

#[tokio::test]
async fn clients_of_a_url_that_the_source_advertises_are_rehearsed_too() {
    let world = Move::mirrored(Direction::Inward).await;
    let advertised = world.endpoints();
    let by_name = advertised.replace("127.0.0.1", "localhost");

    let flags = [&server(&world, PROGRAM, ""), "--dry-run"];
    let plan = world.spawn_cutover(&by_name, &flags).succeeds().await;

    let served = format!("served a client of {by_name}, {advertised}");
    assert!(plan.contains(&served), "{plan}");
}

#[tokio::test]
async fn the_operator_takes_over_no_store_with_authentication_in_plain_text() {
    let world = Move::mirrored(Direction::Inward).await;
    let session = Session::at(&world.endpoints()).unwrap();
    session.enable_auth().await.unwrap();

    let user = format!("--user=root:{}", password("root"));
    let result_file = format!(
        "--result-file={}",
        world.copy_dir().with_file_name("result").display()
    );
    let flags = [
        &server(&world, PROGRAM, ""),
        &user,
        "--owner=default/new/uid",
        &result_file,
    ];
    let mut cutover = world.spawn_cutover(&world.endpoints(), &flags);

    // The operator's pod stays up after a failure, to report it.
    let has_failed = || world.journal() == Journal::Failed;
    cutover.until("the refusal", has_failed).await;
    cutover.interrupt();
    let output = cutover.fails_with("the operator cannot log in").await;
    assert!(!output.contains("refuses writes"), "{output}");
}
