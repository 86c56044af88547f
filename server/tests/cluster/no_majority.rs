//! Checks that a member without a quorum returns etcd's error codes and texts.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use futures::StreamExt;
use pb::cluster_client::ClusterClient;
use tonic::{Code, Request};

use crate::harness::{Cluster, QUICK_ELECTIONS};

const NO_LEADER: &str = "etcdserver: no leader";

async fn kill_all_but_the_first(cluster: &mut Cluster) {
    cluster.members[1].kill();
    cluster.members[2].kill();
    eventually("the member reports no leader", || async {
        (cluster.members[0].status().await.ok()?.leader == 0).then_some(())
    })
    .await;
}

fn a_learner() -> pb::MemberAddRequest {
    pb::MemberAddRequest {
        peer_ur_ls: vec![local_url(free_port())],
        is_learner: true,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_ends_as_it_does_in_etcd() {
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    let mut lease = cluster.members[0].lease();
    let grant = |id| pb::LeaseGrantRequest { ttl: 600, id };
    lease.lease_grant(grant(9)).await.unwrap();
    let once = futures::stream::iter([pb::LeaseKeepAliveRequest { id: 9 }]);
    let mut request = Request::new(once.chain(futures::stream::pending()));
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let mut kept = lease.lease_keep_alive(request).await.unwrap().into_inner();
    assert_eq!(kept.message().await.unwrap().unwrap().ttl, 600);

    kill_all_but_the_first(&mut cluster).await;
    let listed = lease.lease_leases(pb::LeaseLeasesRequest {}).await;
    assert_eq!(
        listed.unwrap().into_inner().leases,
        [pb::LeaseStatus { id: 9 }]
    );
    let (mut other, mut members) = (lease.clone(), cluster.members[0].cluster());
    let mut maintenance = cluster.members[0].maintenance();
    let (stream, alarms, granted, time_to_live, promoted) = tokio::join!(
        tokio::time::timeout(std::time::Duration::from_mins(1), kept.message()),
        maintenance.alarm(pb::AlarmRequest::default()),
        lease.lease_grant(grant(10)),
        other.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 9, keys: false }),
        members.member_promote(pb::MemberPromoteRequest { id: 1 }),
    );
    refused(stream.unwrap(), Code::Unavailable, NO_LEADER);
    refused(alarms, Code::DeadlineExceeded, "context deadline exceeded");
    refused(granted, Code::DeadlineExceeded, "context deadline exceeded");
    refused(time_to_live, Code::Unavailable, NO_LEADER);
    refused(promoted, Code::Unavailable, NO_LEADER);
    let added = members.member_add(a_learner()).await;
    refused(added, Code::Unavailable, "etcdserver: unhealthy cluster");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_members_waits_for_a_leader_as_long_as_its_client_does() {
    let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false", QUICK_ELECTIONS]).await;
    kill_all_but_the_first(&mut cluster).await;
    let endpoint = tonic::transport::Endpoint::from_shared(cluster.members[0].client_url());
    let mut patient = ClusterClient::new(endpoint.unwrap().connect().await.unwrap());
    let added = tokio::spawn(async move { patient.member_add(a_learner()).await });
    // This put outlasts the timeout that applies to ordinary requests.
    cluster.members[0].put("k", "v").await.unwrap_err();
    cluster.run(1, "new");
    assert_eq!(added.await.unwrap().unwrap().into_inner().members.len(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_is_not_removed() {
    let cluster = Cluster::start(1, &[]).await;
    let only = &cluster.members[0];
    let request = pb::MemberRemoveRequest {
        id: only.id().await,
    };
    let text = "etcdserver: re-configuration failed due to not enough started members";
    refused(
        only.cluster().member_remove(request).await,
        Code::Unknown,
        text,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_write_is_not_counted_as_pending() {
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    kill_all_but_the_first(&mut cluster).await;
    let member = &cluster.members[0];
    let wait_for_pending = async |count: u32| {
        let line = format!("\netcd_server_proposals_pending {count}\n");
        eventually(&line, || async {
            member.metrics().await.contains(&line).then_some(())
        })
        .await;
    };
    wait_for_pending(0).await;
    // Leaving the `select!` drops the put, which cancels the call.
    tokio::select! {
        result = member.put("k", "v") => panic!("the put was never pending: {result:?}"),
        () = wait_for_pending(1) => {}
    }
    wait_for_pending(0).await;
}
