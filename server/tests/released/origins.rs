//! Checks that the data of earlier releases is told from a backup, with or without a stored origin.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::eventually;

use crate::fixture::{Fixture, V0_3, V0_4, V0_5};
use crate::member::{Member, restore};
use crate::opens::PEER_PORTS;
use crate::peers::{PATIENT, PeerPorts};

/// The origin that release 0.5.0 has computed for its snapshot.
pub(crate) const SNAPSHOT_DIGEST: u64 = 0x3256_d810_a932_6072;

const AS_LATE_FOUNDER: [&str; 3] = [
    "--name=m2",
    "--initial-advertise-peer-urls=http://127.0.0.1:24584",
    "--initial-cluster=m0=http://127.0.0.1:24384,m1=http://127.0.0.1:24484,\
     m2=http://127.0.0.1:24584",
];

#[tokio::test]
async fn a_late_founder_joins_members_with_a_stored_origin_only_from_the_same_backup() {
    let ports = PeerPorts::hold([24_384, 24_484, 24_584]).await;
    let (fixture, backups) = (Fixture::unpack(V0_5, "origin"), Fixture::snapshot(V0_5));
    let [same, other] = ["snapshot.db", "other.db"].map(|name| backups.path(name));
    let spawn = |name| Member::spawn(&fixture.path(name), &[PATIENT]);

    // The other backup has one more lease, which neither its revision nor its HashKV shows.
    restore(&same, &backups.path("source"), &[]);
    let source = Member::start(&backups.path("source"), &[]).await;
    let lease = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    source.client().lease.lease_grant(lease).await.unwrap();
    source.save(&other);
    drop(source);

    restore(&other, &fixture.path("m2"), &AS_LATE_FOUNDER);
    let mut members = ["m0", "m1", "m2"].map(spawn);
    let forwarders = ports.forward(&members);
    members[2].wait_for_log("differs in its initial data").await;
    drop(forwarders);

    let [restored, filled_by_leader, outvoted] = members;
    drop(outvoted);
    std::fs::remove_dir_all(fixture.path("m2")).unwrap();
    restore(&same, &fixture.path("m2"), &AS_LATE_FOUNDER);

    let mut members = [restored, filled_by_leader, spawn("m2")];
    let _forwarders = ports.connect(&mut members).await;
    for member in &members {
        assert_eq!(member.origin_digest().await, Some(SNAPSHOT_DIGEST));
        fixture.assert_served_by(member).await;
    }
}

#[tokio::test]
async fn a_member_without_an_origin_is_outvoted_by_two_that_were_restored_under_the_old_token() {
    const NAMES: [&str; 3] = ["m0", "m1", "m2"];
    let ports = PeerPorts::hold(PEER_PORTS).await;
    let urls = PEER_PORTS.map(|port| format!("http://127.0.0.1:{port}"));
    let founders = format!(
        "--initial-cluster=m0={},m1={},m2={}",
        urls[0], urls[1], urls[2]
    );
    let write = async |member: &Member| {
        eventually("a write", || async { member.put().await.ok() }).await;
    };

    for release in [V0_3, V0_4] {
        let fixture = Fixture::unpack(release, "three");
        let spawn = |name| Member::spawn(&fixture.path(name), &[]);
        let backup = fixture.path("backup.db");
        {
            let mut members = NAMES.map(spawn);
            let _forwarders = ports.connect(&mut members).await;
            write(&members[2]).await;
            members[2].save(&backup);
            write(&members[2]).await;
        }

        for (name, url) in NAMES.iter().zip(&urls).take(2) {
            std::fs::remove_dir_all(fixture.path(name)).unwrap();
            let flags = [
                "--name",
                name,
                "--initial-advertise-peer-urls",
                url,
                &founders,
            ];
            restore(&backup, &fixture.path(name), &flags);
        }
        {
            let mut restored = ["m0", "m1"].map(spawn);
            let _forwarders = ports.connect(&mut restored).await;
            write(&restored[0]).await;
        }

        // The old member has the latest term, so it would win this election.
        let mut members = NAMES.map(spawn);
        let _forwarders = ports.forward(&members);
        members[2]
            .wait_for_log("m2 differs in its initial data")
            .await;
        write(&members[0]).await;
        write(&members[1]).await;
    }
}
