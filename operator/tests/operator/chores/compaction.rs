//! Tests that the status names who compacts a store.

use ballast_operator::store::History;
use serde_json::{Value, json};

use super::message;
use crate::archive::single;
use crate::support::world::{CLUSTERS, World};

/// History that has grown for that long, and the times since kube-apiserver's key changed and since
/// any client compacted.
fn history(grown: i64, key: Option<i64>, request: Option<i64>) -> History {
    History {
        compact_revision: 5,
        oldest_secs: grown + 1,
        newest_secs: 1,
        api_server_secs: key,
        requested: request.map(|secs| (5, secs)),
    }
}

/// The owner, and the status of the condition.
async fn report(world: &World, history: History) -> String {
    world.store.state().history = Some(history);
    world.converge().await;
    let (cluster, condition) = (world.cluster(), world.condition("Compacting"));
    let owner = &cluster["status"]["compaction"]["owner"];
    [owner, &condition["status"]]
        .map(|it| it.as_str().unwrap())
        .join(" ")
}

fn rule(retention: &str) -> Value {
    json!({ "compaction": { "mode": "Periodic", "retention": retention } })
}

#[tokio::test]
async fn each_of_the_five_owners_is_named() {
    let idle = History {
        newest_secs: 5000,
        ..history(5100, None, None)
    };
    let none = json!({});
    for (spec, history, wanted) in [
        (&none, history(500, Some(200), Some(200)), "ApiServer True"),
        // Its first round writes the key, and compacts nothing.
        (&none, history(400, Some(100), None), "ApiServer True"),
        (&rule("24h"), history(86_400, None, None), "Store True"),
        (&rule("1h"), history(60, Some(1300), None), "Store True"),
        (&none, history(500, None, Some(200)), "Client True"),
        (&none, history(500, Some(9000), Some(200)), "Client True"),
        (&rule("1h"), history(60, Some(20), Some(20)), "Both False"),
        (&rule("1h"), history(60, None, Some(20)), "Both False"),
        (&none, history(1199, None, None), "Nobody Unknown"),
        (&none, history(1200, None, None), "Nobody False"),
        (&none, history(1500, Some(1200), Some(1199)), "Nobody False"),
        (&rule("0"), history(1200, None, None), "Nobody False"),
        (&none, idle, "Nobody Unknown"),
    ] {
        let world = single(spec.clone()).await;
        let found = report(&world, history.clone()).await;
        assert_eq!(found, wanted, "{spec} {history:?}");
        assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
        let is_false = wanted.ends_with("False");
        assert_eq!(world.message().contains("ready, but"), is_false);
        assert_eq!(message(&world, "Compacting").contains("kubectl"), is_false);
        let metric = "_compacting{name=\"sample\",namespace=\"default\"} 0";
        assert_eq!(world.ctx.metrics.render().contains(metric), is_false);
    }
}

#[tokio::test]
async fn a_restart_of_the_members_changes_neither_the_owner_nor_the_warning() {
    let world = &single(json!({})).await;
    let restarted = || history(3, None, None);
    report(world, history(500, Some(200), None)).await;
    assert_eq!(report(world, restarted()).await, "ApiServer True");
    assert_eq!(
        report(world, history(1200, None, None)).await,
        "Nobody False"
    );
    assert!(world.event_reasons().contains(&"Nobody".to_owned()));
    assert_eq!(report(world, restarted()).await, "Nobody False");
    assert_eq!(
        report(world, history(3, None, Some(1))).await,
        "Client True"
    );
}

#[tokio::test]
async fn the_operators_own_compaction_makes_no_owner() {
    let world = &single(json!({})).await;
    let own = json!({ "status": { "compactedRevision": 5 } });
    world.kube.change(CLUSTERS, "sample", own);
    let found = report(world, history(3, None, Some(1))).await;
    assert_eq!(found, "Nobody Unknown");
}
