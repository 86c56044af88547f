//! Tests a single Raft member with a real WAL and store, and a minimal applier.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::{MemberId, ballastpeerpb as pb};
use ballast_storage::LogPosition;
use ballast_storage::committer::encode_position;
use ballast_storage::mvcc::Store;
use ballast_storage::schema::{Table, meta};
use ballast_storage::wal::{Wal, WalEntry, WalOptions};
use bytes::Bytes;
use futures::FutureExt;

use super::{Member, start, start_with};
use crate::consensus::raft::entry::{KIND_BLANK, Nodes, Stored, encode_stored, log_id};
use crate::consensus::raft::log::direct::self_vote;
use crate::consensus::raft::members::Change;
use crate::consensus::raft::testing::{ManualDisk, PutApplier, options, store, store_options};
use crate::consensus::raft::{PeerNode, ProposeError, RaftNode, RaftOptions, snapshot};

/// Creates an empty log whose first entry will follow `start`.
fn create_log_after(options: &RaftOptions, start: LogPosition) {
    let wal = Wal::open(WalOptions {
        start,
        ..options.wal()
    })
    .unwrap();
    // `close` reports a failure.
    wal.save_vote(self_vote(start.term, options), Box::new(|_| ()));
    wal.close().unwrap();
}

/// An encoded membership in which the member under test is the only voter.
fn single_voter_membership(at: LogPosition) -> Bytes {
    let members = Nodes::from([(7, PeerNode::default())]);
    encode_stored(&Stored::new(log_id(at), members.into()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_makes_one_of_three_members_the_only_voter_for_good() {
    let dir = tempfile::tempdir().unwrap();
    let of_three = RaftOptions {
        founders: Some(
            [7, 8, 9]
                .map(|id| (MemberId(id), PeerNode::default()))
                .into(),
        ),
        ..options(dir.path())
    };
    let member = start_with(dir.path(), of_three).await;
    let timeout = Duration::from_secs(2);
    let alone = tokio::time::timeout(timeout, member.put("a", "1")).await;
    assert!(
        alone.is_err(),
        "a write succeeded without a quorum: {alone:?}"
    );
    member.stop().await;
    for round in 0..2 {
        let forced = RaftOptions {
            force_alone: true,
            ..options(dir.path())
        };
        let member = start_with(dir.path(), forced).await;
        member.put(&format!("k{round}"), "v").await.unwrap();
        member.stop().await;
    }
    let member = start(dir.path()).await;
    for key in ["k0", "k1"] {
        assert_eq!(member.get(key).await.as_deref(), Some(&b"v"[..]), "{key}");
    }
    member.put("k2", "v").await.unwrap();
    member.stop().await;
}

/// Lease expiry starts on this notification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_notifies_subscribers() {
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let member = start(dir.path()).await;
        let mut changes = member.node.changes();
        while !member.node.is_leader() {
            tokio::time::timeout(Duration::from_secs(20), changes.changed())
                .await
                .expect("becoming the leader notifies subscribers")
                .unwrap();
        }
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_are_readable_before_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    for n in 0..20 {
        member.put(&format!("k{n}"), "v").await.unwrap();
    }
    assert_eq!(member.get("k19").await.as_deref(), Some(&b"v"[..]));
    let status = member.node.status();
    assert!(member.node.is_leader());
    assert_eq!(status.leader, Some(MemberId(7)));
    // A membership, a new leader's entry, and the puts.
    assert_eq!(status.last_index, 22);
    assert_eq!(status.applied_index, 22);
    let term = status.term;
    member.stop().await;

    let member = start(dir.path()).await;
    assert_eq!(member.get("k0").await.as_deref(), Some(&b"v"[..]));
    assert_eq!(member.get("k19").await.as_deref(), Some(&b"v"[..]));
    let status = member.node.status();
    assert!(status.term > term);
    assert_eq!(status.last_index, 23);
    member.put("after", "x").await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_killed_before_a_database_commit_replays_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    member.put("a", "1").await.unwrap();
    // Simulate the worst kill: the WAL as it was when `b` was acknowledged, and an empty database.
    member.put("b", "2").await.unwrap();
    std::fs::create_dir(copy.path().join("wal")).unwrap();
    let mut files: Vec<_> = std::fs::read_dir(dir.path().join("wal"))
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    // Unlike a kill, a copy is not atomic. Copy the segments last, so that the sync marker is not
    // ahead of them.
    files.sort_by_key(|path| path.extension().is_some_and(|ext| ext == "wal"));
    for file in files {
        let name = file.file_name().unwrap();
        std::fs::copy(&file, copy.path().join("wal").join(name)).unwrap();
    }
    member.stop().await;

    let member = start(copy.path()).await;
    assert_eq!(member.get("a").await.as_deref(), Some(&b"1"[..]));
    assert_eq!(member.get("b").await.as_deref(), Some(&b"2"[..]));
    member.stop().await;
}

impl Member {
    /// Writes until the start of the log is purged.
    async fn put_until_purged(&self) {
        for n in 0..300 {
            let (key, value) = (format!("k{}", n % 7), n.to_string());
            self.put(&key, &value).await.unwrap();
        }
        let deadline = tokio::time::sleep(Duration::from_secs(30));
        tokio::pin!(deadline);
        let mut changed = self.node.log.applied();
        while self.node.log.purged().index < 100 {
            tokio::select! {
                () = &mut deadline => panic!("the log was not purged"),
                _ = changed.changed() => {}
                _ = self.put("more", "x") => {}
            }
        }
    }
}

/// sled rolls back like this when a record in its own log is corrupt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_ends_before_its_log_begins_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (db, old) = (dir.path().join("db"), dir.path().join("old"));
    let member = start(dir.path()).await;
    member.put("a", "1").await.unwrap();
    member.stop().await;
    std::fs::create_dir(&old).unwrap();
    for entry in std::fs::read_dir(&db).unwrap().flatten() {
        std::fs::copy(entry.path(), old.join(entry.file_name())).unwrap();
    }
    let member = start(dir.path()).await;
    member.put_until_purged().await;
    member.stop().await;
    std::fs::remove_dir_all(&db).unwrap();
    std::fs::rename(&old, &db).unwrap();
    let store = store(dir.path());
    let apply = Arc::new(PutApplier(Arc::clone(&store)));
    let refused = RaftNode::start(options(dir.path()), store, apply).await;
    let error = refused.unwrap_err().to_string();
    assert!(
        error.contains("the end of the database is missing"),
        "{error}"
    );
    assert!(error.contains("db/000001.redb"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_purged_only_up_to_the_database_and_the_member_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    member.put_until_purged().await;
    let purged = member.node.log.purged().index;
    assert!(member.store.durable().index >= purged);
    member.stop().await;
    let member = start(dir.path()).await;
    assert_eq!(member.get("k0").await.as_deref(), Some(&b"294"[..]));
    assert!(member.node.log.purged().index >= purged);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_member_continues_after_the_snapshot_index() {
    let dir = tempfile::tempdir().unwrap();
    let at = LogPosition {
        term: 4,
        index: 1000,
    };
    {
        let store = store(dir.path());
        store.set_log_synced(at.index);
        let mut txn = store.begin(at);
        txn.put("old".into(), "1".into(), 0).unwrap();
        txn.table_put(
            Table::Meta,
            meta::RAFT_MEMBERSHIP,
            single_voter_membership(at),
        );
        txn.commit();
        store.flush().unwrap();
        store.close().unwrap();
        create_log_after(&options(dir.path()), at);
    }
    let member = start(dir.path()).await;
    assert_eq!(member.get("old").await.as_deref(), Some(&b"1"[..]));
    member.put("new", "2").await.unwrap();
    let status = member.node.status();
    assert_eq!(status.term, 5);
    assert_eq!(status.last_index, 1002);
    member.stop().await;
    let member = start(dir.path()).await;
    assert_eq!(member.get("new").await.as_deref(), Some(&b"2"[..]));
    member.stop().await;
}

/// A cancelled change may still take effect. If the next one were derived from the earlier
/// membership, an update could bring a removed member back.
///
/// Runs on one thread, so that Raft cannot finish the change before it is cancelled.
#[tokio::test]
async fn a_cancelled_membership_change_is_visible_to_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let node = &member.node;
    let urls = vec!["http://127.0.0.1:1".to_owned()];
    let listed = || node.roster.in_effect().get_node(&8).is_some();
    member.put("a leader", "").await.unwrap();
    for _ in 0..20 {
        let add = Change::AddLearner {
            id: MemberId(8),
            urls: urls.clone(),
        };
        let update = Change::Update {
            id: MemberId(8),
            urls: urls.clone(),
        };
        {
            let lock = node.members.lock().await;
            let mut group = node.members.group(&lock).await.unwrap();
            node.members.change(&mut group, &add).await.unwrap();
            let cancelled = node
                .members
                .change(&mut group, &Change::Remove { id: MemberId(8) });
            futures::pin_mut!(cancelled);
            assert!(futures::poll!(cancelled).is_pending());
        }
        loop {
            let lock = node.members.lock().await;
            let mut group = node.members.group(&lock).await.unwrap();
            if !listed() {
                break;
            }
            let outdated = node.members.change(&mut group, &update).await;
            assert_eq!(outdated, Err(ProposeError::NoLeader));
        }
    }
    member.stop().await;
}

/// `ballast rebuild` ran on the leader of term 3, which had unreplicated entries. The other members
/// have moved on to term 5.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuilt_member_drops_its_unreplicated_entries() {
    start_after_rebuild(LogPosition { term: 3, index: 10 }).await;
}

/// The same, but the others have lost entries that the member had committed and not yet applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuilt_member_drops_what_another_history_has_committed() {
    start_after_rebuild(LogPosition { term: 3, index: 30 }).await;
}

async fn start_after_rebuild(committed: LogPosition) {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let begin = LogPosition { term: 3, index: 10 };
    create_log_after(&options, begin);
    let wal = Wal::open(options.wal()).unwrap();
    let alone = (11..=40).map(|index| WalEntry {
        position: LogPosition { term: 3, index },
        kind: KIND_BLANK,
        payload: Bytes::new(),
    });
    wal.append(alone.collect(), Box::new(|_| ()));
    wal.save_committed(committed);
    wal.close().unwrap();
    drop(wal);
    let rebuilt = LogPosition { term: 5, index: 20 };
    {
        let store = store(dir.path());
        store.set_log_synced(rebuilt.index);
        let mut txn = store.begin(rebuilt);
        txn.put("of all".into(), "1".into(), 0).unwrap();
        let membership = single_voter_membership(rebuilt);
        txn.table_put(Table::Meta, meta::RAFT_MEMBERSHIP, membership);
        let installed = encode_position(rebuilt).into();
        txn.table_put(Table::Meta, meta::INSTALLED, installed);
        txn.commit();
        store.flush().unwrap();
        store.close().unwrap();
    }
    for term in [6, 7] {
        let member = start(dir.path()).await;
        assert_eq!(member.get("of all").await.as_deref(), Some(&b"1"[..]));
        member.put("k", "v").await.unwrap();
        let status = member.node.status();
        assert_eq!(status.term, term);
        // Each start adds the new leader's entry and the put.
        assert_eq!(status.last_index, 20 + 2 * (term - 5));
        member.stop().await;
    }
}

/// A deposed leader may have applied its successor's entries. openraft panics on such a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_from_a_later_term_than_its_senders_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let head = pb::SnapshotHead {
        vote: Some(pb::Vote {
            term: 8,
            voted_for: 9,
            committed: true,
        }),
        applied: Some(pb::LogPosition {
            term: 9,
            index: 1000,
        }),
        format: snapshot::FORMAT,
        ..pb::SnapshotHead::default()
    };
    let part = pb::SnapshotPart {
        head: Some(head),
        ..pb::SnapshotPart::default()
    };
    let parts = futures::stream::iter([Ok(part)]);
    let refused = member
        .node
        .receive_snapshot(&member.store, MemberId(9), parts)
        .await;
    let error = refused.unwrap_err();
    assert!(error.message().contains("leader of term 8"), "{error}");
    member.put("k", "v").await.unwrap();
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_without_its_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    member.put("a", "1").await.unwrap();
    member.stop().await;
    std::fs::remove_dir_all(dir.path().join("wal")).unwrap();
    let store = store(dir.path());
    let apply = Arc::new(PutApplier(Arc::clone(&store)));
    let refused = RaftNode::start(options(dir.path()), store, apply).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("log is missing"), "{error}");
    assert!(!dir.path().join("wal").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_after_a_stop_are_refused_and_not_left_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    member.put("a", "1").await.unwrap();
    member.node.shutdown().await;
    assert_eq!(member.put("b", "2").await, Err(ProposeError::Stopping));
    member.store.close().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_proposals_at_once_are_all_answered_in_one_order() {
    let dir = tempfile::tempdir().unwrap();
    let member = Arc::new(start(dir.path()).await);
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..500 {
        let member = Arc::clone(&member);
        tasks.spawn(async move { member.put(&format!("k{n}"), "v").await.unwrap() });
    }
    let mut revisions = Vec::new();
    while let Some(revision) = tasks.join_next().await {
        revisions.push(revision.unwrap());
    }
    revisions.sort_unstable();
    // The first write of a store is revision 2.
    assert_eq!(revisions, (2..502).collect::<Vec<i64>>());
    Arc::into_inner(member).unwrap().stop().await;
}

/// Two founders with empty disks bootstrap the cluster again, and may repeat its terms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_another_command_at_a_committed_position_is_refused_for_its_term() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    member.put("k", "v").await.unwrap();
    let at = member.store.applied();
    let checksum = member.node.log.checksum(at).unwrap();
    let check = |term, checksum| {
        member.node.history().check_append(&pb::AppendRequest {
            vote: Some(pb::Vote {
                term,
                voted_for: 8,
                committed: true,
            }),
            previous: Some(pb::LogPosition {
                term: at.term,
                index: at.index,
            }),
            previous_checksum: Some(checksum),
            ..Default::default()
        })
    };
    check(at.term + 1, checksum).unwrap();
    check(at.term - 1, !checksum).expect("openraft itself rejects a deposed leader");
    let why = check(at.term + 1, !checksum).unwrap_err().to_string();
    assert!(why.contains("conflict with committed entry"), "{why}");
    check(at.term + 1, checksum).unwrap_err();
    check(at.term + 2, checksum).unwrap();
    member.stop().await;
}

