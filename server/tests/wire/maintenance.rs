//! Status, hashes, alarms and the member list of a single member.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::wait::eventually;
use pb::auth_client::AuthClient;
use tonic::Code;

use crate::harness::{Server, put};

#[tokio::test]
async fn status_has_every_field() {
    let server = Server::start();
    let mut kv = server.kv().await;
    kv.put(put("a", "v")).await.unwrap();
    server.wait_for_cluster_version().await;
    let response = server.client().await.status().await.unwrap();
    let header = response.header.unwrap();
    assert_eq!(response.version, "3.7.5");
    assert_eq!(response.storage_version, "3.7.0");
    assert_eq!(response.leader, header.member_id);
    assert_eq!(header.revision, 2);
    assert!(
        response.db_size > 0
            && response.db_size_in_use > 0
            && response.db_size_in_use <= response.db_size,
        "{response:?}"
    );
    assert!(
        response.raft_index > 0 && response.raft_applied_index > 0 && response.raft_term > 0,
        "{response:?}"
    );
    assert_eq!(response.db_size_quota, 2 * 1024 * 1024 * 1024);
    assert!(
        !response.is_learner && response.errors.is_empty() && response.downgrade_info.is_some(),
        "{response:?}"
    );
}

#[tokio::test]
async fn the_member_list_names_this_member() {
    let server = Server::start();
    let listed = server
        .cluster()
        .await
        .member_list(pb::MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(listed.members.len(), 1);
    let member = &listed.members[0];
    assert_eq!(member.name, "one");
    assert_eq!(member.id, listed.header.unwrap().member_id);
    assert_eq!(member.client_ur_ls, [server.url()]);
    assert_eq!(member.peer_ur_ls, ["http://localhost:2380"]);
    // As etcd derives them from the name, the peer URL and the token.
    assert_eq!(format!("{:x}", member.id), "8e9e05c52164694d");
}

#[tokio::test]
async fn equal_histories_have_equal_hashes_across_a_restart() {
    let mut server = Server::start();
    let mut kv = server.kv().await;
    for i in 0..20 {
        kv.put(put(format!("h/{}", i % 5), i.to_string()))
            .await
            .unwrap();
    }
    kv.compact(pb::CompactionRequest {
        revision: 10,
        physical: true,
    })
    .await
    .unwrap();
    let hash = |revision| pb::HashKvRequest { revision };
    let first = server
        .maintenance()
        .await
        .hash_kv(hash(0))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((first.compact_revision, first.hash_revision), (10, 21));
    refused(
        server.maintenance().await.hash_kv(hash(9)).await,
        Code::OutOfRange,
        "etcdserver: mvcc: required revision has been compacted",
    );
    refused(
        server.maintenance().await.hash_kv(hash(22)).await,
        Code::OutOfRange,
        "etcdserver: mvcc: required revision is a future revision",
    );
    server.restart();
    let second = server
        .maintenance()
        .await
        .hash_kv(hash(21))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first.hash, second.hash);
}

