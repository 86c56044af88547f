//! Tests what the operator tries before a move's fence, and how it keeps the pause after it short.

use std::sync::Arc;
use std::time::Duration;

use ballast_operator::clock;
use ballast_operator::controller::reconcile;
use ballast_operator::crd::StoreCluster;
use ballast_operator::store::{MirrorStage, MirrorState};
use kube::runtime::controller::Action;
use serde_json::{Value, json};

use crate::support::merge;
use crate::support::world::{PODS, World};

pub(crate) const MIRROR: &str = "sample-mirror";

/// A store whose mirror follows its source, with `change` merged into its spec.
pub(crate) async fn shadowing(change: Value) -> World {
    let source = json!({ "endpoints": ["http://etcd:2379"], "secretRef": { "name": "old" } });
    let mut spec = json!({ "version": "0.7.0", "backup": null, "bootstrap": { "mirror": source } });
    merge(&mut spec, change);

    let world = World::new();
    world.apply(spec);
    world.store.state().mirror = Some(MirrorState {
        phase: MirrorStage::Shadowing,
        source_cluster_id: "50c".to_owned(),
        checks: 7,
        rehearsal: Some("not passed yet".to_owned()),
        ..MirrorState::default()
    });
    world.settle().await;
    world.make_ready(MIRROR);
    world.settle().await;
    assert_eq!(world.status_and_reason("Mirroring"), "True Shadowing");
    world
}

pub(crate) async fn request_cutover(world: &World, mut request: Value) {
    request["sourceClusterID"] = json!("50c");
    world.edit(json!({ "cutover": request }));
    world.settle().await;
}

/// Lets the mirror's pod report this stage.
pub(crate) async fn report_stage(world: &World, stage: MirrorStage) {
    world.store.state().mirror.as_mut().unwrap().phase = stage;
    world.make_ready(MIRROR);
    world.settle().await;
}

fn variable(pod: &Value, name: &str) -> Option<String> {
    let mut all = pod["spec"]["containers"][0]["env"].as_array()?.iter();
    let found = all.find(|variable| variable["name"] == name)?;
    found["value"].as_str().map(str::to_owned)
}

#[tokio::test]
async fn the_rehearsal_gets_the_flags_and_the_certificate_of_the_first_member() {
    let world = &shadowing(json!({ "options": { "log-outputs": "it's $(HOME)" } })).await;
    request_cutover(world, json!({})).await;
    let cutover = world.pod(MIRROR);
    world.container_ends(MIRROR, 0, "{}");
    world.settle().await;
    let member = world.pod("sample-0");

    // A real shell splits the line into words.
    let line = variable(&cutover, "BALLAST_SERVER_COMMAND").unwrap();
    let script = format!("printf '%s\\n' {line}");
    let mut shell = std::process::Command::new("sh");
    let words = shell.args(["-c", &script]).output().unwrap().stdout;
    let words: Vec<_> = std::str::from_utf8(&words).unwrap().lines().collect();

    let container = &member["spec"]["containers"][0];
    let (variables, command) = words.split_at(container["env"].as_array().unwrap().len());
    assert_eq!(world.cluster_state("sample-0"), "existing");
    assert_eq!(
        variables,
        [
            "ETCD_INITIAL_CLUSTER_STATE=existing",
            "ETCD_DETAILED_EXIT_STATUS=true"
        ]
    );
    assert_eq!(json!(command[..1]), container["command"]);
    assert_eq!(json!(command[1..]), container["args"]);

    for list in ["/spec/volumes", "/spec/containers/0/volumeMounts"] {
        let of = |pod: &Value| pod.pointer(list).unwrap().as_array().unwrap().clone();
        assert!(
            of(&member).iter().all(|item| of(&cutover).contains(item)),
            "{list}"
        );
    }
}

#[tokio::test]
async fn the_rehearsal_reads_as_the_clients_of_the_source_or_as_those_of_the_store() {
    let of_source = json!({ "clientEndpoints": ["http://etcd:2379"] });
    let plain = json!({ "tls": { "mode": "Disabled" } });
    for (spec, request, endpoint, has_own_secret) in [
        (json!({}), of_source, "http://etcd:2379", false),
        (
            json!({}),
            json!({}),
            "https://sample-client.default.svc:2379",
            true,
        ),
        (
            plain,
            json!({}),
            "http://sample-client.default.svc:2379",
            false,
        ),
    ] {
        let world = &shadowing(spec).await;
        request_cutover(world, request).await;

        let pod = world.pod(MIRROR);
        assert_eq!(
            variable(&pod, "BALLAST_CLIENT_ENDPOINTS").unwrap(),
            endpoint
        );
        let folder = variable(&pod, "BALLAST_CLIENT_CREDENTIALS_DIR");
        assert_eq!(folder.is_some(), has_own_secret, "{endpoint}");
    }
}

