//! Tests snapshot transfers between two stores, and how long they hold the log.

use super::*;
use ballast_storage::mvcc::InstallOptions;

use crate::consensus::raft::tests::store;

const VALUES: u64 = 500;

fn filled(dir: &Path) -> Arc<Store> {
    let store = store(dir);
    for index in 1..=VALUES {
        store.set_log_synced(index);
        let mut txn = store.begin(LogPosition { term: 1, index });
        let key = format!("key-{}", index % 300);
        txn.put(key.into(), vec![7; 2_000].into(), 0).unwrap();
        txn.commit();
    }
    store
}

/// The head and the other parts, for a member that supports formats up to `format_max`.
async fn sent(store: &Arc<Store>, format_max: u32) -> (pb::SnapshotHead, Vec<pb::SnapshotPart>) {
    let mut receiver = parts(Arc::clone(store), Sender::default(), format_max);
    let head = receiver.recv().await.unwrap().head.unwrap();
    let mut all = Vec::new();
    while let Some(part) = receiver.recv().await {
        all.push(part);
    }
    (head, all)
}

async fn take(
    to: &Arc<Store>,
    dir: &Path,
    (head, parts): (pb::SnapshotHead, Vec<pb::SnapshotPart>),
) -> Result<IncomingSnapshot, Status> {
    let parts = futures::stream::iter(parts.into_iter().map(Ok));
    receive(to, &dir.join("snapshot.received"), head, parts).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_gets_the_same_data_in_the_newest_format_it_supports() {
    let dir = tempfile::tempdir().unwrap();
    let leader = filled(&dir.path().join("leader"));
    for (format_max, format) in [(0, 0), (1, 1), (2, 2), (3, 3), (9, 3)] {
        let follower_dir = dir.path().join(format!("behind-{format_max}"));
        let to = store(&follower_dir);
        let sent = sent(&leader, format_max).await;
        assert_eq!(sent.0.format, format);
        assert_eq!(sent.0.size > 0, format == FORMAT_SEQUENTIAL);
        let bytes: usize = sent.1.iter().map(|part| part.chunk.len()).sum();
        assert_eq!(bytes < 100_000, format >= FORMAT_COMPRESSED, "{bytes}");
        let options = InstallOptions {
            applied: leader.applied(),
            membership: Bytes::new(),
        };
        let received = take(&to, &follower_dir, sent).await.unwrap();
        to.install(received, &options).unwrap();
        to.close().unwrap();
        drop(to);
        let hash = |store: &Store| store.hash_kv(0).unwrap().hash;
        assert_eq!(hash(&store(&follower_dir)), hash(&leader));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_snapshot_that_arrives_keeps_the_log_for_longer() {
    let snapshots = OutgoingSnapshots::default();
    for _ in 0..3 {
        let lost = snapshots.hold_log();
        assert!(snapshots.holds_log());
        drop(lost);
        assert!(!snapshots.holds_log());
    }
    let begun = tokio::time::Instant::now();
    snapshots.hold_log().release_after_delay();
    snapshots.log_released().await;
    assert!(begun.elapsed() >= LOG_RELEASE_DELAY);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_receiver_ends_with_its_snapshot_or_the_timeout() {
    let snapshots = OutgoingSnapshots::default();
    let begun = tokio::time::Instant::now();
    let timeout = Duration::from_secs(5);
    let receiver_guard = snapshots.mark_receiver(MemberId(7));
    snapshots.wait_until_received(MemberId(8), timeout).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    snapshots.wait_until_received(MemberId(7), timeout).await;
    assert_eq!(begun.elapsed(), timeout);
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(receiver_guard);
    });
    snapshots.wait_until_received(MemberId(7), timeout).await;
    assert_eq!(begun.elapsed(), timeout + Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_transfer_fails_if_the_follower_stalls_or_never_installs() {
    let begun = tokio::time::Instant::now();
    wait_for_failure(async { Err(RelayError::Stalled) }).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    wait_for_failure(async { Ok(()) }).await;
    assert_eq!(begun.elapsed(), INSTALL_TIMEOUT);
}

/// The leader may retry after a broken connection while the first copy is being installed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resent_snapshot_does_not_disturb_the_one_being_installed() {
    let dir = tempfile::tempdir().unwrap();
    let leader = filled(&dir.path().join("leader"));
    let follower_dir = dir.path().join("behind");
    let to = store(&follower_dir);
    let whole = sent(&leader, 1).await;
    let options = InstallOptions {
        applied: leader.applied(),
        membership: Bytes::new(),
    };
    let first = take(&to, &follower_dir, whole.clone()).await.unwrap();
    let message = |again: Result<IncomingSnapshot, Status>| again.unwrap_err().message().to_owned();
    let again = take(&to, &follower_dir, whole.clone()).await;
    assert!(message(again).contains("another snapshot is being received"));
    to.install(first, &options).unwrap();
    let again = take(&to, &follower_dir, whole.clone()).await;
    assert!(message(again).contains("the database has been replaced"));
    to.close().unwrap();
    drop(to);
    let to = store(&follower_dir);
    assert_eq!(to.hash_kv(0).unwrap().hash, leader.hash_kv(0).unwrap().hash);
    // Dropping a received snapshot allows the next one.
    drop(take(&to, &follower_dir, whole.clone()).await.unwrap());
    take(&to, &follower_dir, whole).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_truncated_or_overlong_snapshot_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let leader = filled(&dir.path().join("leader"));
    let follower_dir = dir.path().join("behind");
    let to = store(&follower_dir);
    for format_max in 0..=FORMAT {
        let whole = sent(&leader, format_max).await;
        let mut flipped = whole.clone();
        let mut chunk = flipped.1[1].chunk.to_vec();
        let middle = chunk.len().min(10_000) / 2;
        chunk[middle] ^= 4;
        flipped.1[1].chunk = chunk.into();
        let mut cut = whole.clone();
        cut.1.pop();
        let mut longer = whole.clone();
        longer.1.push(whole.1[0].clone());
        for (what, sent) in [("flipped", flipped), ("cut", cut), ("longer", longer)] {
            let refused = take(&to, &follower_dir, sent).await;
            let status = refused.expect_err(what);
            let message = status.message();
            assert!(
                message.contains("failed to receive the snapshot"),
                "{format_max}, {what}: {message}"
            );
        }
    }
    assert_eq!(to.view().revision(), 1);
}
