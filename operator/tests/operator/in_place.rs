//! Tests what a restore in place reads from and writes to Kubernetes. `tests/sim` tests its order.

use ballast_operator::crd::StoreRestore;
use kube::core::cel::validate_cel_update;
use serde_json::{Value, json};

use crate::archive::archiving;
use crate::mismatch::outvoted;
use crate::support::world::{BACKUPS, CLAIMS, PODS, RESTORES, SECRETS, SERVICES, World};
use crate::support::{UID, backup, merge};

const FILL: &str = "sample-fill";
const STAGED: &str = "data2-sample-0";
const START: i64 = 22_000_000_000_000;

fn manifest(change: Value) -> Value {
    let mut spec = json!({ "clusterRef": { "name": "sample" }, "replacesClusterID": "abc" });
    merge(&mut spec, change);
    json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreRestore",
        "metadata": { "name": "back", "namespace": "default" },
        "spec": spec,
    })
}

pub(crate) fn from_bucket() -> Value {
    json!({ "source": { "s3": { "bucket": "backups", "serviceAccountName": "reader" }, "key": "old.db" } })
}

fn inspection(cluster: &Value, term: u64, index: u64, revision: i64) -> Value {
    json!({ "clusterId": cluster, "memberId": "f1", "term": term, "index": index, "revision": revision })
}

impl World {
    pub(crate) async fn ask_for(&self, mut change: Value) {
        change["replacesClusterID"] = self.cluster()["status"]["clusterID"].clone();
        self.kube.put(RESTORES, manifest(change));
        self.settle().await;
    }

    pub(crate) fn request(&self) -> Value {
        self.kube.get(RESTORES, "back").unwrap()["status"].clone()
    }

    /// Ends a helper pod with the exit status and the message of each of its two containers.
    pub(crate) async fn job_ends(
        &self,
        pod: &str,
        restore: Option<(i32, &str)>,
        survey: Option<&Value>,
    ) {
        let ended = |name: &str, code: i32, message: &str| {
            let state = json!({ "terminated": { "exitCode": code, "message": message } });
            json!({ "name": name, "state": state })
        };
        let status = json!({
            "phase": if survey.is_some() { "Succeeded" } else { "Failed" },
            "initContainerStatuses": Vec::from_iter(restore.map(|it| ended("restore", it.0, it.1))),
            "containerStatuses": Vec::from_iter(survey.map(|it| ended("survey", 0, &it.to_string()))),
        });
        self.kube.change(PODS, pod, json!({ "status": status }));
        self.settle().await;
    }

    async fn close_long_ago(&self) {
        let long_ago = "2020-01-01T00:00:00Z";
        let status = json!({ "closedTime": long_ago, "servedUntil": long_ago });
        self.kube
            .change(RESTORES, "back", json!({ "status": status }));
        self.settle().await;
    }

    fn claim_annotation(&self, claim: &str, key: &str) -> Value {
        self.kube.get(CLAIMS, claim).unwrap()["metadata"]["annotations"]
            [format!("ballast.dev/{key}")]
        .clone()
    }

    fn all_of(&self, collection: &str) -> Vec<Option<Value>> {
        let names = self.kube.names(collection).into_iter();
        names.map(|name| self.kube.get(collection, &name)).collect()
    }
}

#[tokio::test]
async fn a_rollback_switches_by_one_claim_and_leaves_secrets_and_services_alone() {
    let world = World::replicated(json!({})).await;
    let before = [SECRETS, SERVICES].map(|collection| world.all_of(collection));
    let (old_claims, old_id) = (
        world.all_of(CLAIMS),
        world.cluster()["status"]["clusterID"].clone(),
    );
    world.ask_for(from_bucket()).await;
    assert_eq!(world.request()["phase"], "Preparing");
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");

    let found = inspection(&json!("e1"), 0, 0, START);
    world.job_ends(FILL, Some((0, "42")), Some(&found)).await;
    assert_eq!(world.kube.names(PODS), [FILL]);
    assert_eq!(world.status_and_reason("Ready"), "False StoreClosed");
    assert_eq!(world.all_of(CLAIMS)[..3], old_claims);
    let restored = json!({
        "source": "s3://backups/old.db", "revision": 42, "startRevision": START, "clusterID": "e1",
    });
    assert_eq!(world.request()["restored"], restored);

    world.close_long_ago().await;
    assert_eq!(world.request()["phase"], "Growing");
    assert_eq!(world.claim_annotation(STAGED, "epoch"), "1");
    assert!(
        world
            .claim_annotation("data-sample-2", "retired")
            .is_string()
    );
    let status = &world.cluster()["status"];
    assert_eq!(status["clusterID"], "e1");
    assert_eq!(status["replacedClusterIDs"], json!([old_id]));
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
    let volume = &world.pod("sample-0")["spec"]["volumes"][0];
    assert_eq!(volume["persistentVolumeClaim"]["claimName"], STAGED);
    assert!(
        world
            .flag("sample-0", "--initial-cluster-token")
            .unwrap()
            .ends_with("-1")
    );
    assert_eq!(
        [SECRETS, SERVICES].map(|collection| world.all_of(collection)),
        before
    );
}

