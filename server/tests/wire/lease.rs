//! Leases: bounds, ownership of keys, expiry.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::wait::eventually;
use futures::StreamExt;
use tokio::time::Instant;
use tonic::Code;

use crate::harness::{Server, get, prefix, put};

fn grant(ttl: i64, id: i64) -> pb::LeaseGrantRequest {
    pb::LeaseGrantRequest { ttl, id }
}

/// Reported in etcd-io/etcd#9374, #14857, #19261, PR#5197.
#[tokio::test]
async fn extreme_ttls_and_unknown_leases_get_etcds_responses() {
    let server = Server::start();
    let mut leases = server.leases().await;
    for ttl in [1, 0, -5] {
        let response = leases
            .lease_grant(grant(ttl, 0))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.ttl, 2, "asked for {ttl}");
        assert!(response.id > 0);
    }
    leases.lease_grant(grant(9_000_000_000, 0)).await.unwrap();
    for ttl in [9_000_000_001, 86_400_000_000_000] {
        refused(
            leases.lease_grant(grant(ttl, 0)).await,
            Code::OutOfRange,
            "etcdserver: too large lease TTL",
        );
    }
    leases.lease_grant(grant(100, 42)).await.unwrap();
    refused(
        leases.lease_grant(grant(100, 42)).await,
        Code::FailedPrecondition,
        "etcdserver: lease already exists",
    );
    let mut responses = leases
        .lease_keep_alive(futures::stream::iter([
            pb::LeaseKeepAliveRequest { id: 777 },
            pb::LeaseKeepAliveRequest { id: 42 },
        ]))
        .await
        .unwrap()
        .into_inner();
    let unknown = responses.message().await.unwrap().unwrap();
    assert_eq!((unknown.id, unknown.ttl), (777, 0));
    let renewed = responses.message().await.unwrap().unwrap();
    assert_eq!((renewed.id, renewed.ttl), (42, 100));
    let response = leases
        .lease_time_to_live(pb::LeaseTimeToLiveRequest {
            id: 777,
            keys: false,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((response.id, response.ttl), (777, -1));
    refused(
        leases
            .lease_revoke(pb::LeaseRevokeRequest { id: 777 })
            .await,
        Code::NotFound,
        "etcdserver: requested lease not found",
    );
}

/// Reported in etcd-io/etcd#6102, #14758.
#[tokio::test]
async fn a_restart_knows_which_lease_owns_a_key() {
    let mut server = Server::start();
    let mut leases = server.leases().await;
    let mut kv = server.kv().await;
    for id in [1, 2] {
        leases.lease_grant(grant(600, id)).await.unwrap();
    }
    let on = |key: &'static str, lease: i64| pb::PutRequest {
        lease,
        ..put(key, "v")
    };
    for request in [
        on("la/x", 1),
        on("la/x", 0),
        on("la/y", 1),
        on("la/y", 2),
        on("la/z", 1),
        pb::PutRequest {
            ignore_lease: true,
            ..put("la/z", "w")
        },
    ] {
        kv.put(request).await.unwrap();
    }
    server.restart();
    let mut leases = server.leases().await;
    let mut kv = server.kv().await;
    let response = leases
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: true })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.keys, ["la/z"]);
    assert!(
        response.granted_ttl == 600 && response.ttl <= 600 && response.ttl > 500,
        "{response:?}"
    );
    let before = kv
        .range(get("la/x"))
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    for (lease, remaining) in [(1, vec!["la/x", "la/y"]), (2, vec!["la/x"])] {
        let response = leases
            .lease_revoke(pb::LeaseRevokeRequest { id: lease })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            response.header.unwrap().revision,
            before + lease,
            "each revocation is one revision"
        );
        let response = kv
            .range(crate::harness::prefix("la/"))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            crate::harness::keys(&response),
            remaining,
            "after lease {lease}"
        );
    }
}

