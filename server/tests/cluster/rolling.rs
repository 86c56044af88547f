//! Rolling upgrades and downgrades: two releases in one cluster, changed one member at a time.

use ballast_api::ballastpeerpb as peerpb;
use ballast_api::{etcdserverpb as pb, membershippb};
use ballast_testkit::client::peer_request;
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;
use futures::StreamExt as _;
use pb::downgrade_request::DowngradeAction;
use prost::Message as _;
use tonic::{Code, Status};

use crate::harness::{Cluster, Member};

async fn downgrade(
    member: &Member,
    action: DowngradeAction,
    version: &str,
) -> Result<String, Status> {
    let request = pb::DowngradeRequest {
        action: action as i32,
        version: version.to_owned(),
    };
    let response = member.maintenance().downgrade(request).await?;
    Ok(response.into_inner().version)
}

/// The cluster version that a member reports.
async fn version(member: &Member) -> String {
    let status = eventually("status", || async { member.status().await.ok() }).await;
    status.storage_version
}

async fn wait_for_version(cluster: &Cluster, expected: &str) {
    for member in &cluster.members.all {
        eventually(expected, || async {
            (version(member).await == expected).then_some(())
        })
        .await;
    }
}

/// Asserts that `etcd_cluster_version` reports only this major and minor version.
async fn assert_version_metric(member: &Member, expected: &str) {
    let metrics = member.metrics().await;
    let line = |line: &&str| line.starts_with("etcd_cluster_version{") && line.ends_with(" 1");
    let reported: Vec<&str> = metrics.lines().filter(line).collect();
    let expected = format!("etcd_cluster_version{{cluster_version=\"{expected}\"}} 1");
    assert_eq!(reported, [expected]);
}

/// Restarts a member as another version, and checks that the cluster serves.
async fn restart_as(cluster: &mut Cluster, index: usize, version: Option<&str>) {
    cluster.stop(index).await;
    cluster.set_version(version);
    cluster.run(index, "new");
    cluster.members[index].wait_for_log(READY).await;
    let writer = &cluster.members[index];
    writer
        .put_eventually(&format!("k{index}"), &writer.name)
        .await;
    cluster.wait_for_equal_hashes().await;
}

async fn assert_only_3_6_is_a_valid_target(member: &Member) {
    let valid = downgrade(member, DowngradeAction::Validate, "3.6").await;
    assert_eq!(valid.unwrap(), "3.7");
    for (target, code, text) in [
        (
            "3.5.0",
            Code::InvalidArgument,
            "etcdserver: invalid downgrade target version",
        ),
        (
            "3.7.0",
            Code::InvalidArgument,
            "etcdserver: invalid downgrade target version",
        ),
        (
            "x",
            Code::InvalidArgument,
            "etcdserver: wrong downgrade target version format",
        ),
    ] {
        let refusal = downgrade(member, DowngradeAction::Validate, target)
            .await
            .unwrap_err();
        assert_eq!(
            (refusal.code(), refusal.message()),
            (code, text),
            "{target}"
        );
    }
}

#[tokio::test]
async fn releases_are_changed_one_member_at_a_time() {
    let mut cluster = Cluster::prepare(3, &["--downgrade-check-time=1s"]);
    cluster.set_version(Some("3.6.9"));
    let mut cluster = cluster.start_all().await;
    wait_for_version(&cluster, "3.6.0").await;

    // Upgrade: the oldest member determines the cluster version.
    restart_as(&mut cluster, 0, None).await;
    restart_as(&mut cluster, 1, None).await;
    assert_eq!(version(&cluster.members[0]).await, "3.6.0");
    restart_as(&mut cluster, 2, None).await;
    wait_for_version(&cluster, "3.7.0").await;
    assert_version_metric(&cluster.members[0], "3.7").await;

    // The older release refuses to start unless a downgrade is enabled.
    cluster.stop(0).await;
    cluster.set_version(Some("3.6.9"));
    cluster.run(0, "new");
    assert_eq!(cluster.members[0].wait_exit().await.code(), Some(1));
    let why = "server version is lower than determined cluster version";
    cluster.members[0].wait_for_log(why).await;
    cluster.set_version(None);
    cluster.run(0, "new");
    cluster.ready().await;

    // Downgrade.
    let member = &cluster.members[1];
    assert_only_3_6_is_a_valid_target(member).await;
    downgrade(member, DowngradeAction::Enable, "3.6.0")
        .await
        .unwrap();
    let reported = member.status().await.unwrap().downgrade_info.unwrap();
    assert!(
        reported.enabled && reported.target_version == "3.6.0",
        "{reported:?}"
    );
    wait_for_version(&cluster, "3.6.0").await;
    let member = &cluster.members[1];
    let refusal = downgrade(member, DowngradeAction::Enable, "3.5")
        .await
        .unwrap_err();
    let expected = "etcdserver: cluster has a downgrade job in progress";
    assert_eq!(
        (refusal.code(), refusal.message()),
        (Code::FailedPrecondition, expected)
    );
    // Cancelling the downgrade raises the version again.
    downgrade(member, DowngradeAction::Cancel, "")
        .await
        .unwrap();
    wait_for_version(&cluster, "3.7.0").await;

    // The downgrade ends by itself once all members run the older release.
    let member = &cluster.members[1];
    downgrade(member, DowngradeAction::Enable, "3.6")
        .await
        .unwrap();
    wait_for_version(&cluster, "3.6.0").await;
    for index in [2, 1, 0] {
        restart_as(&mut cluster, index, Some("3.6.9")).await;
    }
    eventually("the end of the downgrade", || async {
        let status = cluster.members[0].status().await.ok()?;
        (!status.downgrade_info?.enabled).then_some(())
    })
    .await;
    wait_for_version(&cluster, "3.6.0").await;
    assert_version_metric(&cluster.members[0], "3.6").await;
}

/// The test acts as a newer peer and raises the cluster version above the member's own.
#[tokio::test]
async fn a_member_stops_when_the_cluster_version_exceeds_its_own() {
    let mut cluster = Cluster::start(1, &[]).await;
    wait_for_version(&cluster, "3.7.0").await;
    let member = &mut cluster.members[0];
    let header = member.status().await.unwrap().header.unwrap();
    let raised = pb::InternalRaftRequest {
        header: Some(pb::RequestHeader {
            id: 1,
            ..Default::default()
        }),
        cluster_version_set: Some(membershippb::ClusterVersionSetRequest {
            ver: "3.8.0".to_owned(),
        }),
        ..Default::default()
    };
    let proposal = peerpb::Proposal {
        number: 1,
        request: raised.encode_to_vec().into(),
    };
    let batch = peerpb::Proposals {
        proposals: vec![proposal],
    };
    // Keep the stream open until the member exits.
    let batches = futures::stream::iter([batch]).chain(futures::stream::pending());
    let request = peer_request(batches, 0xabc, &header);
    let mut peer = member.peer();
    let proposing = tokio::spawn(async move { peer.propose(request).await.map(drop) });
    let why = "server version is lower than determined cluster version";
    assert_eq!(member.wait_exit().await.code(), Some(1));
    member.wait_for_log(why).await;
    proposing.abort();
    // A restart fails for the same reason.
    cluster.run(0, "new");
    assert_eq!(cluster.members[0].wait_exit().await.code(), Some(1));
    cluster.members[0].wait_for_log(why).await;
    // A release of that version starts.
    cluster.set_version(Some("3.8.0"));
    cluster.run(0, "new");
    cluster.ready().await;
    wait_for_version(&cluster, "3.8.0").await;
}
