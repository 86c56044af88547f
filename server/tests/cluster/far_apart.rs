//! The members are far apart, and one stream carries thousands of requests that need the leader.
//!
//! With a round trip for each request, these tests would take many times their timeout.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::dynamic::Session;
use ballast_testkit::wait::TIMEOUT;
use futures::{StreamExt, TryStreamExt, stream};
use pb::watch_request::RequestUnion;
use tokio::time::timeout;
use tonic::Request;

use crate::relay;

const ROUND_TRIP: Duration = Duration::from_millis(300);
/// A busy machine must not add an election to the round trips.
const FLAGS: [&str; 2] = ["--election-timeout=3000", "--bcrypt-cost=4"];

#[tokio::test(flavor = "multi_thread")]
async fn one_stream_renews_thousands_of_leases_in_order_at_every_member() {
    const LEASES: i64 = 5000;
    let (cluster, _relays) = relay::start(ROUND_TRIP, &FLAGS).await;
    let leases = cluster.members[cluster.leader().await].lease();

    // The odd leases exist, each with a TTL of its own.
    let ttl_of = |id: i64| id % 2 * (600 + id);
    let grants = stream::iter((1..LEASES).step_by(2)).map(|id| {
        let (mut leases, ttl) = (leases.clone(), ttl_of(id));
        async move { leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await }
    });
    let granted: Result<Vec<_>, _> = grants.buffered(500).try_collect().await;
    granted.unwrap();

    let expected: Vec<_> = (1..=LEASES).map(|id| (id, ttl_of(id))).collect();
    for member in &cluster.members.all {
        let requests = stream::iter(1..=LEASES).map(|id| pb::LeaseKeepAliveRequest { id });
        let responses = member.lease().lease_keep_alive(requests).await.unwrap();
        let answers = responses.into_inner().map_ok(|kept| (kept.id, kept.ttl));
        let answers = timeout(TIMEOUT, answers.try_collect::<Vec<_>>()).await;
        assert_eq!(answers.unwrap().unwrap(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_refused_watches_keep_their_order_and_hold_up_no_other() {
    const WATCHES: usize = 3000;
    let (cluster, _relays) = relay::start(ROUND_TRIP, &FLAGS).await;
    let url = cluster.members[cluster.members.follower().await.unwrap()].client_url();
    let anonymous = Session::at(&url).unwrap();
    let root = anonymous.enable_auth().await.unwrap();
    let permissions = [["READ", "open", ""]];
    root.add_user("reader", &permissions).await.unwrap();
    let token = anonymous.login("reader").await.unwrap().token.unwrap();

    let is_allowed = |number: usize| number % 10 == 9;
    let creates = stream::iter(0..WATCHES).map(move |number| {
        let create = pb::WatchCreateRequest {
            key: if is_allowed(number) { "open" } else { "closed" }.into(),
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        pb::WatchRequest { request_union }
    });
    let mut call = Request::new(creates);
    call.metadata_mut().insert("token", token.parse().unwrap());

    let responses = Client::at(&url).unwrap().watch.watch(call).await.unwrap();
    let created = responses.into_inner().take(WATCHES);
    let created = created.map_ok(|response| !response.canceled);
    let created = timeout(TIMEOUT, created.try_collect::<Vec<_>>()).await;
    let expected: Vec<_> = (0..WATCHES).map(is_allowed).collect();
    assert_eq!(created.unwrap().unwrap(), expected);
}
