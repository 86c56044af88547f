//! Tests leader election against an in-memory API server.

use std::time::Duration;

use ballast_operator::clock;
use ballast_operator::leader::Candidate;
use serde_json::json;

use crate::support::fake_kube::FakeKube;

const LEASES: &str = "apis/coordination.k8s.io/v1/namespaces/default/leases";
const LEASE: Duration = Duration::from_secs(15);
/// Long enough for two attempts. Tokio's clock is paused, so machine load has no effect.
const TWO_ATTEMPTS: Duration = Duration::from_secs(4);

fn candidate(kube: &FakeKube, identity: &str) -> Candidate {
    Candidate::new(kube.client(), "default", "lease", identity)
}

fn holder(kube: &FakeKube) -> serde_json::Value {
    kube.get(LEASES, "lease").unwrap()["spec"]["holderIdentity"].clone()
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_acquired_as_soon_as_it_is_released() {
    let kube = FakeKube::default();
    let (mut first, mut second) = (candidate(&kube, "a"), candidate(&kube, "b"));
    first.acquire().await;
    assert_eq!(holder(&kube), "a");
    let waited = tokio::time::timeout(Duration::from_millis(500), second.acquire()).await;
    assert!(waited.is_err(), "two operators lead");
    first.release().await.unwrap();
    assert!(holder(&kube).is_null());
    tokio::time::timeout(TWO_ATTEMPTS, second.acquire())
        .await
        .unwrap();
    assert_eq!(holder(&kube), "b");
    assert_eq!(
        kube.get(LEASES, "lease").unwrap()["spec"]["leaseTransitions"],
        1
    );
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_lease_another_holds_stops_and_does_not_release_it() {
    let kube = FakeKube::default();
    let mut leader = candidate(&kube, "a");
    leader.acquire().await;
    let other = json!({ "spec": { "holderIdentity": "b", "leaseDurationSeconds": 15 } });
    kube.change(LEASES, "lease", other);
    tokio::time::timeout(TWO_ATTEMPTS, leader.keep_renewing())
        .await
        .expect("the leader steps down");
    leader.release().await.unwrap();
    assert_eq!(holder(&kube), "b");
}

#[tokio::test(start_paused = true)]
async fn a_leader_renews() {
    let kube = FakeKube::default();
    let mut leader = candidate(&kube, "a");
    leader.acquire().await;
    kube.writes();
    let kept = tokio::time::timeout(TWO_ATTEMPTS, leader.keep_renewing()).await;
    assert!(kept.is_err(), "the leader stepped down");
    assert!(kube.writes().iter().any(|w| w.starts_with("PUT")));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_stops_before_its_lease_ends() {
    let kube = FakeKube::default();
    let mut leader = candidate(&kube, "a");
    leader.acquire().await;
    kube.refuse("/lease", 500);
    tokio::time::timeout(Duration::from_secs(11), leader.keep_renewing())
        .await
        .expect("the leader steps down");
}

/// A client whose requests take effect at once. Reads and writes are answered after their delays.
fn slow_client(kube: &FakeKube, [read, write]: [Duration; 2]) -> kube::Client {
    let client = kube.client();
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let client = client.clone();
        async move {
            let is_write = request.method() != http::Method::GET;
            let response = client.send(request).await;
            tokio::time::sleep(if is_write { write } else { read }).await;
            response
        }
    });
    kube::Client::new(service, "default")
}

#[tokio::test(start_paused = true)]
async fn a_leader_stays_while_every_request_takes_almost_five_seconds() {
    let kube = FakeKube::default();
    let client = slow_client(&kube, [Duration::from_millis(4900); 2]);
    let mut leader = Candidate::new(client, "default", "lease", "a");
    leader.acquire().await;
    let kept = tokio::time::timeout(10 * LEASE, leader.keep_renewing()).await;
    assert!(kept.is_err(), "the leader stepped down");
}

#[tokio::test(start_paused = true)]
async fn a_late_response_does_not_extend_leadership_beyond_the_lease() {
    let kube = FakeKube::default();
    let client = slow_client(&kube, [0, 9].map(Duration::from_secs));
    let mut leader = Candidate::new(client, "default", "lease", "a");
    let written = clock::monotonic();
    leader.acquire().await;
    kube.refuse("/lease", 500);
    leader.keep_renewing().await;
    assert!(written.elapsed() < LEASE, "{:?}", written.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_lease_expires_by_the_candidates_clock_whatever_the_holders_clock_says() {
    for renewed in ["2000-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"] {
        let kube = FakeKube::default();
        candidate(&kube, "a").acquire().await;
        kube.change(LEASES, "lease", json!({ "spec": { "renewTime": renewed } }));
        let started = clock::monotonic();
        tokio::time::timeout(LEASE + TWO_ATTEMPTS, candidate(&kube, "b").acquire())
            .await
            .expect("the lease expires");
        assert!(started.elapsed() >= LEASE, "{renewed}");
        assert_eq!(holder(&kube), "b");
    }
}
