//! Tests what the operator says about keys that fill a member's memory or a prefix's quota.

use ballast_operator::crd::PrefixQuotaStatus;
use serde_json::json;

use crate::support::world::World;

#[tokio::test]
async fn keys_that_fill_the_memory_are_reported_before_they_are_refused() {
    let world = World::running(json!({})).await;
    for (mib, expected) in [(81, "True KeysNearLimit"), (100, "True KeysRefused")] {
        world.store.state().index_memory = Some((mib << 20, 100 << 20));
        world.settle().await;
        assert_eq!(world.status_and_reason("LowMemory"), expected);
    }
    assert_eq!(
        world.cluster()["status"]["message"],
        "ready, but low on memory: sample-0 refuses new keys: they fill the 100.0 MiB of memory \
         that it has for them; raise spec.resources.limits.memory with \
         `kubectl edit stc sample -n default`, or delete keys and compact"
    );
    assert!(world.event_reasons().contains(&"KeysNearLimit".to_owned()));
    world.store.state().index_memory = Some((79 << 20, 100 << 20));
    world.settle().await;
    assert!(!world.cluster()["status"].to_string().contains("LowMemory"));
}

#[tokio::test]
async fn a_memory_limit_below_the_supported_one_is_reported() {
    for (memory, is_too_low) in [
        ("127Mi", true),
        ("128M", true),
        ("128Mi", false),
        ("1Gi", false),
    ] {
        let world =
            World::running(json!({ "resources": { "limits": { "memory": memory } } })).await;
        let status = world.cluster()["status"].to_string();
        assert_eq!(
            status.contains("MemoryLimitTooLow"),
            is_too_low,
            "{memory}: {status}"
        );
    }
}

#[tokio::test]
async fn quotas_for_prefixes_reach_the_members_and_their_use_the_status() {
    let quotas = json!([
        { "prefix": "/registry/events/", "size": "0.5Gi" },
        { "prefix": "/*/", "size": 4096 },
    ]);
    let world = World::running(json!({ "prefixQuotas": quotas })).await;
    let args = world.pod("sample-0")["spec"]["containers"][0]["args"].to_string();
    let flag = "--prefix-quota=/*/=4096,/registry/events/=536870912";
    assert!(args.contains(flag), "{args}");
    world.store.state().history.get_or_insert_default();
    world.store.state().usage.quotas = vec![PrefixQuotaStatus {
        prefix: "/*/".to_owned(),
        used_percent: 97,
    }];
    world.settle().await;
    let status = &world.cluster()["status"];
    assert_eq!(
        status["prefixQuotas"],
        json!([{ "prefix": "/*/", "usedPercent": 97 }])
    );
    assert_eq!(
        status["usage"],
        json!(null),
        "the store itself is not nearly full"
    );
}