#[tokio::test]
async fn a_store_without_users_says_so() {
    let server = Server::start();
    let mut auth = AuthClient::new(server.channel().await);
    let response = auth
        .auth_status(pb::AuthStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert!(!response.enabled);
    refused(
        auth.authenticate(pb::AuthenticateRequest::default()).await,
        Code::FailedPrecondition,
        "etcdserver: authentication is not enabled",
    );
    let mut maintenance = server.maintenance().await;
    refused(
        maintenance
            .move_leader(pb::MoveLeaderRequest { target_id: 5 })
            .await,
        Code::FailedPrecondition,
        "etcdserver: bad leader transferee",
    );
}

async fn hash(server: &Server) -> (u32, i64) {
    let mut maintenance = server.maintenance().await;
    let response = maintenance.hash(pb::HashRequest {}).await.unwrap();
    let response = response.into_inner();
    (response.hash, response.header.unwrap().revision)
}

#[tokio::test]
async fn the_backend_hash_changes_only_with_the_stored_data() {
    let mut server = Server::start();
    let mut kv = server.kv().await;
    server.wait_for_cluster_version().await;
    let mut seen = vec![hash(&server).await];
    for i in 0..5 {
        kv.put(put("k", i.to_string())).await.unwrap();
    }
    seen.push(hash(&server).await);
    server
        .leases()
        .await
        .lease_grant(pb::LeaseGrantRequest { ttl: 1000, id: 5 })
        .await
        .unwrap();
    seen.push(hash(&server).await);
    let compaction = pb::CompactionRequest {
        revision: 6,
        physical: true,
    };
    kv.compact(compaction).await.unwrap();
    seen.push(hash(&server).await);
    for (i, one) in seen.iter().enumerate() {
        assert!(
            seen[i + 1..].iter().all(|other| other.0 != one.0),
            "{seen:?}"
        );
    }
    let last = seen[3];
    assert_eq!(last.1, 6);
    let mut maintenance = server.maintenance().await;
    maintenance
        .defragment(pb::DefragmentRequest {})
        .await
        .unwrap();
    assert_eq!(hash(&server).await, last);
    server.restart();
    assert_eq!(hash(&server).await, last);
    server.kill_and_restart();
    assert_eq!(hash(&server).await, last);
}

#[tokio::test]
async fn alarms_are_kept_by_member_and_kind() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate, Get};

    let mut server = Server::start();
    let mut maintenance = server.maintenance().await;
    let (none, no_space, corrupt) = (0, 1, 2);
    for (action, member_id, alarm, expected) in [
        // An alarm needs a type, and only a raised alarm can be disarmed.
        (Activate, 7, none, vec![]),
        (Deactivate, 7, no_space, vec![]),
        (Activate, 7, no_space, vec![(7, no_space)]),
        (Activate, 7, no_space, vec![(7, no_space)]),
        // An unknown member, and an unknown type.
        (Activate, 99, no_space, vec![(99, no_space)]),
        (Activate, 7, 9, vec![(7, 9)]),
        (Activate, 8, corrupt, vec![(8, corrupt)]),
        (Get, 0, none, vec![(7, 1), (99, 1), (8, 2), (7, 9)]),
        (Get, 7, no_space, vec![(7, 1), (99, 1)]),
        (Get, 0, corrupt, vec![(8, 2)]),
        (Deactivate, 8, no_space, vec![]),
        (Deactivate, 0, none, vec![]),
        (Deactivate, 8, corrupt, vec![(8, corrupt)]),
        (Deactivate, 8, corrupt, vec![]),
        (Get, 0, none, vec![(7, 1), (99, 1), (7, 9)]),
    ] {
        let request = pb::AlarmRequest {
            action: action as i32,
            member_id,
            alarm,
        };
        let response = maintenance.alarm(request).await.unwrap().into_inner();
        let alarms: Vec<_> = response
            .alarms
            .iter()
            .map(|a| (a.member_id, a.alarm))
            .collect();
        assert_eq!(alarms, expected, "{request:?}");
        assert!(response.header.is_some_and(|header| header.revision == 1));
    }
    server.restart();
    let maintenance = server.maintenance().await;
    let errors = eventually("there is a leader", || {
        let mut maintenance = maintenance.clone();
        async move {
            let response = maintenance.status(pb::StatusRequest {}).await.unwrap();
            let response = response.into_inner();
            if response.leader == 0 {
                assert_eq!(response.errors[0], "etcdserver: no leader");
                return None;
            }
            Some(response.errors)
        }
    })
    .await;
    let expected = [
        "memberID:7 alarm:NOSPACE",
        "memberID:99 alarm:NOSPACE",
        "memberID:7 alarm:9",
    ];
    assert_eq!(errors, expected);
    // An alarm of any member applies to the whole cluster.
    refused(
        server.kv().await.put(put("a", "v")).await,
        Code::ResourceExhausted,
        "etcdserver: mvcc: database space exceeded",
    );
}

#[tokio::test]
async fn the_leader_can_move_to_itself_and_a_negative_quota_is_reported_as_given() {
    let server = Server::start_with(&["--quota-backend-bytes", "-7"]);
    let mut maintenance = server.maintenance().await;
    let response = maintenance.status(pb::StatusRequest {}).await.unwrap();
    let response = response.into_inner();
    assert_eq!(response.db_size_quota, -7);
    let request = pb::MoveLeaderRequest {
        target_id: response.leader,
    };
    // etcd answers without a header.
    let moved = maintenance.move_leader(request).await.unwrap();
    assert_eq!(moved.into_inner(), pb::MoveLeaderResponse::default());
}

