//! Compares built objects with golden YAML files, so that a change to a builder shows in review.
//!
//! `UPDATE=1 make test-one T=build_golden` rewrites the files.

use std::path::Path;

use crate::support::{CREATED, UID, backup, desired, desired_with, healthy, settings};
use ballast_operator::backup::build::{Inherited, build_backup_pod, build_remove_pod};
use ballast_operator::cluster::build::archive::{
    ArchiveRestore, build_archive_restore_pod, build_archiver,
};
use ballast_operator::cluster::build::backup::build_scheduled_backup;
use ballast_operator::cluster::build::backup_file::BackupFile;
use ballast_operator::cluster::build::check::build_check_pod;
use ballast_operator::cluster::build::helper::{RestoreSource, build_restore_pod};
use ballast_operator::cluster::build::in_place::{Fill, FillSource, build_fill_pod};
use ballast_operator::cluster::build::inputs::PodInputs;
use ballast_operator::cluster::build::mirror::{Task, build_mirror};
use ballast_operator::cluster::build::pod;
use ballast_operator::cluster::build::pod::Start;
use ballast_operator::cluster::build::service::{Routes, build_client_service, build_peer_service};
use ballast_operator::cluster::build::volume::{build_backup_volume, build_data_volume};
use ballast_operator::cluster::desired::Desired;
use ballast_operator::cluster::desired::deletion::DeletionPolicy;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::view::{Transport, VolumeMarks};
use ballast_operator::crd::{ArchiveSource, BackupLocation, MemberStatus};
use ballast_operator::store::Scheme;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde::Serialize;
use serde_json::json;

fn golden(name: &str, object: &impl Serialize) {
    // Cargo runs tests in the package directory.
    let path = Path::new("tests/golden").join(name);
    let built = yaml_serde::to_string(object).unwrap();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &built).unwrap();
    }
    let wanted = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(built, wanted, "{name} changed; UPDATE=1 rewrites it");
}

/// A store that uses every pod setting.
fn placed() -> Desired {
    let members = json!({ "matchLabels": { "app.kubernetes.io/component": "store" } });
    desired_with(json!({
        "image": "registry.example/ballast:1",
        "imagePullPolicy": "Always",
        "imagePullSecrets": [{ "name": "registry" }],
        "resources": { "requests": { "cpu": "2" }, "limits": { "memory": "512Mi" } },
        "compaction": { "mode": "Periodic", "retention": "1h" },
        "security": { "user": "Platform" },
        "nodeSelector": { "pool": "control" },
        "tolerations": [{ "key": "control", "operator": "Exists" }],
        "affinity": { "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [
            { "topologyKey": "host", "labelSelector": members },
        ] } },
        "topologySpreadConstraints": [
            { "maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway" },
        ],
        "priorityClassName": "high",
    }))
}

fn build_pod(desired: &Desired, start: Start, transport: Transport) -> Pod {
    let mut view = healthy(desired);
    view.transport = transport;
    view.slot_mut(Ordinal(0)).member = None;
    pod::build_pod(
        &view,
        view.volumes().next().unwrap(),
        &PodInputs::of(desired),
        start,
    )
}

fn pod_hash(desired: &Desired) -> String {
    PodInputs::of(desired).hash()
}

fn data_volume(desired: &Desired) -> PersistentVolumeClaim {
    let marks = VolumeMarks {
        transport: Some(Transport::Tls),
        ..VolumeMarks::default()
    };
    build_data_volume(
        desired,
        desired.volume_name(Ordinal(0), 1),
        desired.storage_bytes,
        &marks,
    )
}

fn restore() -> RestoreSource {
    RestoreSource {
        file: BackupFile::Claim(BackupLocation {
            claim_name: "old-backup".to_owned(),
            path: "uid-of-old/before-1234.db".to_owned(),
        }),
        sha256: Some("00ff".to_owned()),
        revision: Some(1000),
        bump_revision: 1_000_000_000,
    }
}

#[test]
fn services_and_volumes_match_the_golden_files() {
    let d = desired();
    let routes = Routes {
        members: [Ordinal(0), Ordinal(1)].into(),
        main_member: None,
    };
    golden("client-service.yaml", &build_client_service(&d, &routes));
    golden("peer-service.yaml", &build_peer_service(&d));
    golden("data-volume.yaml", &data_volume(&d));
    golden(
        "backup-volume.yaml",
        &build_backup_volume(&d, d.backup.as_ref().unwrap()),
    );
}

#[test]
fn store_pods_match_the_golden_files() {
    golden(
        "pod-new.yaml",
        &build_pod(&desired(), Start::New, Transport::Plain),
    );
    golden(
        "pod-placed.yaml",
        &build_pod(&placed(), Start::Existing, Transport::Tls),
    );
    golden(
        "pod-restore.yaml",
        &build_restore_pod(&healthy(&placed()), "data-sample-0", &restore()),
    );
    let smaller = desired_with(json!({ "resources": { "requests": { "cpu": "500m" } } }));
    let mut member = build_pod(&smaller, Start::Existing, Transport::Plain);
    member.spec.as_mut().unwrap().node_name = Some("node-1".to_owned());
    let view = healthy(&placed());
    golden(
        "pod-check.yaml",
        &build_check_pod(&view, view.volumes().next().unwrap(), &member),
    );
}

