//! Tests that a member which joins a restored cluster gets the data that no log entry wrote.

use ballast_api::etcdserverpb as pb;

use crate::binary::ballast;
use crate::harness::Cluster;

/// Starts `count` members from a snapshot that holds the key `old`.
async fn restored(count: usize) -> Cluster {
    let run = |command: &mut std::process::Command| {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup.db");
    let source = Cluster::start(1, &[]).await;
    source.members[0].put("old", "v").await.unwrap();
    let endpoint = source.members[0].client_url();
    run(ballast()
        .args(["snapshot", "save", "--endpoints", &endpoint])
        .arg(&file));

    let mut cluster = Cluster::prepare(count, &["--strict-reconfig-check=false"]);
    let all: Vec<_> = cluster
        .members
        .iter()
        .map(|m| format!("{}={}", m.name, m.peer_url()))
        .collect();
    for index in 0..count {
        let member = &cluster.members[index];
        run(ballast()
            .args(["snapshot", "restore", "--name", &member.name])
            .args(["--initial-cluster", &all.join(",")])
            .args(["--initial-advertise-peer-urls", &member.peer_url()])
            .arg("--data-dir")
            .args([&member.data_dir(), &file]));
        cluster.run(index, "existing");
    }
    cluster.ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_added_to_a_restored_store_has_the_restored_keys() {
    for restart_first in [false, true] {
        let mut cluster = restored(1).await;
        if restart_first {
            cluster.stop(0).await;
            cluster.run(0, "existing");
            cluster.ready().await;
        }
        let new = cluster.grow().await;
        cluster.members[new].put_eventually("new", "v").await;
        let old = cluster.members[new].get_serializable("old").await.unwrap();
        assert_eq!(old.as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_also_sends_the_restored_keys() {
    let mut cluster = restored(3).await;
    let (leader, new) = (cluster.leader().await, cluster.add_member());
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.members[new].peer_url()],
        is_learner: true,
    };
    cluster.members[leader]
        .cluster()
        .member_add(request)
        .await
        .unwrap();
    cluster.members[leader].kill();
    cluster.members[(leader + 1) % 3]
        .put_eventually("new", "v")
        .await;
    cluster.run(new, "existing");
    cluster.members[new]
        .wait_for_log("ready to serve client requests")
        .await;
    let old = cluster.members[new].get_serializable("old").await.unwrap();
    assert_eq!(old.as_deref(), Some("v"));
}