/// An open snapshot stream delays compaction. When its client goes away, the compaction finishes
/// and the space can be freed.
#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_snapshot_stream_does_not_block_compaction() {
    let server = Server::start();
    let mut kv = server.kv().await;
    for i in 0..60 {
        kv.put(put("k", vec![i; 100_000])).await.unwrap();
    }
    let mut maintenance = server.maintenance().await;
    let mut pieces = maintenance
        .snapshot(pb::SnapshotRequest {})
        .await
        .unwrap()
        .into_inner();
    pieces.message().await.unwrap().unwrap();
    let compaction = pb::CompactionRequest {
        revision: 61,
        physical: true,
    };
    let mut compacting = tokio::spawn(async move { kv.compact(compaction).await });
    // While the stream is open, writes, defragmentations and hashes proceed, and the compaction
    // waits.
    let mut kv = server.kv().await;
    kv.put(put("other", "v")).await.unwrap();
    let mut other = server.maintenance().await;
    other.defragment(pb::DefragmentRequest {}).await.unwrap();
    other
        .hash_kv(pb::HashKvRequest { revision: 0 })
        .await
        .unwrap();
    let soon = std::time::Duration::from_millis(300);
    assert!(tokio::time::timeout(soon, &mut compacting).await.is_err());
    drop(pieces);
    compacting.await.unwrap().unwrap();
    maintenance
        .defragment(pb::DefragmentRequest {})
        .await
        .unwrap();
    let response = maintenance.status(pb::StatusRequest {}).await.unwrap();
    assert!(response.into_inner().db_size < 1_000_000);
}

async fn hash_kv(server: &Server, revision: i64) -> Result<pb::HashKvResponse, tonic::Status> {
    let mut maintenance = server.maintenance().await;
    let response = maintenance.hash_kv(pb::HashKvRequest { revision }).await;
    response.map(tonic::Response::into_inner)
}

/// Reported in etcd-io/etcd PR#14457, #18337. Three separate servers get the same history, and one
/// is killed halfway. A compaction caches its hash, computed with the previous compact revision,
/// and a restart drops that cache. So, as in etcd, hashes are compared only at equal compact
/// revisions.
#[tokio::test]
async fn hashes_agree_around_a_compacted_delete() {
    const KEYS: i64 = 50;
    let mut servers: Vec<Server> = (0..3).map(|_| Server::start()).collect();
    let head = 1 + 2 * KEYS;
    // The revision of a delete in the middle of the deletes.
    let compacted = 1 + KEYS + KEYS / 2;
    for (at, server) in servers.iter_mut().enumerate() {
        let mut kv = server.kv().await;
        for i in 0..KEYS {
            kv.put(put(format!("h/{i:02}"), i.to_string()))
                .await
                .unwrap();
        }
        if at == 1 {
            server.kill_and_restart();
            kv = server.kv().await;
        }
        for i in 0..KEYS {
            let delete = pb::DeleteRangeRequest {
                key: format!("h/{i:02}").into(),
                ..Default::default()
            };
            kv.delete_range(delete).await.unwrap();
        }
        kv.compact(pb::CompactionRequest {
            revision: compacted,
            physical: true,
        })
        .await
        .unwrap();
    }
    let mut heads = Vec::new();
    for compact_revision in [-1, compacted] {
        let mut found = Vec::new();
        for server in &servers {
            let at = hash_kv(server, compacted).await.unwrap();
            let last = hash_kv(server, head).await.unwrap();
            let now = hash_kv(server, 0).await.unwrap();
            assert_eq!(
                (at.compact_revision, at.hash_revision),
                (compact_revision, compacted)
            );
            assert_eq!(
                (last.hash, last.hash_revision, last.compact_revision),
                (now.hash, now.hash_revision, compacted)
            );
            refused(
                hash_kv(server, compacted - 1).await,
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
            );
            refused(
                hash_kv(server, head + 1).await,
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
            );
            found.push(at.hash);
            heads.push(last.hash);
        }
        assert!(found.iter().all(|hash| *hash == found[0]), "{found:?}");
        for server in &mut servers {
            server.restart();
        }
    }
    assert!(heads.iter().all(|hash| *hash == heads[0]), "{heads:?}");
}