#[tokio::test]
async fn a_second_leader_of_one_term_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    member.put("k", "v").await.unwrap();

    let heartbeat = pb::AppendRequest {
        vote: Some(pb::Vote {
            term: member.store.applied().term,
            voted_for: 8,
            committed: true,
        }),
        ..Default::default()
    };
    let why = member.node.history().check_append(&heartbeat).unwrap_err();
    assert!(why.message().contains("has had two leaders"), "{why}");
    member.stop().await;
}

/// With one worker, anything that blocks the worker also blocks openraft's core loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn raft_stays_responsive_while_apply_waits_for_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let disk = ManualDisk::default();
    let store = Store::open_on(store_options(dir.path()), &disk).unwrap();
    let apply = Arc::new(PutApplier(Arc::clone(&store)));
    let long_timeouts = RaftOptions {
        election: Duration::from_mins(1),
        ..options(dir.path())
    };
    let node = RaftNode::start(long_timeouts, Arc::clone(&store), apply);
    let node = node.await.unwrap();
    let member = Arc::new(Member { node, store });
    let value = "v".repeat(8 << 20);
    while member.store.has_room() {
        member.put("k", &value).await.unwrap();
    }
    let applied = member.node.status().applied_index;
    let (answered, answer) = std::sync::mpsc::channel();
    tokio::spawn({
        let member = Arc::clone(&member);
        async move {
            // The second put is committed after apply has received the first.
            for index in applied + 1..=applied + 2 {
                let writer = Arc::clone(&member);
                tokio::spawn(async move { writer.put("k", "waits").await });
                while member.node.status().committed_index < index {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            answered
                .send(member.node.reads.confirmed_index().await)
                .unwrap();
        }
    });
    // Not a tokio timer, which a blocked worker would never fire.
    let answer = answer.recv_timeout(Duration::from_mins(1));
    let applied_meanwhile = member.node.status().applied_index;
    while !member.store.has_room() {
        disk.work();
    }
    assert_eq!(
        (answer, applied_meanwhile),
        (Ok(Some(applied + 2)), applied)
    );
    member.node.shutdown().await;
    member.store.abandon();
}

/// On one thread no other task runs between the polls, so only this refusal can end the put.
#[tokio::test]
async fn a_proposal_that_the_leader_cannot_decode_fails_without_a_retry() {
    let dir = tempfile::tempdir().unwrap();
    let joining = RaftOptions {
        founders: None,
        election: Duration::from_mins(1),
        ..options(dir.path())
    };
    let leader = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", leader.local_addr().unwrap());
    joining.peers.set(MemberId(8), &[url]);
    let member = start_with(dir.path(), joining).await;
    member
        .node
        .leadership
        .published
        .send_modify(|status| status.leader = Some(MemberId(8)));

    let mut put = Box::pin(member.put("k", "v"));
    assert!(futures::poll!(&mut put).is_pending());
    // A request without a header has id 0.
    member
        .node
        .replication
        .proposer
        .forwarder
        .forwarded
        .refuse(0, pb::refusal::Reason::Unreadable);
    assert_eq!(put.now_or_never(), Some(Err(ProposeError::Unreadable)));
    member.stop().await;
}
