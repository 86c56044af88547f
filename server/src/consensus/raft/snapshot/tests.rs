//! Tests snapshot transfers between two stores, and how long they hold the log.

use super::*;
use ballast_storage::mvcc::InstallOptions;

use crate::consensus::raft::testing::store;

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

/// The parts after the head.
async fn sent(store: &Arc<Store>) -> Vec<pb::SnapshotPart> {
    let mut receiver = parts(Arc::clone(store), Sender::default());
    let head = receiver.recv().await.unwrap().head.unwrap();
    check_format(head.format).unwrap();
    let mut all = Vec::new();
    while let Some(part) = receiver.recv().await {
        all.push(part);
    }
    all
}

async fn take(
    to: &Arc<Store>,
    dir: &Path,
    parts: Vec<pb::SnapshotPart>,
) -> Result<IncomingSnapshot, Status> {
    let parts = futures::stream::iter(parts.into_iter().map(Ok));
    receive(to, &dir.join("snapshot.received"), parts).await
}

#[test]
fn only_a_newer_receiver_may_know_another_format() {
    let refusal = |checked: Result<(), Status>| checked.unwrap_err().message().to_owned();
    assert!(refusal(check_format(FORMAT - 1)).contains("too old"));
    assert!(refusal(check_format(FORMAT + 1)).contains("a newer release"));
    assert!(refusal(check_receiver_format(FORMAT - 1)).contains("too old"));
    check_receiver_format(FORMAT + 1).unwrap();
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
    let whole = sent(&leader).await;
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
    let whole = sent(&leader).await;

    let mut flipped = whole.clone();
    let mut chunk = flipped[1].chunk.to_vec();
    let middle = chunk.len() / 2;
    chunk[middle] ^= 4;
    flipped[1].chunk = chunk.into();
    let cut = whole[..whole.len() - 1].to_vec();
    let longer = [&whole[..], &whole[..1]].concat();

    for (sent, why) in [
        (flipped, "chunk checksum mismatch"),
        (cut, "the last chunk is missing"),
        (longer, "data follows the last chunk"),
    ] {
        let status = take(&to, &follower_dir, sent).await.expect_err(why);
        assert!(status.message().contains(why), "{status}");
    }
    assert_eq!(to.view().revision(), 1);
}
