//! The Kubernetes that all scenarios share, behind blocking calls.

use std::time::Duration;

use anyhow::Result;
use ballast_e2e::host::{netns, tools};
use ballast_e2e::kubernetes::cluster::{Cluster, Guard};
use ballast_e2e::kubernetes::control_plane::StoreKind;
use ballast_e2e::kubernetes::{addons, operator};
use ballast_e2e::progress::Progress;
use ballast_e2e::up::cluster_options;
use ballast_e2e::wait::wait_for_blocking;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

/// Ends a wait that hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct World {
    pub cluster: Cluster,
    client: kube::Client,
    pub runtime: Runtime,
    /// Its tasks run in the cluster's network namespace, where Services and pods are reachable.
    pub inside: Runtime,
    /// None on a cluster that was running already.
    pub guard: Option<Guard>,
}

impl World {
    pub(crate) fn start() -> Result<Self> {
        let (runtime, progress) = (Runtime::new()?, Progress::new());
        tools::ensure(&["writer", "etcdctl"], &progress)?;
        let (guard, cluster) = if let Ok(name) = std::env::var("BALLAST_E2E_CLUSTER") {
            (None, Cluster::attach(&name)?)
        } else {
            let guard = Guard("scenarios".to_owned());
            let options = cluster_options(guard.0.clone(), StoreKind::from_environment()?);
            let cluster = runtime.block_on(Cluster::up(options, &progress))?;
            runtime.block_on(operator::install(&cluster, &progress))?;
            (Some(guard), cluster)
        };
        addons::apply(&cluster.kubeconfig(0), include_str!("policies.yaml"))?;
        operator::import_tool(&cluster, "writer")?;
        let namespace = cluster.namespace().path();
        let inside = Builder::new_multi_thread()
            .on_thread_start(move || netns::enter(&namespace).expect("the cluster is up"))
            .enable_all()
            .build()?;
        Ok(Self {
            client: runtime.block_on(cluster.client(0))?,
            cluster,
            runtime,
            inside,
            guard,
        })
    }

    /// Runs kubectl with the space-separated arguments in `line`.
    pub(crate) fn kubectl(&self, line: &str, input: &str) -> Result<String> {
        let arguments: Vec<&str> = line.split(' ').collect();
        addons::kubectl(&self.cluster.kubeconfig(0), &arguments, input)
    }

    /// Gets a path of the API server. Polling with kubectl would cost too much CPU.
    pub(crate) fn get_text(&self, path: &str) -> Result<String> {
        let request = http::Request::get(path).body(Vec::new())?;
        Ok(self.runtime.block_on(self.client.request_text(request))?)
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.get_text(path)?)?)
    }
}

/// Repeats `attempt` until it succeeds. A timeout reports its last error.
pub(crate) fn until<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for_blocking(what, TIMEOUT, || {
        attempt()
            .map(Some)
            .inspect_err(|_| std::thread::sleep(POLL_INTERVAL))
    })
}

/// The elements of a JSON array; none if it is absent.
pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A JSON string; empty if it is absent.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether a status has this condition with the value True.
pub(crate) fn is(status: &Value, condition: &str) -> bool {
    list(&status["conditions"])
        .iter()
        .any(|c| c["type"] == condition && c["status"] == "True")
}
