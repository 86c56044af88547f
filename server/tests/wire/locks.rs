//! The Lock and Election services. `e2e/tests/wire/gateway.rs` compares responses with etcd's.

use ballast_api::etcdserverpb as pb;
use ballast_api::v3electionpb::election_client::ElectionClient;
use ballast_api::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use ballast_api::v3lockpb::lock_client::LockClient;
use ballast_api::v3lockpb::{LockRequest, UnlockRequest};
use ballast_testkit::client::{Client, refused};
use ballast_testkit::dynamic::Session;
use ballast_testkit::wait::eventually;
use bytes::Bytes;
use serde_json::json;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::harness::{Server, get, keys, prefix, put};

/// Starts a server with the leases 1 to 5.
async fn start() -> (Server, Client) {
    let server = Server::start_with(&["--bcrypt-cost=4"]);
    let mut client = server.client().await;
    for id in 1..=5 {
        client
            .lease
            .lease_grant(pb::LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }
    (server, client)
}

fn lock(client: &Client, lease: i64) -> JoinHandle<Result<Bytes, Status>> {
    let mut locks = LockClient::new(client.channel.clone());
    tokio::spawn(async move {
        Ok(locks
            .lock(LockRequest {
                name: "q".into(),
                lease,
            })
            .await?
            .into_inner()
            .key)
    })
}

async fn unlock(client: &Client, key: Bytes) {
    LockClient::new(client.channel.clone())
        .unlock(UnlockRequest { key })
        .await
        .unwrap();
}

async fn wait_for_queue(client: &Client, expected: &[&str]) {
    eventually("the expected contenders", || async {
        let found = client.kv.clone().range(prefix("q/")).await.unwrap();
        (keys(found.get_ref()) == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_lock_protects_a_counter_from_lost_updates() {
    let (_server, mut client) = start().await;
    client.kv.put(put("count", vec![0])).await.unwrap();
    let count = async |lease| {
        let mut kv = client.kv.clone();
        for _ in 0..10 {
            let key = lock(&client, lease).await.unwrap().unwrap();
            let read = kv.range(get("count")).await.unwrap().into_inner();
            kv.put(put("count", vec![read.kvs[0].value[0] + 1]))
                .await
                .unwrap();
            unlock(&client, key).await;
        }
    };
    futures::future::join_all((1..=5).map(count)).await;
    let read = client.kv.range(get("count")).await.unwrap().into_inner();
    assert_eq!(read.kvs[0].value[0], 50);
}

#[tokio::test]
async fn waiters_leave_when_cancelled_or_expired_and_the_rest_are_served_in_order() {
    let (mut server, mut client) = start().await;
    let held = lock(&client, 5).await.unwrap().unwrap();
    assert_eq!(lock(&client, 5).await.unwrap().unwrap(), held);
    let all = ["q/1", "q/2", "q/3", "q/4", "q/5"];
    let mut waiters = Vec::new();
    for lease in (1..=4).rev() {
        waiters.push(lock(&client, lease));
        wait_for_queue(&client, &all[lease as usize - 1..]).await;
    }
    let [cancelled, expired, next, last] = waiters.try_into().unwrap();
    cancelled.abort();
    client
        .lease
        .lease_revoke(pb::LeaseRevokeRequest { id: 3 })
        .await
        .unwrap();
    refused(
        expired.await.unwrap(),
        Code::Unknown,
        "mutex: session is expired",
    );
    wait_for_queue(&client, &["q/1", "q/2", "q/5"]).await;
    assert!(!next.is_finished());
    client
        .lease
        .lease_revoke(pb::LeaseRevokeRequest { id: 5 })
        .await
        .unwrap();
    assert_eq!(next.await.unwrap().unwrap(), "q/2");
    server.stop();
    last.await.unwrap().unwrap_err();
}

#[tokio::test]
async fn cancelling_a_call_does_not_remove_the_key_of_its_retry() {
    let (_server, client) = start().await;
    let held = lock(&client, 1).await.unwrap().unwrap();
    let first = lock(&client, 2);
    wait_for_queue(&client, &["q/1", "q/2"]).await;
    let retry = lock(&client, 2);
    eventually("the retry is queued", || async {
        let status = client.status().await.unwrap();
        (status.header?.revision == 4).then_some(())
    })
    .await;
    let index = client.status().await.unwrap().raft_index;
    first.abort();
    eventually("the cleanup is applied", || async {
        (client.status().await.unwrap().raft_applied_index > index).then_some(())
    })
    .await;
    unlock(&client, held).await;
    assert_eq!(retry.await.unwrap().unwrap(), "q/2");
}

#[tokio::test]
async fn a_retry_that_fails_at_the_hand_over_does_not_release_a_granted_lock() {
    let (server, client) = start().await;
    lock(&client, 1).await.unwrap().unwrap();
    let root = Session::at(&server.url())
        .unwrap()
        .enable_auth()
        .await
        .unwrap();
    root.add_user("ann", &[["READWRITE", "q/", "q0"]])
        .await
        .unwrap();
    let ann = root.login("ann").await.unwrap();
    let call = async |method, request| root.call(method, request).await.unwrap();
    let version =
        async || call("KV/Range", json!({"key": "q/2"})).await["kvs"][0]["version"].clone();
    let written = async |times: &str| {
        eventually("the key", || async {
            (version().await == times).then_some(())
        })
        .await;
    };
    let request = json!({"name": "q", "lease": 2});
    let (first, retry, _) = tokio::join!(
        root.call("v3lockpb.Lock/Lock", request.clone()),
        async {
            written("1").await;
            ann.call("v3lockpb.Lock/Lock", request.clone()).await
        },
        async {
            written("2").await;
            call("Auth/UserDelete", json!({"name": "ann"})).await;
            call("v3lockpb.Lock/Unlock", json!({"key": "q/1"})).await
        },
    );
    retry.unwrap_err();
    // This write follows the retry's cleanup in the log.
    call("KV/Put", json!({"key": "other"})).await;
    assert_eq!(first.is_ok(), !version().await.is_null(), "{first:?}");
}

#[tokio::test]
async fn an_observer_sees_every_leader_and_value_in_order() {
    let (_server, client) = start().await;
    let mut election = ElectionClient::new(client.channel.clone());
    let name = LeaderRequest { name: "q".into() };
    let mut observed = election.observe(name.clone()).await.unwrap().into_inner();
    let campaign = |lease, value: &'static str| {
        let mut election = ElectionClient::new(client.channel.clone());
        let request = CampaignRequest {
            name: "q".into(),
            lease,
            value: value.into(),
        };
        tokio::spawn(async move {
            election
                .campaign(request)
                .await
                .unwrap()
                .into_inner()
                .leader
        })
    };
    let leader = campaign(2, "a").await.unwrap();
    let second = campaign(1, "c");
    wait_for_queue(&client, &["q/1", "q/2"]).await;
    let proclaim = ProclaimRequest {
        leader: leader.clone(),
        value: "b".into(),
    };
    election.proclaim(proclaim.clone()).await.unwrap();
    election.resign(ResignRequest { leader }).await.unwrap();
    refused(
        election.proclaim(proclaim).await,
        Code::Unknown,
        "election: not leader",
    );
    let leader = second.await.unwrap();
    election.resign(ResignRequest { leader }).await.unwrap();
    refused(
        election.leader(name).await,
        Code::Unknown,
        "election: no leader",
    );
    campaign(0, "d").await.unwrap();
    for value in ["a", "b", "c", "d"] {
        assert_eq!(
            observed.message().await.unwrap().unwrap().kv.unwrap().value,
            value
        );
    }
}
