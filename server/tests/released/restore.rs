//! Checks which alarms of the old cluster survive a snapshot restore.

use ballast_api::etcdserverpb as pb;

use crate::fixture::Fixture;
use crate::member::{Member, restore};

#[tokio::test]
async fn a_restore_drops_the_alarms_of_members_that_are_gone() {
    let fixture = Fixture::snapshot();
    let snapshot = fixture.path("snapshot.db");
    restore(&snapshot, &fixture.path("old"), &[]);
    let old = Member::start(&fixture.path("old"), &[]).await;
    let own = old.status().await.header.unwrap().member_id;
    for (member_id, alarm) in [
        (own, pb::AlarmType::Nospace),
        (0xabc, pb::AlarmType::Corrupt),
    ] {
        let action = pb::alarm_request::AlarmAction::Activate.into();
        let request = pb::AlarmRequest {
            action,
            member_id,
            alarm: alarm.into(),
        };
        old.maintenance().alarm(request).await.unwrap();
    }
    old.save(&snapshot);

    let printed = restore(
        &snapshot,
        &fixture.path("new"),
        &["--initial-cluster-token=new"],
    );
    assert!(
        printed.contains("dropped the alarm CORRUPT of member abc"),
        "{printed}"
    );
    Member::start(&fixture.path("new"), &[])
        .await
        .put()
        .await
        .unwrap();

    // The same flags give the same member id.
    restore(&snapshot, &fixture.path("same"), &[]);
    let same = Member::start(&fixture.path("same"), &[]).await;
    assert_eq!(
        same.put().await.unwrap_err().message(),
        "etcdserver: mvcc: database space exceeded"
    );
}