#[tokio::test]
async fn the_members_serve_on_while_the_restored_store_would_get_no_pod() {
    let world = World::running(json!({})).await;
    let pod = world.pod("sample-0");
    world.ask_for(from_bucket()).await;
    world.kube.refuse("/pods", 500);

    let found = inspection(&json!("e1"), 0, 0, START);
    world.job_ends(FILL, Some((0, "42")), Some(&found)).await;
    assert_eq!(world.pod("sample-0"), pod);
    assert!(world.request()["message"].to_string().contains("dry run"));
}

#[tokio::test]
async fn a_source_that_fails_or_fails_its_check_ends_the_restore_and_restarts_nothing() {
    let damaged = json!({ "problems": ["record 7 has a wrong checksum"] });
    for (restore, survey, words) in [
        ((1, "the object does not exist"), None, "does not exist"),
        ((0, "42"), Some(&damaged), "record 7"),
    ] {
        let world = World::replicated(json!({})).await;
        let (pods, claims) = (world.pod_uids(), world.kube.names(CLAIMS));
        world.ask_for(from_bucket()).await;
        world.job_ends(FILL, Some(restore), survey).await;
        assert_eq!(world.request()["phase"], "Failed");
        assert!(world.request()["message"].as_str().unwrap().contains(words));
        assert_eq!((world.pod_uids(), world.kube.names(CLAIMS)), (pods, claims));
    }
}

#[tokio::test]
async fn a_pod_that_was_drained_fills_again() {
    let world = World::replicated(json!({})).await;
    world.ask_for(from_bucket()).await;
    let first = world.pod(FILL)["metadata"]["uid"].clone();
    let evicted = json!({ "conditions": [{ "type": "DisruptionTarget", "status": "True" }] });
    world.kube.change(PODS, FILL, json!({ "status": evicted }));
    world.job_ends(FILL, Some((143, "")), None).await;
    assert_eq!(world.request()["phase"], "Preparing");
    assert_ne!(world.pod(FILL)["metadata"]["uid"], first);
}

#[tokio::test]
async fn evictions_are_counted_and_named_and_the_fifth_fails_the_restore() {
    let world = World::replicated(json!({})).await;
    world.ask_for(from_bucket()).await;
    for count in 1..=5 {
        assert_eq!(world.request()["phase"], "Preparing");
        let evicted = json!({ "phase": "Failed", "reason": "Evicted", "message": "low on disk" });
        world.kube.change(PODS, FILL, json!({ "status": evicted }));
        world.settle().await;
        let status = world.request();
        assert_eq!(status["evictions"]["count"], count);
        assert!(
            status["message"].to_string().contains("low on disk"),
            "{status}"
        );
    }
    assert_eq!(world.request()["phase"], "Failed");
}

#[tokio::test]
async fn a_restore_that_an_undelete_has_made_is_rejected() {
    let world = World::replicated(json!({})).await;
    let mut restore = manifest(from_bucket());
    restore["spec"]["replacesClusterID"] = world.cluster()["status"]["clusterID"].clone();
    restore["metadata"]["annotations"] = json!({ "ballast.dev/undeleted-from": "1" });
    world.kube.put(RESTORES, restore);
    world.settle().await;
    assert_eq!(world.request()["phase"], "Rejected");
}

/// A store of three whose recovery has begun, and its cluster ID.
async fn recovering() -> (World, Value) {
    let world = World::replicated(json!({})).await;
    let id = world.cluster()["status"]["clusterID"].clone();
    world.store.set_report(None);
    for pod in world.kube.names(PODS) {
        let down = json!({ "conditions": [{ "type": "Ready", "status": "False" }] });
        world.kube.change(PODS, &pod, json!({ "status": down }));
    }
    world.ask_for(json!({ "source": { "survivor": {} } })).await;
    (world, id)
}

