//! Tests what the operator says about keys that fill a member's memory.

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
         that it has for them; raise spec.resources.limits.memory with `kubectl edit stc sample`, \
         or delete keys and compact"
    );
    assert!(world.event_reasons().contains(&"KeysNearLimit".to_owned()));
    world.store.state().index_memory = Some((79 << 20, 100 << 20));
    world.settle().await;
    assert!(!world.cluster()["status"].to_string().contains("LowMemory"));
}
