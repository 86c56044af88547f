//! Tests that users, roles and tokens hold on every member, through restarts and snapshots.

use ballast_api::error::Error;
use ballast_api::{ballastpeerpb as peerpb, etcdserverpb as pb};
use ballast_testkit::client::{peer_request, refused};
use ballast_testkit::dynamic::Session;
use ballast_testkit::http;
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;
use futures::{StreamExt, stream};
use prost::Message;
use serde_json::{Value, json};

use crate::harness::{Cluster, QUICK_ELECTIONS};

const FAST: &str = "--bcrypt-cost=4";

fn anonymous(cluster: &Cluster, index: usize) -> Session {
    Session::at(&cluster.members[index].client_url()).unwrap()
}

/// The session's token on another member.
fn moved(session: &Session, cluster: &Cluster, index: usize) -> Session {
    anonymous(cluster, index).with_token(session.token.as_deref())
}

/// Makes a call, and repeats it while an election is in the way.
async fn call(session: &Session, method: &str, request: Value) -> Result<Value, tonic::Status> {
    eventually(method, || async {
        match session.call(method, request.clone()).await {
            Err(status) if status.code() == tonic::Code::Unavailable => None,
            result => Some(result),
        }
    })
    .await
}

async fn assert_refused(session: &Session, method: &str, key: &str, error: Error) {
    let result = call(session, method, json!({"key": key})).await;
    refused(result, error.code(), error.text());
}

/// Reported in etcd-io/etcd#14355, #8494, #13144: permissions were not loaded at a restart.
#[tokio::test]
async fn permissions_are_in_force_after_all_members_restart() {
    let mut cluster = Cluster::start(3, &[FAST]).await;
    let root = anonymous(&cluster, 0).enable_auth().await.unwrap();
    root.add_user("ro", &[["READ", "r/", "r0"], ["READ", "x", "\0"]])
        .await
        .unwrap();
    cluster
        .members
        .iter_mut()
        .for_each(crate::harness::Member::kill);
    cluster.add_flag(QUICK_ELECTIONS);
    (0..3).for_each(|index| cluster.run(index, "existing"));
    for index in 0..3 {
        cluster.members[index].wait_for_log(READY).await;
        let nobody = anonymous(&cluster, index);
        let ro = eventually("a login", || async { nobody.login("ro").await.ok() }).await;
        for range in [
            json!({"key": "r/1"}),
            json!({"key": "x", "range_end": "\0"}),
        ] {
            call(&ro, "KV/Range", range).await.unwrap();
        }
        assert_refused(&ro, "KV/Range", "s", Error::PermissionDenied).await;
        assert_refused(&ro, "KV/Put", "r/1", Error::PermissionDenied).await;
        assert_refused(&nobody, "KV/Range", "r/1", Error::UserEmpty).await;
        let health = format!("{}/health", cluster.members[index].client_url());
        assert_eq!(http::get(&health).await.unwrap().0, 200);
    }
}

#[tokio::test]
async fn a_member_that_caught_up_by_snapshot_knows_the_users_and_their_tokens() {
    let flags = [
        FAST,
        "--snapshot-count=100",
        "--snapshot-catchup-entries=10",
        // The test follows one leader's log.
        "--log-level=debug",
    ];
    let mut cluster = Cluster::start(3, &flags).await;
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    let root = anonymous(&cluster, leader).enable_auth().await.unwrap();
    cluster.members[late].kill();
    root.add_user("ann", &[["READWRITE", "a", ""]])
        .await
        .unwrap();
    let ann = root.login("ann").await.unwrap();
    for _ in 0..200 {
        call(&ann, "KV/Put", json!({"key": "a"})).await.unwrap();
    }

    // The leader purges in the background. Until then, the member could catch up from the log.
    let leading = &mut cluster.members[leader];
    leading.wait_for_log("no snapshot for a member").await;
    cluster.run(late, "existing");
    cluster.members[late]
        .wait_for_log("receiving database snapshot")
        .await;
    cluster.members[late].wait_for_log(READY).await;
    let ann = moved(&ann, &cluster, late);
    call(&ann, "KV/Put", json!({"key": "a"})).await.unwrap();
    assert_refused(&ann, "KV/Range", "b", Error::PermissionDenied).await;

    let change = json!({"name": "ann", "password": "new"});
    call(&root, "Auth/UserChangePassword", change)
        .await
        .unwrap();
    for index in 0..3 {
        let ann = moved(&ann, &cluster, index);
        assert_refused(&ann, "KV/Range", "a", Error::InvalidAuthToken).await;
    }
}

