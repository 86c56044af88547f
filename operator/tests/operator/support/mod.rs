//! Shared fixtures: a sample StoreCluster and its healthy state, which each test then changes.

#[path = "../../sim/model/auth_service.rs"]
pub(crate) mod auth_service;
pub(crate) mod fake_kube;
pub(crate) mod fake_store;
mod kubelet;
pub(crate) mod printed;
pub(crate) mod world;

use std::sync::Arc;

use ballast_api::{ClusterId, MemberId};
use ballast_operator::cluster::build::volume::build_backup_volume;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::desired::{Desired, Settings};
use ballast_operator::cluster::validate::validate;
use ballast_operator::cluster::view::{
    MemberPod, PodMarks, PodState, Presence, Response, Transport, View, Volume, VolumeMarks,
};
use ballast_operator::crd::{StoreBackup, StoreCluster, StoreClusterStatus};
use ballast_operator::store::{Member, Scheme};
use serde_json::{Value, json};

use self::fake_store::StoreReport;

/// Creation time of the sample: 2026-03-01T00:00:00Z.
pub(crate) const CREATED: i64 = 1_772_323_200;
/// A time between two scheduled backups.
pub(crate) const NOW: i64 = CREATED + 90;
pub(crate) const UID: &str = "11111111-2222-3333-4444-555555555555";

pub(crate) fn settings() -> Settings {
    Settings {
        store_repository: "ballast".to_owned(),
        pull_secrets: Vec::new(),
        agent_image: "ballast-operator:0.6.0".to_owned(),
        agent_pull_policy: "IfNotPresent".to_owned(),
        compaction_patience_secs: 1200,
        node_patience_secs: 600,
    }
}

/// Merges `change` into the sample's spec. A change that names a version describes a new store,
/// which has TLS by default. Otherwise the store speaks plain text, which needs no certificates.
pub(crate) fn change_sample(spec: &mut Value, change: Value) {
    let is_plain = change["version"].is_null() && change["image"].is_null();
    spec["tls"] = json!({ "mode": "Disabled" });
    if !is_plain || change["tls"].is_object() {
        merge(spec, json!({ "tls": null }));
    }
    merge(spec, change);
}

/// The sample, with `change` merged into its spec.
pub(crate) fn cluster_with(change: Value) -> StoreCluster {
    let mut object = json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreCluster",
        "metadata": {
            "name": "sample",
            "namespace": "default",
            "uid": UID,
            "generation": 1,
            "creationTimestamp": "2026-03-01T00:00:00Z",
        },
        "spec": {
            "version": "0.6.0",
            "storage": { "size": "4Gi" },
            "quota": "1Gi",
            "backup": {
                "schedule": "@every 60s",
                "retention": { "count": 2 },
                "storage": { "pvc": { "size": "2Gi" } },
            },
        },
    });
    change_sample(&mut object["spec"], change);
    serde_json::from_value(object).unwrap()
}

pub(crate) fn cluster() -> StoreCluster {
    cluster_with(json!({}))
}

pub(crate) fn desired_with(change: Value) -> Desired {
    validate(&cluster_with(change), &settings()).unwrap()
}

pub(crate) fn desired() -> Desired {
    desired_with(json!({}))
}

/// Applies a JSON merge patch, in which null removes a field.
pub(crate) fn merge(into: &mut Value, change: Value) {
    match change {
        Value::Object(map) => {
            if !into.is_object() {
                *into = json!({});
            }
            for (key, value) in map {
                if value.is_null() {
                    into.as_object_mut().unwrap().remove(&key);
                } else {
                    merge(&mut into[key], value);
                }
            }
        }
        other => *into = other,
    }
}

/// The report of a healthy store: 200 MiB, nearly all of it live.
pub(crate) fn report() -> StoreReport {
    StoreReport {
        cluster_id: ClusterId(0xabc),
        db_size: 200 << 20,
        db_size_in_use: 190 << 20,
        no_space_members: Vec::new(),
    }
}

/// The view of a healthy single member after its first scheduled backup.
pub(crate) fn healthy(desired: &Desired) -> View {
    let status = StoreClusterStatus {
        cluster_id: Some("abc".to_owned()),
        last_schedule_time: Some(ballast_operator::clock::at(CREATED + 60)),
        ..StoreClusterStatus::default()
    };
    let mut view = View::new(Arc::new(desired.clone()), status, NOW);
    [view.peer_service, view.client_service, view.budget] = [Presence::Current; 3];
    view.main_port_current_since = Some(CREATED);
    let backup = desired.backup.as_ref();
    view.backups.volume = backup
        .and_then(|b| build_backup_volume(desired, b))
        .map(Box::new);
    view.add_volume(Volume {
        name: desired.volume_name(Ordinal(0), 1),
        serial: 1,
        presence: Presence::Current,
        requested: desired.storage_bytes,
        marks: VolumeMarks {
            cluster_id: Some(ClusterId(0xabc)),
            member_id: Some(MemberId(1)),
            transport: Some(Transport::Plain),
            inputs: Some(view.inputs.clone()),
            size: Some(desired.storage_bytes),
            class: Some(String::new()),
            has_known_policy: true,
            ..VolumeMarks::default()
        },
        ..Volume::default()
    });
    view.slot_mut(Ordinal(0)).pod = Some(MemberPod {
        presence: Presence::Current,
        marks: PodMarks {
            serving: true,
            secret: None,
        },
        state: PodState::Ready,
        claim: desired.volume_name(Ordinal(0), 1),
        ..MemberPod::default()
    });
    answer(&mut view, &report());
    view
}

/// Makes the view's single member answer with `report`.
pub(crate) fn answer(view: &mut View, report: &StoreReport) {
    let id = MemberId(1);
    let member = Member {
        id,
        peer_url: view.desired.peer_url(Ordinal(0), Scheme::Http),
        learner: false,
    };
    view.slot_mut(Ordinal(0)).response = Response::Report(report.of_member(id, Some(id)));
    view.set_group(Some(report.of_group(vec![member], Some(id))));
}

/// A scheduled backup of the sample. `succeeded` is None for a running backup.
pub(crate) fn backup(name: &str, uid: &str, succeeded: Option<bool>) -> StoreBackup {
    let (status, reason) = match succeeded {
        Some(true) => ("True", "Completed"),
        Some(false) => ("False", "Failed"),
        None => ("Unknown", "Running"),
    };
    serde_json::from_value(json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreBackup",
        "metadata": {
            "name": name,
            "namespace": "default",
            "uid": format!("backup-uid-of-{name}"),
            "creationTimestamp": "2026-03-01T00:01:00Z",
            "labels": {
                "ballast.dev/scheduled": "true",
                "ballast.dev/cluster": "sample",
                "ballast.dev/cluster-uid": uid,
            },
        },
        "spec": { "clusterRef": { "name": "sample" } },
        "status": {
            "clusterUID": uid,
            "revision": 1000,
            "sha256": (succeeded == Some(true)).then_some("00ff"),
            "startTime": "2026-03-01T00:01:00Z",
            "completionTime": "2026-03-01T00:01:02Z",
            "location": { "claimName": "sample-backup", "path": format!("{uid}/{name}.db") },
            "conditions": [{
                "type": "Succeeded",
                "status": status,
                "reason": reason,
                "message": "set by the test",
                "lastTransitionTime": "2026-03-01T00:01:02Z",
            }],
        },
    }))
    .unwrap()
}
