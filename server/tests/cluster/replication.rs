//! Replication: every member serves requests, and all members converge on the same data.

use ballast_api::etcdserverpb as pb;
use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use futures::StreamExt;
use rustix::process::Signal;

use crate::harness::{Cluster, QUICK_ELECTIONS};

#[tokio::test(flavor = "multi_thread")]
async fn each_of_three_members_serves_and_they_agree() {
    let cluster = Cluster::start(3, &[]).await;
    for (index, member) in cluster.members.iter().enumerate() {
        let key = format!("k{index}");
        member.put(&key, "v").await.unwrap();
        // The write is visible at once to a serializable read on this member, and to a linearizable
        // read on any member.
        assert_eq!(
            member.get_serializable(&key).await.unwrap().as_deref(),
            Some("v")
        );
        for other in &cluster.members.all {
            assert_eq!(other.get(&key).await.unwrap().as_deref(), Some("v"));
        }
    }
    cluster.wait_for_equal_hashes().await;
    // All members report the same leader and the same member names.
    let leader = cluster.leader().await;
    let leader = cluster.members[leader].id().await;
    for member in &cluster.members.all {
        eventually("the member reports the leader", || async {
            (member.status().await.ok()?.leader == leader).then_some(())
        })
        .await;
        let request = pb::MemberListRequest { linearizable: true };
        let listed = member.cluster().member_list(request).await.unwrap();
        let mut names: Vec<String> = listed
            .into_inner()
            .members
            .into_iter()
            .map(|member| member.name)
            .collect();
        names.sort_unstable();
        assert_eq!(names, ["m1", "m2", "m3"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_kept_alive_through_any_member() {
    let cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let follower = &cluster.members[(leader + 1) % 3];
    let request = pb::LeaseGrantRequest { ttl: 100, id: 7 };
    follower.lease().lease_grant(request).await.unwrap();
    let put = pb::PutRequest {
        key: "leased".into(),
        lease: 7,
        ..Default::default()
    };
    follower.kv().put(put).await.unwrap();
    for member in &cluster.members.all {
        let once = futures::stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
        let responses = member.lease().lease_keep_alive(once).await.unwrap();
        let response = responses.into_inner().next().await.unwrap().unwrap();
        assert_eq!((response.id, response.ttl), (7, 100));
        let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
        let response = member.lease().lease_time_to_live(request).await.unwrap();
        let response = response.into_inner();
        assert!(response.ttl > 90, "{response:?}");
        assert_eq!(response.keys, ["leased"]);
        let unknown = pb::LeaseTimeToLiveRequest { id: 8, keys: false };
        let response = member.lease().lease_time_to_live(unknown).await.unwrap();
        assert_eq!(response.into_inner().ttl, -1);
    }
    follower
        .lease()
        .lease_revoke(pb::LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    assert_eq!(cluster.members[leader].get("leased").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_far_behind_gets_a_snapshot() {
    let flags = [
        "--snapshot-count=100",
        "--snapshot-catchup-entries=10",
        "--log-level=debug",
    ];
    let mut cluster = Cluster::start(3, &flags).await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    let other = (behind + 1) % 3;
    cluster.members[behind].put("before", "x").await.unwrap();
    cluster.members[behind].kill();
    for n in 0..150 {
        cluster.members[other]
            .put(&format!("k{}", n % 50), &n.to_string())
            .await
            .unwrap();
    }
    // The leader does not build a snapshot for a member that is down.
    let leading = &mut cluster.members[leader];
    leading.wait_for_log("no snapshot for a member").await;
    assert!(!leading.log().contains("sending merged snapshot"));
    cluster.run(behind, "new");
    cluster.members[behind]
        .wait_for_log("installed a snapshot")
        .await;
    cluster.ready().await;
    let member = &cluster.members[behind];
    assert_eq!(member.get("k49").await.unwrap().as_deref(), Some("149"));
    // After the snapshot the member replicates normally, also across a restart.
    member.put("after", "y").await.unwrap();
    cluster.wait_for_equal_hashes().await;
    cluster.members[behind].kill();
    cluster.members[other].put("later", "z").await.unwrap();
    cluster.run(behind, "new");
    cluster.ready().await;
    assert_eq!(
        cluster.members[behind]
            .get("later")
            .await
            .unwrap()
            .as_deref(),
        Some("z")
    );
    cluster.wait_for_equal_hashes().await;
    cluster.stop(behind).await;
    let (code, output) = cluster.members[behind].check();
    assert_eq!(code, Some(0), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_large_values_do_not_fill_the_disk_with_log() {
    let cluster = Cluster::start(1, &[]).await;
    let (member, value) = (&cluster.members[0], "x".repeat(1 << 20));
    let mut revision = 0;
    for _ in 0..200 {
        revision = member.put("same", &value).await.unwrap();
    }
    member.compact(revision).await;
    // 200 MiB are four segments, and far fewer entries than --snapshot-count.
    eventually("two segments are left", || async {
        let files = std::fs::read_dir(member.data_dir().join("member/wal")).unwrap();
        let names = files.map(|file| file.unwrap().path());
        let segments = names.filter(|it| it.extension().is_some_and(|it| it == "wal"));
        (segments.count() == 2).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_only_serializable_reads_are_answered() {
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    cluster.members[0].put_eventually("k", "v").await;
    cluster.wait_for_equal_hashes().await;
    cluster.members[1].kill();
    cluster.members[2].kill();
    let alone = &cluster.members[0];
    eventually("the member reports no leader", || async {
        (alone.status().await.ok()?.leader == 0).then_some(())
    })
    .await;
    let status = alone.status().await.unwrap();
    assert_eq!(status.errors, ["etcdserver: no leader"]);
    assert_eq!(
        alone.get_serializable("k").await.unwrap().as_deref(),
        Some("v")
    );
    assert_eq!(
        alone.get("k").await.unwrap_err().message(),
        "etcdserver: request timed out"
    );
    assert_eq!(
        alone.put("k", "w").await.unwrap_err().message(),
        "context deadline exceeded"
    );
    cluster.run(1, "new");
    cluster.members[0].put_eventually("k", "x").await;
    cluster.members[0].signal(Signal::TERM);
    assert!(!cluster.members[0].wait_exit().await.success());
}

/// Also covers TLS, and a member that joins later.
#[tokio::test(flavor = "multi_thread")]
async fn peers_connect_over_unix_sockets() {
    for flags in [&[][..], &["--peer-auto-tls"]] {
        let mut cluster = Cluster::start_on_sockets(3, &[flags, &[QUICK_ELECTIONS]].concat()).await;
        for writer in &cluster.members.all {
            writer.put_eventually("k", &writer.name).await;
            for reader in &cluster.members.all {
                let read = reader.get_eventually("k").await;
                assert_eq!(read.as_ref(), Some(&writer.name));
            }
        }
        let grown = cluster.grow().await;
        let urls = cluster.members[grown].peer_url();
        assert!(urls.starts_with("unix"), "{urls}");
        // The socket file that a killed member leaves behind does not block its restart.
        let leader = cluster.leader().await;
        cluster.members[leader].kill();
        cluster.run(leader, "existing");
        cluster.ready().await;
        cluster.wait_for_equal_hashes().await;
    }
}

/// Operators need these endpoints most when there is no leader.
#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_health_are_served_without_a_leader() {
    let metrics = local_url(free_port());
    let flag = format!("--listen-metrics-urls={metrics}");
    let mut cluster = Cluster::prepare(3, &[&flag]);
    cluster.run(0, "new");
    // The port answers with 503 until the member has opened its data.
    eventually("the member's data is open", || async {
        let (status, _) = get(&format!("{metrics}/readyz/serializable_read"))
            .await
            .ok()?;
        (status == 200).then_some(())
    })
    .await;

    let (status, text) = get(&format!("{metrics}/readyz")).await.unwrap();
    assert_eq!(status, 503, "{text}");
    let (_, text) = get(&format!("{metrics}/metrics")).await.unwrap();
    assert!(text.contains("etcd_server_has_leader 0"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn both_members_count_a_forwarded_write_in_both_directions() {
    const BYTES: usize = 100_000;
    let cluster = Cluster::start(2, &[]).await;
    let follower = &cluster.members[1 - cluster.leader().await];
    follower.put_eventually("k", &"x".repeat(BYTES)).await;

    for member in &cluster.members.all {
        let metrics = member.metrics().await;
        for direction in ["sent", "received"] {
            let name = format!("etcd_network_peer_{direction}_bytes_total");
            let line = metrics.lines().find(|line| line.starts_with(&name));
            let (_, count) = line.unwrap().rsplit_once(' ').unwrap();
            assert!(count.parse::<usize>().unwrap() > BYTES, "{line:?}");
        }
    }
}

/// kube-apiserver takes its endpoints in turn, so it seldom reads where it watches.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_on_any_member_brings_progress_to_the_watchers_of_all() {
    let cluster = Cluster::start(3, &[]).await;
    let create = pb::WatchCreateRequest {
        key: "/registry/pods/".into(),
        range_end: "/registry/pods0".into(),
        progress_notify: true,
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };

    for watched in &cluster.members.all {
        let mut client = WatchClient::connect(watched.client_url()).await.unwrap();
        let responses = client.watch(futures::stream::iter([request.clone()])).await;
        let mut responses = responses.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);

        for reader in &cluster.members.all {
            let written = reader.put("/registry/leases/a", "v").await.unwrap();
            let progress = async {
                while responses
                    .message()
                    .await
                    .unwrap()
                    .unwrap()
                    .header
                    .unwrap()
                    .revision
                    < written
                {}
            };
            // A hint may be lost, so the read is repeated. Nothing else would bring progress.
            let reads = eventually("progress after a read", || async {
                reader.get("/registry/pods").await.unwrap();
                None::<()>
            });
            tokio::select! {
                () = progress => {}
                () = reads => unreachable!("the reads end only by failing the test"),
            }
        }
    }
}