#[test]
fn backup_pods_match_the_golden_files() {
    let backup = backup("sample-20260301000100", UID, None);
    let file = BackupFile::recorded(backup.status.as_ref().unwrap()).unwrap();
    let member = |scheme| MemberStatus {
        name: desired().member_name(Ordinal(1)),
        endpoint: desired().client_url(Ordinal(1), scheme),
        ..MemberStatus::default()
    };
    golden(
        "backup-pod.yaml",
        &build_backup_pod(&backup, &file, &member(Scheme::Http), &placed(), "abc"),
    );
    let s3 = json!({
        "bucket": "backups",
        "credentialsSecretRef": { "name": "s3" },
        "caSecretRef": { "name": "s3-ca" },
        "serviceAccountName": "uploader",
    });
    let object = BackupFile::object(
        &ballast_operator::crd::BucketTarget::S3(serde_json::from_value(s3).unwrap()),
        "$(HOME)/b.db".to_owned(),
    );
    golden(
        "backup-pod-s3.yaml",
        &build_backup_pod(&backup, &object, &member(Scheme::Https), &desired(), "abc"),
    );
    let name = "sample-20260301000100-remove".to_owned();
    let remove = build_remove_pod(
        &backup,
        name,
        &file,
        &Inherited::of(&desired()),
        &settings(),
    );
    golden("remove-pod.yaml", &remove);
    let due = build_scheduled_backup(&desired(), "sample-20260301000100", CREATED + 60);
    golden("scheduled-backup.yaml", &due);
}

#[test]
fn the_hash_of_unchanged_inputs_never_changes() {
    // Another value here would restart every member when the operator is upgraded.
    let simple = desired_with(json!({ "version": "0.1.0" }));
    assert_eq!(
        [simple, placed()].each_ref().map(pod_hash),
        ["df39acbeb073a69a", "1a92ae17e1ba7b91"]
    );
}

#[test]
fn only_edits_that_need_a_restart_change_the_pod_hash() {
    let before = pod_hash(&desired());
    for change in [
        json!({ "quota": "1500Mi" }),
        json!({ "version": "0.7.0" }),
        json!({ "compaction": { "mode": "Revision", "retention": "1000" } }),
        json!({ "resources": { "limits": { "memory": "1Gi" } } }),
    ] {
        assert_ne!(pod_hash(&desired_with(change.clone())), before, "{change}");
    }
    for change in [
        json!({ "backup": { "schedule": "@hourly" } }),
        json!({ "defragmentation": { "minSize": "1Gi" } }),
        json!({ "storage": { "size": "8Gi" } }),
    ] {
        assert_eq!(pod_hash(&desired_with(change.clone())), before, "{change}");
    }
}

#[test]
fn no_volume_has_an_owner() {
    let owners =
        |volume: PersistentVolumeClaim| volume.metadata.owner_references.unwrap_or_default().len();
    let mut doomed = desired();
    doomed.deletion = DeletionPolicy::Delete;
    assert_eq!(owners(data_volume(&desired())), 0);
    assert_eq!(owners(data_volume(&doomed)), 0);
    let backup = desired().backup.unwrap();
    assert_eq!(owners(build_backup_volume(&desired(), &backup).unwrap()), 0);
}

#[test]
fn archive_pods_match_the_golden_files() {
    let mut spec = crate::archive::spec(json!({
        "archive": { "keepDaily": 30, "scratchSize": "10Gi" },
        "encryption": { "identitySecretRef": { "name": "key" } },
    }));
    spec["version"] = json!("0.7.0");
    spec["tls"] = json!({ "mode": "Enabled" });
    spec["tolerations"] = json!([{ "operator": "Exists" }]);
    spec["bootstrap"] = json!({ "restore": { "archive": { "ifExists": true } } });
    let desired = desired_with(spec);
    let (mut view, archive) = (healthy(&desired), desired.archive().unwrap());
    view.transport = Transport::Tls;
    view.slot_mut(Ordinal(0)).pod = None;
    golden("pod-archive.yaml", &build_archiver(&view, archive));
    let restore = ArchiveRestore {
        bucket: archive.bucket.clone(),
        folder: "all/default/sample".to_owned(),
        source: ArchiveSource {
            if_exists: Some(true),
            ..ArchiveSource::default()
        },
    };
    let pod = build_archive_restore_pod(&view, "data-sample-0", &restore);
    golden("pod-restore-archive.yaml", &pod);
}

#[test]
fn the_pod_of_a_cutover_matches_the_golden_file() {
    let source =
        json!({ "endpoints": ["https://etcd-0.etcd:2379"], "secretRef": { "name": "old" } });
    let desired = desired_with(json!({
        "version": "0.7.0",
        "bootstrap": { "mirror": source },
        "cutover": { "sourceClusterID": "cdf818194e3a8c32", "stoppedMembers": ["etcd-2"] },
    }));
    let claim = "data-sample-0".to_owned();
    let (mut view, spec) = (healthy(&desired), desired.mirror.as_ref().unwrap());
    view.transport = Transport::Tls;
    let pod = build_mirror(&view, spec, &Task::CutOver { claim });
    golden("pod-cutover.yaml", &pod);
}

#[test]
fn the_pod_that_fills_a_staged_claim_matches_the_golden_file() {
    let fill = Fill {
        restore: "restore-uid".to_owned(),
        claim: "data2-sample-0".to_owned(),
        source: FillSource::Volume {
            claim: "data-sample-1".to_owned(),
            or_archive: false,
        },
        identity: None,
    };
    golden("pod-fill.yaml", &build_fill_pod(&healthy(&placed()), &fill));
}