#[tokio::test]
async fn a_recovery_takes_the_highest_term_and_mounts_the_survivors_read_only() {
    let (world, id) = recovering().await;
    let found = [
        inspection(&id, 2, 900, 31),
        inspection(&id, 3, 40, 28),
        inspection(&json!("dead"), 9, 999, 99),
    ];
    for (n, found) in found.iter().enumerate() {
        let pod = format!("sample-{n}-survey");
        let spec = &world.pod(&pod)["spec"];
        assert!(spec["volumes"][0]["persistentVolumeClaim"]["readOnly"].is_null());
        assert_eq!(spec["containers"][0]["volumeMounts"][0]["readOnly"], true);
        world.job_ends(&pod, None, Some(found)).await;
    }
    assert_eq!(world.request()["survey"]["bestVolume"], "data-sample-1");
    assert_eq!(
        world.request()["survey"]["findings"][2],
        "data-sample-2: holds the cluster dead"
    );
    assert_eq!(world.kube.names(PODS), [FILL]);
    let source = json!({ "claimName": "data-sample-1" });
    assert_eq!(
        world.pod(FILL)["spec"]["volumes"][3]["persistentVolumeClaim"],
        source
    );
    let mount = &world.pod(FILL)["spec"]["initContainers"][1]["volumeMounts"][3];
    assert!(mount["name"] == "source" && mount["readOnly"] == true);
}

#[tokio::test]
async fn after_an_abort_a_member_waits_for_the_pod_that_reads_its_claim() {
    let (world, _) = recovering().await;
    let soon = crate::archive::ago(-3600);
    let lingering = json!({ "metadata": { "deletionTimestamp": soon, "finalizers": ["node"] } });
    world.kube.change(PODS, "sample-1-survey", lingering);

    world
        .kube
        .change(RESTORES, "back", json!({ "spec": { "abort": true } }));
    world.settle().await;
    assert_eq!(
        world.kube.names(PODS),
        ["sample-0", "sample-1-survey", "sample-2"]
    );

    world.kube.force_delete(PODS, "sample-1-survey");
    world.settle().await;
    assert!(world.kube.get(PODS, "sample-1").is_some());
}

#[tokio::test]
async fn only_the_user_leaves_out_an_unreadable_volume_and_a_newer_backup_is_named() {
    let (world, id) = recovering().await;
    let unreadable = json!({ "problems": ["permission denied"] });
    for (n, found) in [inspection(&id, 2, 40, 28), json!({}), unreadable]
        .iter()
        .enumerate()
    {
        world
            .job_ends(&format!("sample-{n}-survey"), None, Some(found))
            .await;
    }
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True RestoreNeedsDecision"
    );
    assert_eq!(world.request()["unreachableMembers"], json!(["sample-2"]));
    let declared = json!({ "spec": { "stoppedMembers": ["sample-2"] } });
    world.kube.change(RESTORES, "back", declared);
    world.settle().await;

    let mut newer = json!(backup("nightly", UID, None));
    newer["metadata"]["labels"] = json!({ "ballast.dev/cluster": "sample" });
    let succeeded = json!({
        "type": "Succeeded", "status": "True", "reason": "Completed", "message": "",
        "lastTransitionTime": "2026-03-01T12:00:00Z",
    });
    newer["status"] = json!({ "clusterID": id, "revision": 77, "conditions": [succeeded] });
    world.kube.put(BACKUPS, newer);
    let point = json!({
        "uri": "pvc://data-sample-0", "timeline": "", "clusterID": id, "revision": 31,
        "time": "2026-03-01T11:00:00Z",
    });
    let found = inspection(&json!("e1"), 0, 0, START);
    world
        .job_ends(FILL, Some((0, &point.to_string())), Some(&found))
        .await;
    assert_eq!(world.request()["phase"], "Failed");
    let message = world.request()["message"].to_string();
    assert!(message.contains("--in-place --from nightly"), "{message}");
}

#[tokio::test]
async fn a_restore_that_velero_hands_back_does_not_run() {
    let world = World::replicated(json!({})).await;
    let mut object = manifest(from_bucket());
    object["metadata"]["labels"] = json!({ "velero.io/restore-name": "monday" });
    world.kube.put(RESTORES, object);
    world.settle().await;
    assert!(world.request()["message"].to_string().contains("Velero"));
    assert_eq!(world.request()["phase"], "Rejected");
}

#[tokio::test]
async fn a_restore_of_a_store_that_does_not_exist_is_rejected() {
    let world = World::new();
    world.kube.put(RESTORES, manifest(from_bucket()));
    world
        .reconcile::<StoreRestore>(RESTORES, "back")
        .await
        .unwrap();
    assert_eq!(world.request()["phase"], "Rejected");
    assert_eq!(world.request()["conditions"][0]["status"], "False");
}

#[tokio::test]
async fn a_restore_does_not_wait_for_a_paused_store_to_be_resumed() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "paused": true }));
    world.ask_for(from_bucket()).await;
    let pass = world.reconcile::<StoreRestore>(RESTORES, "back").await;
    pass.unwrap();
    world.edit(json!({ "paused": false }));
    world.settle().await;
    assert_eq!(world.request()["phase"], "Rejected");
    assert!(world.kube.get(PODS, FILL).is_none());
}

