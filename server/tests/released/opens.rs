//! Released data opens intact under both engines, and survives a rewrite in the current format.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::eventually;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::fixture::{Fixture, V0_1, V0_2_EARLY, V0_2_LATE, V0_3};
use crate::member::{Member, restore, run};

const ENGINES: [&str; 2] = ["redb", "sled"];
/// The members of `three` have these peer ports in their data.
const PEER_PORTS: [u16; 3] = [24_380, 24_480, 24_580];

fn releases_and_engines() -> impl Iterator<Item = (&'static str, &'static str)> {
    let with_engines = |release| ENGINES.map(|engine| (release, engine));
    [V0_1, V0_2_EARLY, V0_2_LATE, V0_3]
        .into_iter()
        .flat_map(with_engines)
}

/// Checks the contents as unpacked, after a defragmentation into `engine`, and after a crash.
async fn assert_opens(fixture: &Fixture, engine: &str) {
    let (dir, flags) = (fixture.path("m0"), ["--storage-engine", engine]);
    run(&["check"], &dir);
    let member = Member::start(&dir, &flags).await;
    fixture.assert_served_by(&member).await;
    member.defragment().await;
    fixture.assert_served_by(&member).await;
    drop(member);
    let current = std::fs::read_to_string(dir.join("member/db/CURRENT")).unwrap();
    assert!(
        current.contains(engine) && !current.contains("000001"),
        "{current}"
    );
    run(&["check"], &dir);
    let member = Member::start(&dir, &flags).await;
    fixture.assert_served_by(&member).await;
    member.put().await.unwrap();
}

#[tokio::test]
async fn a_directory_that_was_closed_opens() {
    for (release, engine) in releases_and_engines() {
        assert_opens(&Fixture::unpack(release, "closed"), engine).await;
    }
}

#[tokio::test]
async fn a_directory_of_a_killed_member_opens() {
    for (release, engine) in releases_and_engines() {
        assert_opens(&Fixture::unpack(release, "killed"), engine).await;
    }
}

#[tokio::test]
async fn a_directory_on_sled_opens() {
    for (release, engine) in releases_and_engines() {
        assert_opens(&Fixture::unpack(release, "sled"), engine).await;
    }
}

#[tokio::test]
async fn a_snapshot_restores() {
    for (release, engine) in releases_and_engines() {
        let fixture = Fixture::snapshot(release);
        let file = fixture.path("snapshot.db");
        run(&["snapshot", "verify"], &file);
        restore(&file, &fixture.path("m0"), &["--storage-engine", engine]);
        assert_opens(&fixture, engine).await;
    }
}

#[tokio::test]
async fn a_database_that_every_command_changed_opens() {
    for engine in ENGINES {
        assert_opens(&Fixture::unpack(V0_1, "commands"), engine).await;
    }
}

#[tokio::test]
async fn a_log_with_every_command_replays_to_the_same_state() {
    let fixture = Fixture::unpack(V0_1, "commands");
    fixture.rewind();
    let member = Member::start(&fixture.path("m0"), &[]).await;
    fixture.assert_served_by(&member).await;
    // The alarm was disarmed, the downgrade cancelled and the learner removed.
    let status = member.status().await;
    assert!(status.errors.is_empty(), "{status:?}");
    assert!(!status.downgrade_info.unwrap().enabled);
    let list = member
        .client()
        .cluster
        .member_list(pb::MemberListRequest::default())
        .await;
    assert_eq!(list.unwrap().into_inner().members.len(), 1);
}

/// The test holds the fixed ports from start to end and forwards them to the members' free ones. A
/// second run of the test waits for its turn, and no member ever dials another program.
#[tokio::test]
async fn three_members_find_each_other_again() {
    let mut held = Vec::new();
    for port in PEER_PORTS {
        let bind = || async { std::net::TcpListener::bind(("127.0.0.1", port)).ok() };
        held.push(eventually(&format!("port {port} is free"), bind).await);
    }
    for (release, engine) in releases_and_engines() {
        let fixture = Fixture::unpack(release, "three");
        // A busy machine must not cause an election in the middle of a request.
        let flags = ["--storage-engine", engine, "--election-timeout=3000"];
        let mut members = ["m0", "m1", "m2"].map(|name| Member::spawn(&fixture.path(name), &flags));
        let mut forwarders = JoinSet::new();
        for (listener, member) in held.iter().zip(&members) {
            forwarders.spawn(forward(listener.try_clone().unwrap(), member.peer_port));
        }
        for member in &mut members {
            member.ready().await;
        }
        for member in &members {
            fixture.assert_served_by(member).await;
            member.defragment().await;
            fixture.assert_served_by(member).await;
        }
        for member in &members {
            member.put().await.unwrap();
        }
    }
}

async fn forward(listener: std::net::TcpListener, to: u16) {
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    while let Ok((mut caller, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut member = TcpStream::connect(("127.0.0.1", to)).await?;
            tokio::io::copy_bidirectional(&mut caller, &mut member).await
        });
    }
}
