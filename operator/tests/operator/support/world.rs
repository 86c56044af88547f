//! Runs the operator's reconcilers against an in-memory API server and a fake store.

use std::sync::Arc;
use std::time::Duration;

use crate::support::fake_kube::FakeKube;
use crate::support::fake_store::FakeStore;
use crate::support::{cluster_with, report, settings};
use ballast_operator::cluster::memory::Memory;
use ballast_operator::controller::{Context, Events, Metrics, Reconcile, reconcile};
use ballast_operator::crd::{StoreBackup, StoreCluster};
use kube::core::DeserializeGuard;
use serde_json::{Value, json};

pub(crate) const CLUSTERS: &str = "apis/ballast.dev/v1alpha1/namespaces/default/storeclusters";
pub(crate) const BACKUPS: &str = "apis/ballast.dev/v1alpha1/namespaces/default/storebackups";
pub(crate) const RESTORES: &str = "apis/ballast.dev/v1alpha1/namespaces/default/storerestores";
pub(crate) const PODS: &str = "api/v1/namespaces/default/pods";
pub(crate) const CLAIMS: &str = "api/v1/namespaces/default/persistentvolumeclaims";
pub(crate) const SERVICES: &str = "api/v1/namespaces/default/services";
pub(crate) const SECRETS: &str = "api/v1/namespaces/default/secrets";
pub(crate) const BUDGETS: &str = "apis/policy/v1/namespaces/default/poddisruptionbudgets";
pub(crate) const EVENTS: &str = "apis/events.k8s.io/v1/namespaces/default/events";

pub(crate) struct World {
    pub(crate) kube: FakeKube,
    pub(crate) store: Arc<FakeStore>,
    pub(crate) ctx: Arc<Context>,
}

impl World {
    pub(crate) fn new() -> Self {
        let kube = FakeKube::default();
        let store = Arc::new(FakeStore::default());
        let ctx = Arc::new(Context {
            client: kube.client(),
            step_client: kube.client(),
            store: store.clone(),
            settings: settings(),
            events: Events::new(kube.client(), Some("test".to_owned())),
            metrics: Arc::new(Metrics::new()),
            resync: Duration::from_secs(30),
            memory: Memory::new(3),
        });
        Self { kube, store, ctx }
    }

    /// Creates the StoreCluster, without a schedule so that the wall clock has no effect.
    pub(crate) fn apply(&self, change: Value) {
        let mut object =
            serde_json::to_value(cluster_with(json!({ "backup": { "schedule": null } }))).unwrap();
        crate::support::change_sample(&mut object["spec"], change);
        object["metadata"]["uid"] = Value::Null;
        self.kube.put(CLUSTERS, object);
    }

    pub(crate) fn cluster(&self) -> Value {
        self.kube
            .get(CLUSTERS, "sample")
            .expect("the StoreCluster exists")
    }

