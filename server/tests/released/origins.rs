//! Checks that the origins which an earlier release has stored still tell backups apart.

use ballast_api::etcdserverpb as pb;

use crate::fixture::{Fixture, V0_5};
use crate::member::{Member, restore};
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
