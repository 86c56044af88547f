//! Tests that the CRDs' CEL rules accept valid objects and reject invalid ones.

use crate::support::{UID, backup, cluster, cluster_with, settings};
use ballast_operator::cluster::validate::validate;
use ballast_operator::crd::{StoreBackup, StoreCluster};
use kube::core::cel::{validate_cel, validate_cel_update};
use serde_json::{Value, json};

fn refusal(cluster: &StoreCluster) -> Option<String> {
    validate_cel(cluster).err().map(|e| e.to_string())
}

fn compaction(mode: &str, retention: &str) -> Value {
    json!({ "compaction": { "mode": mode, "retention": retention } })
}

#[test]
fn valid_specs_are_accepted() {
    for change in [
        json!({}),
        json!({ "version": null, "image": "x" }),
        json!({ "replicas": 2 }),
        json!({ "quota": "60%" }),
        json!({ "version": "v0.6.0" }),
        json!({ "storage": { "size": "0.5Gi" }, "quota": "1e8" }),
        json!({ "defragmentation": { "minSize": 0 } }),
        json!({ "backup": { "schedule": " 0\t3 ? * 1\n" } }),
        compaction("Periodic", "1h30m"),
        compaction("Periodic", "24"),
        compaction("Revision", "1000"),
        json!({ "backup": { "schedule": "0 3 * * *" } }),
        json!({ "backup": { "storage": { "pvc": { "size": null, "claimName": "mine" } } } }),
        json!({ "backup": null }),
    ] {
        assert_eq!(refusal(&cluster_with(change.clone())), None, "{change}");
    }
}

#[test]
fn invalid_specs_are_rejected_with_a_clear_message() {
    for (change, fragment) in [
        (json!({ "version": null }), "must set version or image"),
        (json!({ "quota": "100%" }), "such as 45%"),
        (json!({ "version": "latest" }), "such as 0.7.0"),
        (json!({ "quota": "512MB" }), "such as 8Gi"),
        (json!({ "storage": { "size": "8gi" } }), "such as 8Gi"),
        (json!({ "storage": { "size": "0" } }), "positive size"),
        (compaction("Revision", "1h"), "a number in mode Revision"),
        (compaction("Periodic", "1000"), "a duration such as"),
        (
            json!({ "backup": { "schedule": "0 3 * *" } }),
            "must have five cron fields",
        ),
        (
            json!({ "backup": { "storage": { "pvc": { "claimName": "x" } } } }),
            "exactly one of",
        ),
        (
            json!({ "backup": { "storage": { "pvc": { "size": null } } } }),
            "exactly one of",
        ),
        (
            json!({ "backup": { "storage": { "pvc": {
                "size": null, "claimName": "x", "storageClassName": "y",
            } } } }),
            "must come with size",
        ),
    ] {
        let message = refusal(&cluster_with(change.clone())).unwrap_or_default();
        assert!(message.contains(fragment), "{change}: {message:?}");
    }
}

#[test]
fn names_that_cannot_name_a_service_are_refused() {
    for (name, ok) in [
        ("a", true),
        ("0a", false),
        ("a.b", false),
        (&*"a".repeat(41), false),
    ] {
        let mut c = cluster();
        c.metadata.name = Some(name.to_owned());
        assert_eq!(refusal(&c).is_none(), ok, "{name}");
    }
}