#[tokio::test]
async fn no_cutover_begins_if_kubernetes_would_refuse_the_first_member() {
    let world = &shadowing(json!({})).await;
    world.kube.forbid("sample-0");
    request_cutover(world, json!({})).await;
    assert!(world.kube.names(PODS).is_empty());

    // The second refusal is reported. The test ends the backoff before it.
    let mut memory = world.ctx.memory.begin_pass(&stored(world), 0);
    memory
        .attempts
        .iter_mut()
        .for_each(|attempt| attempt.not_before = 0);
    world.ctx.memory.save("default", "sample", memory);
    world.settle().await;
    assert_eq!(world.status_and_reason("Mirroring"), "False CutoverRefused");
    let message = world.condition("Mirroring")["message"].to_string();
    assert!(message.contains("the test forbids sample-0"), "{message}");

    request_cutover(world, json!({ "skipRehearsal": true })).await;
    let pod = world.pod(MIRROR);
    assert_eq!(variable(&pod, "BALLAST_SKIP_REHEARSAL").unwrap(), "true");
}

fn stored(world: &World) -> StoreCluster {
    serde_json::from_value(world.cluster()).unwrap()
}

#[tokio::test]
async fn no_cutover_begins_if_the_operator_would_not_start_the_first_member() {
    let missing = json!({ "member": "missing", "operator": "missing", "backup": "missing" });
    for spec in [
        json!({ "tls": { "secrets": missing } }),
        json!({ "fenced": ["sample-0"] }),
    ] {
        let world = &shadowing(spec).await;
        request_cutover(world, json!({})).await;

        assert_eq!(world.status_and_reason("Mirroring"), "False CutoverRefused");
        assert_eq!(world.pod(MIRROR)["spec"]["containers"][0]["args"][1], "run");
    }
}

#[tokio::test]
async fn a_closed_port_is_reported_only_if_the_mirror_is_neither_starting_nor_done() {
    let world = &shadowing(json!({})).await;
    request_cutover(world, json!({})).await;
    world.make_ready(MIRROR);
    let fenced = MirrorState {
        phase: MirrorStage::Fenced,
        ..world.store.state().mirror.take().unwrap()
    };
    let is_reported_after = async |secs: i64| {
        let started = clock::at(clock::now().0.as_second() - secs);
        let state = json!({ "running": { "startedAt": started } });
        let container = json!({ "name": "mirror", "started": true, "state": state });
        let status = json!({ "status": { "containerStatuses": [container] } });
        world.kube.change(PODS, MIRROR, status);
        world.settle().await;
        world.message().contains("connection refused")
    };

    assert!(!is_reported_after(0).await);
    assert!(is_reported_after(60).await);

    world.store.state().mirror = Some(fenced);
    world.settle().await;
    world.store.state().mirror = None;
    assert!(!is_reported_after(60).await);
}

#[tokio::test]
async fn passes_come_quickly_only_while_a_cutover_is_about_to_fence() {
    let world = &shadowing(json!({})).await;
    let next_pass = async || {
        let store = Arc::new(serde_json::from_value(world.cluster()).unwrap());
        let next = reconcile::<StoreCluster>(store, world.ctx.clone()).await;
        next.unwrap()
    };
    let after_ms = |milliseconds| Action::requeue(Duration::from_millis(milliseconds));
    assert_eq!(next_pass().await, after_ms(30_000));

    request_cutover(world, json!({})).await;
    for (stage, milliseconds) in [
        (MirrorStage::Shadowing, 200),
        (MirrorStage::Fenced, 1_000),
        (MirrorStage::Failed, 30_000),
    ] {
        report_stage(world, stage).await;
        assert_eq!(next_pass().await, after_ms(milliseconds), "{stage:?}");
    }
}

#[tokio::test]
async fn only_a_mirror_that_has_succeeded_is_deleted_without_its_grace_period() {
    let world = &shadowing(json!({})).await;

    // An aborted cut-over needs its grace period to lift the fence.
    request_cutover(world, json!({})).await;
    report_stage(world, MirrorStage::Fenced).await;
    world.edit(json!({ "cutover": null }));
    world.settle().await;
    assert_eq!(world.pod(MIRROR)["spec"]["containers"][0]["args"][1], "run");
    report_stage(world, MirrorStage::Shadowing).await;

    request_cutover(world, json!({ "attempt": 1 })).await;
    assert_eq!(world.kube.deleted_without_grace(), [""; 0]);

    world.container_ends(MIRROR, 0, "{}");
    world.settle().await;
    assert_eq!(world.kube.deleted_without_grace(), [MIRROR]);
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn the_first_pass_of_a_hibernation_stops_all_members() {
    let world = &World::replicated(json!({})).await;
    world.edit(json!({ "replicas": 0 }));

    world.pass().await.unwrap();

    assert_eq!(world.kube.names(PODS), [""; 0]);
}
