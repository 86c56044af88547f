//! Tests how `kubectl ballast move` reads a spec, what it requests, and what `status` says of it.

use std::time::Duration;

use ballast_operator::clock;
use ballast_operator::crd::labels::STOPPED_SOURCE_ANNOTATION;
use ballast_operator::store::MirrorStage;
use serde_json::json;
use tempfile::NamedTempFile;

use super::{assert_has, folder_with_kubectl, run, run_with};
use crate::moves::{report_stage, request_cutover, shadowing};
use crate::support::world::{CLUSTERS, World};

async fn move_with_spec(world: &World, text: &str, flags: &str) -> Result<String, String> {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().display();
    run(
        world,
        &format!("move {flags} --from http://etcd:2379 --wait=false --spec {path}"),
    )
    .await
}

#[tokio::test]
async fn an_unknown_field_of_a_spec_file_is_refused() {
    let world = &shadowing(json!({})).await;
    world.kube.lack_field("/spec/tls/enabled");

    for flags in ["new", "new --dry-run", "sample"] {
        let result = move_with_spec(world, "tls: {enabled: false}", flags).await;
        assert_has(&result.unwrap_err(), "unknown field \"spec.tls.enabled\"");
    }
    for text in [
        "{spec: {replicas: 1}, tls: {mode: Disabled}}",
        "{tls: {mode: Disabled}, tls: {}}",
        "{apiVersion: ballast.dev/v2, spec: {replicas: 1}}",
        "{kind: StatefulSet, spec: {replicas: 1}}",
    ] {
        assert!(move_with_spec(world, text, "new").await.is_err(), "{text}");
    }
    assert_eq!(world.kube.names(CLUSTERS), ["sample"]);

    let whole = "{kind: StoreCluster, spec: {tls: {mode: Disabled}}}";
    move_with_spec(world, whole, "new").await.unwrap();
    let created = world.kube.get(CLUSTERS, "new").unwrap();
    assert_eq!(created["spec"]["tls"]["mode"], "Disabled");
}

#[tokio::test]
async fn the_flags_of_the_rehearsal_go_to_the_store() {
    for (flag, field, value) in [
        ("--skip-rehearsal", "skipRehearsal", json!(true)),
        (
            "--client-endpoints http://a:1",
            "clientEndpoints",
            json!(["http://a:1"]),
        ),
    ] {
        let world = &shadowing(json!({})).await;
        let line = format!("move sample --cutover --wait=false {flag}");
        run(world, &line).await.unwrap();

        assert_eq!(world.cluster()["spec"]["cutover"][field], value);
    }
}

#[tokio::test]
async fn a_fenced_source_that_keeps_running_is_stopped_again_after_some_seconds() {
    let world = &shadowing(json!({})).await;
    request_cutover(world, json!({})).await;
    report_stage(world, MirrorStage::Fenced).await;
    let source = json!({ "object": "deployment/etcd", "replicas": 1, "pods": [] });
    let annotations = json!({ STOPPED_SOURCE_ANNOTATION: source.to_string() });
    let change = json!({ "metadata": { "annotations": annotations } });
    world.kube.change(CLUSTERS, "sample", change);

    let folder = folder_with_kubectl("#!/bin/sh\necho \"$*\" >>\"$0.calls\"\n");
    let kubectl = folder.path().join("kubectl");
    let is_stopped_twice = || {
        let calls = std::fs::read_to_string(kubectl.with_extension("calls")).unwrap_or_default();
        let stops = calls.matches("scale --replicas=0 -- deployment/etcd");
        stops.count() > 1
    };
    let second_stop = async {
        while !is_stopped_twice() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    let started = clock::monotonic();
    tokio::select! {
        ended = run_with(world, &kubectl, "move sample --cutover --timeout=1m") => {
            panic!("the command has ended with {ended:?}");
        }
        () = second_stop => assert!(started.elapsed() >= Duration::from_secs(3)),
    }
}

#[tokio::test]
async fn status_shows_the_comparisons_and_takes_only_a_failing_mirror_for_a_problem() {
    let world = &shadowing(json!({})).await;
    let problems = async || {
        let printed = run(world, "status sample -o json").await.unwrap();
        serde_json::from_str::<serde_json::Value>(&printed).unwrap()["problems"].to_string()
    };

    let status = run(world, "status sample").await.unwrap();
    for fragment in [
        "Shadowing, from cluster 50c",
        "7, with 0 mismatches",
        "not passed yet",
    ] {
        assert_has(&status, fragment);
    }
    assert!(!problems().await.contains("Shadowing"));

    world.store.state().mirror.as_mut().unwrap().problem = Some("no route".to_owned());
    world.settle().await;
    assert_has(&problems().await, "SourceUnreachable");
}