#[tokio::test]
async fn an_expired_lease_deletes_its_keys_and_a_renewed_one_does_not() {
    const TTL: i64 = 5;
    // Without fsync a busy disk cannot make a lease expire before its key is written.
    let server = Server::start_with(&["--unsafe-no-fsync"]);
    let mut leases = server.leases().await;
    let mut kv = server.kv().await;
    // The renewed lease is the older one, so without renewals it would expire first.
    for (key, lease) in [("kept", 2), ("gone", 1)] {
        leases.lease_grant(grant(TTL, lease)).await.unwrap();
        let request = pb::PutRequest {
            lease,
            ..put(key, "v")
        };
        kv.put(request).await.unwrap();
    }
    let keep_alive = {
        let mut leases = leases.clone();
        tokio::spawn(async move {
            let renewals = futures::stream::unfold((), |()| async {
                tokio::time::sleep(Duration::from_millis(300)).await;
                Some((pb::LeaseKeepAliveRequest { id: 2 }, ()))
            });
            let mut responses = leases
                .lease_keep_alive(renewals)
                .await
                .unwrap()
                .into_inner();
            while let Some(response) = responses.message().await.unwrap() {
                assert_eq!(response.ttl, TTL);
            }
        })
    };
    let reader = kv.clone();
    eventually("the first lease's key is gone", || {
        let mut kv = reader.clone();
        async move {
            let response = kv.range(get("gone")).await.unwrap().into_inner();
            (response.count == 0).then_some(())
        }
    })
    .await;
    let response = kv.range(get("kept")).await.unwrap().into_inner();
    assert_eq!(response.count, 1);
    let remaining = leases
        .lease_leases(pb::LeaseLeasesRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(remaining.leases, [pb::LeaseStatus { id: 2 }]);
    assert!(!keep_alive.is_finished(), "{:?}", keep_alive.await);
    keep_alive.abort();
}

async fn remaining(server: &Server, id: i64) -> i64 {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let mut leases = server.leases().await;
    let response = leases
        .lease_time_to_live(request)
        .await
        .unwrap()
        .into_inner();
    response.ttl
}

/// Kills and restarts the server. Returns the remaining TTL of lease 1, and how many whole seconds
/// the restart and the query took.
async fn remaining_after_crash(server: &mut Server) -> (i64, i64) {
    let begin = Instant::now();
    server.kill_and_restart();
    (remaining(server, 1).await, begin.elapsed().as_secs() as i64)
}

async fn applied_index(server: &Server) -> u64 {
    let status = server
        .maintenance()
        .await
        .status(pb::StatusRequest {})
        .await;
    status.unwrap().into_inner().raft_applied_index
}

/// Reported in etcd-io/etcd#9888, #13294.
#[tokio::test]
async fn a_restart_does_not_reset_a_long_lease() {
    let interval = "--lease-checkpoint-interval=1s";
    let mut checkpointed = Server::start_with(&[interval]);
    let mut as_etcd = Server::start_with(&[interval, "--feature-gates=LeaseCheckpoint=false"]);
    let granted = Instant::now();
    for server in [&checkpointed, &as_etcd] {
        let mut leases = server.leases().await;
        leases.lease_grant(grant(600, 1)).await.unwrap();
    }
    for server in [&checkpointed, &as_etcd] {
        eventually("five seconds have passed", || async {
            (remaining(server, 1).await <= 595).then_some(())
        })
        .await;
    }
    // Only checkpoints write. The first of the next two entries may already have been in flight.
    let index = applied_index(&checkpointed).await;
    eventually("the remaining TTL is checkpointed", || async {
        (applied_index(&checkpointed).await >= index + 2).then_some(())
    })
    .await;
    // A new leader extends every lease by one election timeout.
    let (after, _) = remaining_after_crash(&mut checkpointed).await;
    let least = 598 - granted.elapsed().as_secs() as i64;
    assert!((least..=598).contains(&after), "{after}");
    let (after, took) = remaining_after_crash(&mut as_etcd).await;
    assert!(after + took >= 599, "{after} after {took} s");

    // A renewal clears the checkpoint, also on disk.
    let renewal = Instant::now();
    let mut responses = checkpointed
        .leases()
        .await
        .lease_keep_alive(futures::stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]))
        .await
        .unwrap()
        .into_inner();
    let renewed = responses.message().await.unwrap().unwrap();
    assert_eq!((renewed.id, renewed.ttl), (1, 600));
    let (after, _) = remaining_after_crash(&mut checkpointed).await;
    let took = renewal.elapsed().as_secs() as i64;
    assert!(after + took >= 598, "{after} after {took} s");
}

#[tokio::test]
async fn a_revocation_is_one_revision_and_deletes_in_order_of_keys() {
    let server = Server::start();
    let mut leases = server.leases().await;
    let mut kv = server.kv().await;
    leases.lease_grant(grant(600, 1)).await.unwrap();
    for key in ["r/c", "r/a", "r/b"] {
        let request = pb::PutRequest {
            lease: 1,
            ..put(key, "v")
        };
        kv.put(request).await.unwrap();
    }
    let response = leases
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: true })
        .await
        .unwrap()
        .into_inner();
    let mut keys = response.keys;
    keys.sort();
    assert_eq!(keys, ["r/a", "r/b", "r/c"]);
    let revoked = leases
        .lease_revoke(pb::LeaseRevokeRequest { id: 1 })
        .await
        .unwrap()
        .into_inner();
    let revision = revoked.header.unwrap().revision;
    let create = pb::WatchCreateRequest {
        key: "r/".into(),
        range_end: "r0".into(),
        start_revision: revision,
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut events = pb::watch_client::WatchClient::new(server.channel().await)
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    let seen = loop {
        let response = events.message().await.unwrap().unwrap();
        if !response.events.is_empty() {
            break response.events;
        }
    };
    let seen: Vec<_> = seen
        .into_iter()
        .map(|event| event.kv.unwrap())
        .map(|kv| (kv.key, kv.mod_revision))
        .collect();
    let expected = ["r/a", "r/b", "r/c"].map(|key| (bytes::Bytes::from(key), revision));
    assert_eq!(seen, expected);
}

/// Reported in etcd-io/etcd#6887, #9726.
#[tokio::test]
async fn negative_and_maximal_lease_ids_survive_a_restart() {
    let mut server = Server::start();
    let mut client = server.client().await;
    for id in [-2, i64::MAX] {
        client
            .lease
            .lease_grant(pb::LeaseGrantRequest { ttl: 600, id })
            .await
            .unwrap();
        client
            .kv
            .put(pb::PutRequest {
                lease: id,
                ..put(format!("l/{id}"), "v")
            })
            .await
            .unwrap();
    }
    server.restart();
    let mut client = server.client().await;
    client
        .lease
        .lease_revoke(pb::LeaseRevokeRequest { id: -2 })
        .await
        .unwrap();
    let left = client.kv.range(prefix("l/")).await.unwrap().into_inner();
    assert_eq!((left.count, left.kvs[0].lease), (1, i64::MAX));
}