/// Each row has the old spec, the new spec and the expected error.
#[test]
fn changes_to_immutable_fields_are_rejected() {
    let restore = json!({ "bootstrap": { "restore": { "backupRef": { "name": "b" } } } });
    let class = json!({ "storage": { "storageClassName": "fast" } });
    let rows: [(Value, Value, Option<&str>); _] = [
        (
            json!({}),
            json!({ "security": { "runAsUser": 7 } }),
            Some("must not change"),
        ),
        (
            json!({}),
            json!({ "security": { "user": "Platform" } }),
            Some("must not change"),
        ),
        (json!({}), json!({ "storage": { "size": "8Gi" } }), None),
        (json!({}), json!({ "storage": { "size": "4096Mi" } }), None),
        (json!({}), json!({ "storage": { "size": "3Gi" } }), None),
        (json!({}), class.clone(), None),
        (class.clone(), json!({}), None),
        (
            class,
            json!({ "storage": { "storageClassName": "slow" } }),
            None,
        ),
        (json!({}), restore.clone(), Some("must not be added")),
        (restore.clone(), json!({}), Some("must not be removed")),
        (
            restore,
            json!({ "bootstrap": { "restore": { "backupRef": { "name": "c" } } } }),
            Some("must not change"),
        ),
        (json!({}), json!({ "quota": "512Mi" }), None),
    ];
    for (old, new, fragment) in rows {
        let message = validate_cel_update(&cluster_with(new.clone()), &cluster_with(old.clone()))
            .err()
            .map(|e| e.to_string());
        match fragment {
            None => assert_eq!(message, None, "{old} -> {new}"),
            Some(fragment) => {
                let message = message.unwrap_or_default();
                assert!(message.contains(fragment), "{old} -> {new}: {message:?}");
            }
        }
    }
}

#[test]
fn bootstrap_may_be_removed_to_keep_the_data_of_a_retained_volume() {
    let restore = json!({ "bootstrap": { "restore": { "backupRef": { "name": "b" } } } });
    for (reason, allowed) in [("VolumeNotEmpty", true), ("PodFailing", false)] {
        let mut old = cluster_with(restore.clone());
        old.status = serde_json::from_value(json!({ "conditions": [{
            "type": "Degraded",
            "status": "True",
            "reason": reason,
            "message": "",
            "lastTransitionTime": "2026-03-01T00:00:00Z",
        }] }))
        .unwrap();
        let verdict = validate_cel_update(&cluster_with(json!({})), &old);
        assert_eq!(verdict.is_ok(), allowed, "{reason}: {verdict:?}");
    }
}

#[test]
fn a_backups_spec_is_fixed_and_its_status_is_not() {
    let old: StoreBackup = backup("b", UID, None);
    assert!(validate_cel_update(&backup("b", UID, Some(true)), &old).is_ok());
    let mut other = old.clone();
    other.spec.cluster_ref.name = "another".to_owned();
    let message = validate_cel_update(&other, &old).unwrap_err().to_string();
    assert!(message.contains("must not change"), "{message}");
}

#[test]
fn an_invalid_value_can_be_kept_or_corrected_but_not_introduced() {
    let update = |old: Value, new: Value, ready: i32| {
        let [old, new] = [old, new].map(|change| StoreCluster {
            status: serde_json::from_value(json!({ "readyReplicas": ready })).unwrap(),
            ..cluster_with(change)
        });
        validate_cel_update(&new, &old).is_ok()
    };
    let wrong = || compaction("Periodic", "1000");
    assert!(update(wrong(), wrong(), 1));
    assert!(update(wrong(), compaction("Revision", "1000"), 1));
    assert!(!update(json!({}), wrong(), 1));
    let user = || json!({ "security": { "runAsUser": 7 } });
    assert!(update(user(), json!({}), 0));
    assert!(!update(user(), json!({}), 1));
}

#[test]
fn the_store_of_the_readme_is_valid_and_of_this_release() {
    let page = std::fs::read_to_string("../README.md").unwrap();
    let yaml = page.split("```").find_map(|it| it.strip_prefix("yaml"));
    let mut cluster: StoreCluster = yaml_serde::from_str(yaml.unwrap()).unwrap();
    assert_eq!(refusal(&cluster), None);
    // The API server fills in the metadata.
    cluster.metadata = cluster_with(json!({})).metadata;
    assert!(validate(&cluster, &settings()).unwrap().findings.is_empty());
    assert_eq!(cluster.spec.version.unwrap(), env!("CARGO_PKG_VERSION"));
    assert!(cluster.spec.backup.unwrap().schedule.is_some());
}
