//! Tests that every store and container in the samples and the manual requests CPU and memory.
//!
//! On a busy node, a pod without requests gets only the CPU that others leave, and is evicted
//! first. A store also needs a memory limit, or each member plans with most of its node.

use std::fs;
use std::path::PathBuf;

use serde::Deserialize as _;
use serde_json::Value;

/// The manifests in a sample, or in a page's blocks of YAML and its shell's here-documents.
fn manifests(text: &str) -> Vec<Value> {
    let blocks = (text.split("```")).flat_map(|block| block.split("END\n"));
    let blocks = blocks.filter(|block| block.contains("apiVersion: ") && block.contains("spec:"));
    blocks
        .flat_map(|block| yaml_serde::Deserializer::from_str(block.trim_start_matches("yaml")))
        .map(|document| Value::deserialize(document).unwrap())
        .collect()
}

/// The parts of a manifest that have the field `resources`: a store's spec, or each container.
fn consumers(manifest: &Value) -> Vec<&Value> {
    let spec = &manifest["spec"];
    if manifest["kind"] == "StoreCluster" {
        return vec![spec];
    }

    let pod = spec.pointer("/template/spec").unwrap_or(spec);
    let lists = ["initContainers", "containers"].into_iter();
    lists
        .filter_map(|list| pod[list].as_array())
        .flatten()
        .collect()
}

/// The manifests of the README, the manual and the samples, each with its file.
fn all_manifests() -> Vec<(PathBuf, Value)> {
    let mut paths = vec![PathBuf::from("../README.md"), PathBuf::from("../docs")];
    let mut found = Vec::new();

    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
            continue;
        }

        for manifest in manifests(&String::from_utf8_lossy(&fs::read(&path).unwrap())) {
            found.push((path.clone(), manifest));
        }
    }
    found
}

#[test]
fn every_store_and_container_requests_cpu_and_memory() {
    let mut count = 0;
    for (path, manifest) in all_manifests() {
        for consumer in consumers(&manifest) {
            let requests = &consumer["resources"]["requests"];
            let has_both = !requests["cpu"].is_null() && !requests["memory"].is_null();
            assert!(has_both, "{}: {consumer}", path.display());
            count += 1;
        }
    }
    assert!(count >= 17, "found only {count} stores and containers");
}

#[test]
fn every_store_has_a_memory_limit() {
    let mut stores = all_manifests();
    stores.retain(|(_, manifest)| manifest["kind"] == "StoreCluster");
    assert!(stores.len() >= 12, "found only {} stores", stores.len());

    for (path, store) in stores {
        let limit = store.pointer("/spec/resources/limits/memory");
        assert!(limit.is_some(), "{}: {store}", path.display());
    }
}
