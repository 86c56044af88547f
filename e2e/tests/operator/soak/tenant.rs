//! Runs the tenant: the sample's kube-apiserver, a controller manager, and the tenant's clients.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ballast_e2e::host::process::Process;
use ballast_e2e::kubernetes::{addons, sample};
use ballast_e2e::wait::now;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams, ResourceExt as _};
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::DAY_SECS;
use crate::scenarios::store::Store;
use crate::scenarios::world::{list, until};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const REPLICAS: usize = 5;
const ONLY_METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

/// An object whose creation the API server has acknowledged.
#[derive(Clone)]
pub(super) struct Written {
    pub at: Instant,
    name: String,
    uid: Option<String>,
}

pub(super) struct Tenant<'a> {
    store: &'a Store<'a>,
    client: kube::Client,
    controllers: Process,
    written: Arc<Mutex<Vec<Written>>>,
    releases: AtomicU32,
}

impl<'a> Tenant<'a> {
    pub(super) fn start(store: &'a Store<'a>) -> Result<Self> {
        let (runtime, cluster) = (&store.world.runtime, &store.world.cluster);
        let flags = [format!("--etcd-compaction-interval={DAY_SECS}s")];
        runtime.block_on(sample::start_tenant(cluster, store.name, &flags))?;
        let controllers = sample::start_controllers(cluster)?;
        let tenant = Self {
            store,
            client: runtime.block_on(cluster.client(sample::API_SERVER))?,
            controllers,
            written: Arc::default(),
            releases: AtomicU32::new(0),
        };
        tenant.roll_out()?;
        Ok(tenant)
    }

    fn block_on<T>(&self, call: impl Future<Output = kube::Result<T>>) -> Result<T> {
        let bounded = async { timeout(WRITE_TIMEOUT, call).await };
        Ok(self.store.world.runtime.block_on(bounded)??)
    }

    pub(super) fn kubectl(&self, line: &str) -> Result<String> {
        let kubeconfig = self.store.world.cluster.kubeconfig(sample::API_SERVER);
        addons::kubectl(&kubeconfig, &line.split(' ').collect::<Vec<_>>(), "")
    }

    /// Creates ConfigMaps on schedule, whether or not the earlier requests have returned.
    pub(super) fn start_writing(&self) {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), "default");
        let written = self.written.clone();
        let create = async |maps: Api<ConfigMap>, written: Arc<Mutex<Vec<Written>>>| {
            let mut map = ConfigMap::default();
            map.metadata.generate_name = Some("written-".to_owned());
            let params = PostParams::default();
            if let Ok(Ok(map)) = timeout(WRITE_TIMEOUT, maps.create(&params, &map)).await {
                written.lock().expect("no holder panics").push(Written {
                    at: now(),
                    name: map.name_any(),
                    uid: map.uid(),
                });
            }
        };
        self.store.world.runtime.spawn(async move {
            let mut ticks = interval(WRITE_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                ticks.tick().await;
                tokio::spawn(create(maps.clone(), written.clone()));
            }
        });
    }

    pub(super) fn written(&self) -> Vec<Written> {
        self.written.lock().expect("no holder panics").clone()
    }

    /// Creates or overwrites ConfigMaps side by side, each with data that does not compress.
    pub(super) fn put(&self, namespace: &str, names: &[String], kib: usize) -> Result<()> {
        let all = format!("/api/v1/namespaces/{namespace}/configmaps");
        let send = async |request: http::request::Builder, body: Vec<u8>| {
            let request = request
                .header("Content-Type", "application/vnd.kubernetes.protobuf")
                .header("Accept", ONLY_METADATA)
                .body(body);
            let request = request.map_err(kube::Error::HttpError)?;
            self.client.request_text(request).await
        };
        let put = async |name: &String, body: Vec<u8>| match send(
            http::Request::put(format!("{all}/{name}")),
            body.clone(),
        )
        .await
        {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                send(http::Request::post(&all), body).await
            }
            replaced => replaced,
        };
        let mut puts = Vec::new();
        for name in names {
            puts.push(put(name, noisy_map(name, kib)?));
        }
        self.block_on(futures::future::try_join_all(puts)).map(drop)
    }

    /// Changes a Deployment, and waits until the controllers have replaced its pods. The tenant
    /// has no nodes, so they stay pending.
    pub(super) fn roll_out(&self) -> Result<()> {
        let release = self.releases.fetch_add(1, Ordering::Relaxed).to_string();
        let deployment = Patch::Apply(json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": { "name": "web" },
            "spec": {
                "replicas": REPLICAS,
                "strategy": { "type": "Recreate" },
                "selector": { "matchLabels": { "app": "web" } },
                "template": {
                    "metadata": { "labels": { "app": "web", "release": release } },
                    "spec": { "containers": [{ "name": "web", "image": "web" }] },
                },
            },
        }));
        let deployments: Api<Deployment> = Api::namespaced(self.client.clone(), "default");
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), "default");
        until("the tenant's Deployment rolls out", || {
            self.block_on(deployments.patch("web", &PatchParams::apply("soak"), &deployment))?;
            let pods = self.block_on(pods.list_metadata(&ListParams::default()))?;
            let releases: Vec<_> = pods.iter().map(|it| it.labels().get("release")).collect();
            ensure!(releases == [Some(&release); REPLICAS], "{releases:?}");
            Ok(())
        })
    }

    /// Checks that the API server lists every object that it has acknowledged.
    pub(super) fn verify(&self) -> Result<String> {
        let written = self.written();
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), "default");
        let listed = until("the tenant lists its objects", || {
            self.block_on(maps.list_metadata(&ListParams::default()))
        })?;
        let listed: BTreeMap<_, _> = listed.iter().map(|it| (it.name_any(), it.uid())).collect();
        let lost = written
            .iter()
            .filter(|it| listed.get(&it.name) != Some(&it.uid));
        let lost: Vec<&str> = lost.map(|it| it.name.as_str()).collect();
        ensure!(
            lost.is_empty(),
            "{} are lost, such as {}",
            lost.len(),
            lost[0]
        );
        ensure!(!written.is_empty(), "no write was acknowledged");
        Ok(format!("all {} are listed", written.len()))
    }

    pub(super) fn never_restarted(&self) -> Result<String> {
        self.controllers.check()?;
        let pods = self.store.get("pods?labelSelector=app=tenant-apiserver")?;
        let restarts = list(&pods["items"]).iter();
        let restarts = restarts.map(|pod| &pod["status"]["containerStatuses"][0]["restartCount"]);
        let restarts: Vec<_> = restarts.collect();
        ensure!(restarts == [0], "kube-apiserver restarted: {restarts:?}");
        let releases = self.releases.load(Ordering::Relaxed);
        Ok(format!("its controllers followed {releases} rollouts"))
    }
}

/// A ConfigMap in Kubernetes' protobuf. As JSON, an unoptimised build would write too slowly to
/// fill a store.
fn noisy_map(name: &str, kib: usize) -> Result<Vec<u8>> {
    let field = |number, value: &[u8]| {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &value.to_vec(), &mut encoded);
        encoded
    };
    let pair = |first: &[u8], second: &[u8]| [field(1, first), field(2, second)].concat();
    let mut noise = vec![0; kib << 10];
    File::open("/dev/urandom")?.read_exact(&mut noise)?;
    let metadata = field(1, &field(1, name.as_bytes()));
    let binary_data = field(3, &pair(b"noise", &noise));
    let envelope = pair(
        &pair(b"v1", b"ConfigMap"),
        &[metadata, binary_data].concat(),
    );
    Ok([b"k8s\0", &envelope[..]].concat())
}
