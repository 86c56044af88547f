//! A data directory that was copied file by file while its member took writes, as kubeadm does.

use crate::harness::{Cluster, copy_dir, run_tool};

/// Copies the directory, and after another write its `late` part. Returns the restored value.
async fn restore_copy_with(late: &str) -> Option<String> {
    let mut cluster = Cluster::start(1, &[]).await;
    let member = &mut cluster.members[0];
    let (live, copy) = (member.data_dir(), member.folder().join("copy"));
    member.put_eventually("k", "before").await;
    member.kill();
    member.copy_data(&copy);

    cluster.run(0, "new");
    let member = &mut cluster.members[0];
    member.put_eventually("k", "meanwhile").await;
    if live.join(late).is_dir() {
        cluster.stop(0).await;
        copy_dir(&live.join(late), &copy.join(late));
    } else {
        member.kill();
        std::fs::copy(live.join(late), copy.join(late)).unwrap();
    }

    // The copy may lack what its member has acknowledged, so it must not run under that ID.
    cluster.members[0].set_data_dir(copy.clone());
    cluster.run(0, "new");
    assert!(!cluster.members[0].wait_exit().await.success());
    let log = cluster.members[0].log();
    assert!(
        log.contains("the only member") && log.contains("`ballast restore --from "),
        "{log}"
    );

    let restored = Cluster::prepare(1, &[]);
    let member = &restored.members[0];
    let printed = run_tool(&[
        "restore",
        &format!("--from={}", copy.display()),
        &format!("--data-dir={}", member.data_dir().display()),
        &format!("--name={}", member.name),
        &format!("--initial-cluster={}", restored.members.initial_cluster()),
        &format!("--initial-advertise-peer-urls={}", member.peer_url()),
    ]);
    assert!(printed.contains("warning: the end of"), "{printed}");
    let restored = restored.start_all().await;
    restored.assert_doctor_finds_nothing().await;
    restored.members[0].get_eventually("k").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_whose_sync_mark_is_newer_than_its_log_is_restored_with_a_warning() {
    let value = restore_copy_with("member/wal/synced.mark").await;
    assert_eq!(value.as_deref(), Some("before"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_whose_database_is_newer_than_its_log_is_restored_with_a_warning() {
    let value = restore_copy_with("member/db").await;
    assert_eq!(value.as_deref(), Some("meanwhile"));
}