#[tokio::test]
async fn only_a_source_that_names_a_store_reads_the_archives_of_its_predecessors() {
    for (archive, is_own) in [(json!({}), true), (json!({ "storeName": "sample" }), false)] {
        let world = archiving(json!({})).await;
        let uid = world.cluster()["metadata"]["uid"].take();
        let source = json!({ "source": { "archive": archive } });
        world.ask_for(source).await;
        let folder = format!("default/sample/{}/archive", uid.as_str().unwrap());
        let pod = world.pod(FILL)["spec"].to_string();
        assert_eq!(pod.contains(&folder), is_own, "{pod}");
    }
}

#[tokio::test]
async fn a_pod_that_cannot_copy_the_agent_ends_the_restore() {
    let world = World::replicated(json!({})).await;
    world.ask_for(from_bucket()).await;
    let state = json!({ "terminated": { "exitCode": 1, "message": "no space left" } });
    let containers = json!([{ "name": "agent", "state": state }]);
    let status = json!({ "phase": "Failed", "initContainerStatuses": containers });
    world.kube.change(PODS, FILL, json!({ "status": status }));
    world.settle().await;
    assert_eq!(world.request()["phase"], "Failed");
}

#[test]
fn a_restore_has_one_source_that_never_changes_and_no_abort_after_the_switch() {
    let object = |change: Value, phase: &str| -> StoreRestore {
        let mut spec = from_bucket();
        merge(&mut spec, change);
        let mut object = manifest(spec);
        object["status"] = json!({ "phase": phase });
        serde_json::from_value(object).unwrap()
    };
    let refusal = |change: Value, phase: &str| {
        let verdict = validate_cel_update(&object(change, phase), &object(json!({}), phase));
        verdict.err().map(|error| error.to_string())
    };
    let allowed = json!({ "abort": true, "stoppedMembers": ["sample-1"] });
    assert_eq!(refusal(allowed.clone(), "Stopping"), None);
    for (change, phase, words) in [
        (allowed, "Switched", "comes too late"),
        (
            json!({ "source": { "key": "new.db" } }),
            "Preparing",
            "must not change",
        ),
        (
            json!({ "keepOldVolumesSeconds": 0 }),
            "Preparing",
            "must not change",
        ),
        (
            json!({ "source": { "survivor": {} } }),
            "Preparing",
            "exactly one",
        ),
        (
            json!({ "replacesClusterID": "prod" }),
            "Preparing",
            "status.clusterID",
        ),
    ] {
        assert!(refusal(change, phase).unwrap().contains(words), "{words}");
    }
}

/// A store with an archive, whose member `sample-2` is outvoted.
async fn with_outvoted_member() -> World {
    let world = World::replicated(crate::archive::spec(json!({}))).await;
    world.store.state().mismatches = vec![outvoted(2, 0), outvoted(2, 1)];
    world.settle().await;
    world
}

#[tokio::test]
async fn a_recovery_of_one_side_reads_neither_the_other_side_nor_the_archive() {
    for (keep, side, way_back) in [(None, &[2][..], 0), (Some("sample-1"), &[0, 1], 2)] {
        let world = with_outvoted_member().await;
        let id = world.cluster()["status"]["clusterID"].take();
        world
            .ask_for(json!({ "source": { "survivor": { "keep": keep } } }))
            .await;

        let mut surveys = world.kube.names(PODS);
        surveys.retain(|pod| pod.contains("survey"));
        assert_eq!(surveys.len(), side.len());
        for (pod, index) in surveys.iter().zip([9, 8]) {
            world
                .job_ends(pod, None, Some(&inspection(&id, 1, index, 5)))
                .await;
        }

        let fill = world.pod(FILL).to_string();
        assert!(
            fill.contains(&format!("--claim=data-sample-{}", side[0])),
            "{fill}"
        );
        assert!(
            fill.contains("--above=700") && !fill.contains("--or-archive"),
            "{fill}"
        );
        assert_eq!(
            world.request()["oldVolumes"][0],
            format!("data-sample-{way_back}")
        );
    }
}

#[tokio::test]
async fn a_recovery_stops_no_member_if_its_claim_would_be_refused() {
    let world = with_outvoted_member().await;
    let pods = world.pod_uids();
    world.kube.forbid(STAGED);
    world.ask_for(json!({ "source": { "survivor": {} } })).await;

    assert!(
        world.message().contains("the new volume fails its dry run"),
        "{}",
        world.message()
    );
    assert_eq!(world.pod_uids(), pods);
}
