//! Tests what the operator says about slow members, and that it leaves them alone.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Slowness;
use ballast_api::ballast::v1::slowness::Cause;
use serde_json::json;

use crate::support::world::World;

pub(crate) fn slowness(cause: Cause, peer: &str, took_ms: u64) -> Slowness {
    Slowness {
        cause: cause.into(),
        peer: peer.to_owned(),
        took_us: Some(took_ms * 1000),
    }
}

#[tokio::test]
async fn a_slow_member_is_named_with_its_cause_and_nothing_else_changes() {
    let world = World::replicated(json!({})).await;
    let report = |id, slow| world.store.state().slow.insert(MemberId(id), vec![slow]);
    world.kube.writes();
    world.store.calls();
    report(1, slowness(Cause::Link, "sample-2", 300));
    report(2, slowness(Cause::Disk, "", 450));
    world.settle().await;
    assert_eq!(world.status_and_reason("Slow"), "True SlowDisk");
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    assert_eq!(
        world.cluster()["status"]["message"],
        "ready, but slow: the disk of sample-1 is slow; the link between sample-0 and sample-2 is \
         slow; see the figures with `kubectl ballast status sample -n default`"
    );
    assert!(world.event_reasons().contains(&"SlowDisk".to_owned()));
    let mut writes = world.kube.writes();
    writes.retain(|write| !write.ends_with("/status") && !write.contains("/events"));
    assert_eq!((writes, world.store.calls()), (vec![], vec![]));

    report(2, slowness(Cause::Disk, "", 700));
    world.pass().await.unwrap();
    assert_eq!(world.kube.writes(), [""; 0], "a new figure was written");
    world.store.state().slow.clear();
    world.settle().await;
    assert_eq!(world.cluster()["status"]["message"], "ready");
    assert!(!world.cluster()["status"].to_string().contains("Slow"));
}

#[tokio::test]
async fn a_raised_election_timeout_gives_the_readiness_probe_more_time() {
    for (millis, seconds) in [("500", 5), ("1000", 5), ("2500", 15), ("2.5s", 15)] {
        let options = json!({ "options": { "election-timeout": millis } });
        let pod = World::running(options).await.pod("sample-0");
        let probe = &pod["spec"]["containers"][0]["readinessProbe"];
        assert_eq!(probe["timeoutSeconds"], seconds, "{millis}");
    }
}