#[tokio::test]
async fn a_member_that_applies_a_login_late_does_not_revive_its_expired_token() {
    let mut cluster = Cluster::start(3, &[FAST, "--auth-token-ttl=2"]).await;
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    let nobody = anonymous(&cluster, leader);
    nobody.enable_auth().await.unwrap();
    cluster.members[late].kill();
    let root = eventually("a login", || async { nobody.login("root").await.ok() }).await;
    // Polling for the expiry would keep the token alive.
    tokio::time::sleep(std::time::Duration::from_millis(2_100)).await;
    cluster.run(late, "existing");
    cluster.members[late].wait_for_log(READY).await;
    assert_refused(&root, "KV/Range", "a", Error::InvalidAuthToken).await;
}

#[tokio::test]
async fn a_change_holds_at_once_on_other_members_and_fails_no_other_user() {
    let cluster = Cluster::start(3, &[FAST]).await;
    let leader = cluster.leader().await;
    let root = anonymous(&cluster, leader).enable_auth().await.unwrap();
    let bystander = moved(&root, &cluster, (leader + 1) % 3);
    let writes = async {
        loop {
            call(&bystander, "KV/Put", json!({"key": "b"}))
                .await
                .unwrap();
        }
    };
    let changes = async {
        for (round, method) in ["KV/Range", "KV/Put"].repeat(10).into_iter().enumerate() {
            let name = round.to_string();
            root.add_user(&name, &[["READWRITE", "a", ""]])
                .await
                .unwrap();
            let user = moved(
                &root.login(&name).await.unwrap(),
                &cluster,
                (leader + 2) % 3,
            );
            call(&user, method, json!({"key": "a"})).await.unwrap();
            root.call("Auth/RoleDelete", json!({"role": name}))
                .await
                .unwrap();
            assert_refused(&user, method, "a", Error::PermissionDenied).await;
        }
    };
    tokio::select! {
        () = writes => {}
        () = changes => {}
    }
}

/// The test plays a follower that has not applied the latest auth commands.
#[tokio::test]
async fn apply_refuses_what_a_lagging_member_has_admitted() {
    let mut cluster = Cluster::start(1, &[FAST]).await;
    // A sole member would take no proposal from a peer.
    cluster.members.add_unstarted(true).await.unwrap();
    let header = cluster.members[0].status().await.unwrap().header.unwrap();
    let root = anonymous(&cluster, 0).enable_auth().await.unwrap();
    root.add_user("ann", &[["WRITE", "a", "b"]]).await.unwrap();
    let puts = [
        ("a1", "", 1),
        ("a2", "ann", 7),
        ("b", "ann", 8),
        ("a3", "ann", 8),
    ];
    let proposals = puts
        .into_iter()
        .zip(1..)
        .map(|((key, user, auth_revision), id)| {
            let request = pb::InternalRaftRequest {
                header: Some(pb::RequestHeader {
                    id,
                    username: user.to_owned(),
                    auth_revision,
                }),
                put: Some(pb::PutRequest {
                    key: key.into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            peerpb::Proposal {
                number: id,
                request: request.encode_to_vec().into(),
            }
        });
    let proposals = proposals.collect();
    let batches = stream::iter([peerpb::Proposals { proposals }]).chain(stream::pending());
    let request = peer_request(batches, 0xabc, &header);
    let _open = cluster.members[0].peer().propose(request).await.unwrap();
    let last = eventually("the last put", || async {
        let range = root.call("KV/Range", json!({"key": "a3"})).await.ok()?;
        (range["count"] == "1").then_some(range)
    });
    assert_eq!(last.await["header"]["revision"], "2");
}

#[tokio::test]
async fn a_member_that_is_down_holds_up_no_auth_command() {
    let mut cluster = Cluster::start(3, &[FAST, QUICK_ELECTIONS]).await;
    cluster.stop(2).await;
    cluster.stop(0).await;
    cluster.run(0, "existing");
    cluster.members[0].wait_for_log(READY).await;

    let session = anonymous(&cluster, 0);
    session.enable_auth().await.unwrap();
    let refusal = session.call("KV/Range", json!({"key": "k"})).await;
    assert_eq!(refusal.unwrap_err().message(), Error::UserEmpty.text());
}

#[tokio::test]
async fn a_lease_expires_although_the_server_has_no_user() {
    // The shortest TTL grows with the election timeout.
    let cluster = Cluster::start(1, &[FAST, QUICK_ELECTIONS]).await;
    let root = anonymous(&cluster, 0).enable_auth().await.unwrap();
    eventually("a leased key", || async {
        let lease = root.call("Lease/LeaseGrant", json!({})).await.unwrap();
        let put = json!({"key": "a", "lease": lease["ID"]});
        root.call("KV/Put", put).await.ok()
    })
    .await;
    eventually("the expiry", || async {
        let range = root.call("KV/Range", json!({"key": "a"})).await.unwrap();
        range["count"].is_null().then_some(())
    })
    .await;
}