    pub(crate) fn condition(&self, type_: &str) -> Value {
        let cluster = self.cluster();
        let all = cluster["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        all.into_iter()
            .find(|c| c["type"] == type_)
            .unwrap_or(Value::Null)
    }

    /// Runs one pass over the StoreCluster.
    pub(crate) async fn pass(&self) -> Result<(), String> {
        self.reconcile::<StoreCluster>(CLUSTERS, "sample").await
    }

    pub(crate) async fn backup_pass(&self, name: &str) -> Result<(), String> {
        self.reconcile::<StoreBackup>(BACKUPS, name).await
    }

    pub(crate) async fn reconcile<K: Reconcile>(
        &self,
        collection: &str,
        name: &str,
    ) -> Result<(), String> {
        let Some(object) = self.kube.get(collection, name) else {
            return Ok(());
        };
        let guard: DeserializeGuard<K> = serde_json::from_value(object).unwrap();
        let result = reconcile(Arc::new(guard), self.ctx.clone()).await;
        result.map(|_| ()).map_err(|e| e.to_string())
    }

    /// Runs passes until one writes nothing.
    pub(crate) async fn settle(&self) {
        for _ in 0..30 {
            self.kube.writes();
            self.pass().await.unwrap();
            if self.kube.writes().is_empty() {
                return;
            }
        }
        panic!("the StoreCluster does not converge");
    }

    /// Makes the member's pod ready and the store reachable.
    pub(crate) fn kubelet_starts(&self) {
        self.make_ready("sample-0");
        self.store.set_report(Some(report()));
    }

    pub(crate) fn make_ready(&self, pod: &str) {
        self.kube.change(
            PODS,
            pod,
            json!({ "status": {
                "phase": "Running",
                "podIP": "10.0.0.7",
                "conditions": [{ "type": "Ready", "status": "True" }],
            } }),
        );
    }

    pub(crate) async fn running(change: Value) -> Self {
        let world = Self::new();
        world.apply(change);
        world.settle().await;
        world.kubelet_starts();
        world.settle().await;
        world
    }

    /// Runs passes over a StoreBackup until one writes nothing.
    pub(crate) async fn settle_backup(&self, name: &str) {
        for _ in 0..30 {
            self.kube.writes();
            self.backup_pass(name).await.unwrap();
            if self.kube.writes().is_empty() {
                return;
            }
        }
        panic!("the StoreBackup does not converge");
    }

    /// Merges a change into the spec.
    pub(crate) fn edit(&self, spec: Value) {
        self.kube
            .change(CLUSTERS, "sample", Value::from_iter([("spec", spec)]));
    }

    /// Sets an annotation by which a user asks the operator for something.
    pub(crate) fn annotate(&self, collection: &str, name: &str, annotation: &str) {
        let change = json!({ "metadata": { "annotations": { annotation: "" } } });
        self.kube.change(collection, name, change);
    }

    /// Marks the object as terminating since long ago, so that all deletion timeouts have passed.
    pub(crate) fn mark_terminating(&self, collection: &str, name: &str) {
        let change = json!({ "metadata": { "deletionTimestamp": "2020-01-01T00:00:00Z" } });
        self.kube.change(collection, name, change);
    }

    /// Status and reason of a condition: `True StoreReady`.
    pub(crate) fn status_and_reason(&self, type_: &str) -> String {
        let condition = self.condition(type_);
        ["status", "reason"]
            .map(|key| condition[key].as_str().unwrap())
            .join(" ")
    }

    pub(crate) fn message(&self) -> String {
        self.cluster()["status"]["message"].to_string()
    }

    pub(crate) fn pod(&self, name: &str) -> Value {
        self.kube.get(PODS, name).expect("the pod exists")
    }

    /// The value of a flag of the pod's container.
    pub(crate) fn flag(&self, pod: &str, flag: &str) -> Option<String> {
        let pod = self.pod(pod);
        let mut args = pod["spec"]["containers"][0]["args"].as_array()?.iter();
        args.find_map(|arg| {
            Some(
                arg.as_str()?
                    .strip_prefix(flag)?
                    .strip_prefix('=')?
                    .to_owned(),
            )
        })
    }

    /// The `--initial-cluster-state` with which the pod's container would start now.
    pub(crate) fn cluster_state(&self, pod: &str) -> Value {
        self.pod(pod)["metadata"]["annotations"]["ballast.dev/cluster-state"].clone()
    }

    pub(crate) fn volume_is_owned(&self) -> bool {
        self.kube.get(CLAIMS, "data-sample-0").unwrap()["metadata"]["ownerReferences"][0]
            .is_object()
    }

    /// Terminates the pod's main container. A sidecar keeps the pod Running.
    pub(crate) fn container_ends(&self, pod: &str, code: i32, message: &str) {
        let state = json!({ "terminated": { "exitCode": code, "message": message } });
        self.container_is(pod, "Running", &state);
    }

    pub(crate) fn image_is_missing(&self, pod: &str) {
        let state = json!({ "waiting": { "reason": "ErrImagePull", "message": "no such image" } });
        self.container_is(pod, "Pending", &state);
    }

    fn container_is(&self, pod: &str, phase: &str, state: &Value) {
        let containers = json!([
            { "name": "proxy", "state": { "running": {} } },
            { "name": self.pod(pod)["spec"]["containers"][0]["name"], "state": state },
        ]);
        let status = json!({ "phase": phase, "conditions": null, "containerStatuses": containers });
        self.kube.change(PODS, pod, json!({ "status": status }));
    }

    pub(crate) fn event_reasons(&self) -> Vec<String> {
        let names = self.kube.names(EVENTS);
        let reason = |name: &String| self.kube.get(EVENTS, name).unwrap()["reason"].clone();
        names
            .iter()
            .map(|n| reason(n).as_str().unwrap_or_default().to_owned())
            .collect()
    }
}
