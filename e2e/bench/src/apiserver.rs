//! Runs the parts of the benchmark that need a real kube-apiserver, and therefore root.
//!
//! kube-apiserver serves a LIST from its cache once the cache's watch has reached the store's
//! revision. While only other kinds are written, that takes a progress response: the row
//! `apiserver-list` measures this wait.

use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::RangeRequest;
use ballast_e2e::diff::prefix_end;
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options};
use ballast_e2e::kubernetes::control_plane::{self, StoreKind};
use ballast_e2e::kubernetes::forward;
use ballast_e2e::load::{milliseconds, quantile};
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait;
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use http::Method;
use serde_json::{Value, json};

use crate::application::{self, send};
use crate::deployed;
use crate::table::{Metric, Results, Samples};

/// Describes the row `apiserver-list` on the results page.
pub(crate) const METHOD: &str = "\
A real kube-apiserver serves 200 consistent LISTs of 10 ConfigMaps, 0 to 100 ms apart, while 50
Secrets a second are created. It has the endpoints of three members, which run without TLS.";

const QUIET_PATH: &str = "/api/v1/namespaces/bench/configmaps";
const QUIET_OBJECTS: usize = 10;
const BUSY_PATH: &str = "/api/v1/namespaces/bench/secrets";
/// 50 writes a second.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const LISTS: u64 = 200;
/// Not counted: the API server is still busy with its start.
const WARM_UP_LISTS: u64 = 20;
/// The pause between lists. The API server requests progress at most every 100 ms, so the wait
/// depends on when it last did. Lists arrive evenly over that interval, as in a cluster with many
/// readers. A single reader with longer pauses does not wait on either store.
const PAUSE_MS: std::ops::Range<u64> = 0..100;
const APPLICATIONS: u64 = 500;
const CONCURRENT_APPLICATIONS: usize = 8;

/// Times consistent lists of an unchanging kind while another kind is written.
pub(crate) async fn quiet_list(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let store = if program.is_etcd() {
        StoreKind::Etcd
    } else {
        StoreKind::Ballast(program.path.clone())
    };
    let options = Options {
        store,
        store_members: 3,
        store_flags: deployed::flags(program, flags),
        ..Options::api_only("bench", 1)?
    };
    let (_guard, cluster) = start_with(options).await?;
    let (reader, writer) = (cluster.client(0).await?, cluster.client(0).await?);
    let namespace = json!({"metadata": {"name": "bench"}});
    send(&writer, Method::POST, "/api/v1/namespaces", &namespace).await?;
    let object = json!({"metadata": {"generateName": "object-"}, "data": {"key": "dmFsdWU="}});
    for _ in 0..QUIET_OBJECTS {
        send(&writer, Method::POST, QUIET_PATH, &object).await?;
    }
    let (started, mut writes) = (wait::now(), 0);
    let writing = async {
        let mut ticks = tokio::time::interval(WRITE_INTERVAL);
        loop {
            ticks.tick().await;
            match send(&writer, Method::POST, BUSY_PATH, &object).await {
                Ok(_) => writes += 1,
                Err(error) => return error,
            }
        }
    };
    let mut samples = tokio::select! {
        samples = time_lists(divide, async || list(&reader).await) => samples?,
        error = writing => return Err(error),
    };
    samples.set(
        Metric::Writes,
        f64::from(writes) / started.elapsed().as_secs_f64(),
    );
    Ok(vec![("apiserver-list", samples)])
}

/// Calls `list`, which returns its own latency, after random pauses. Returns the p50 and the p90.
pub(crate) async fn time_lists(
    divide: u64,
    mut list: impl AsyncFnMut() -> Result<Duration>,
) -> Result<Samples> {
    let mut times = Vec::new();
    for number in 0..WARM_UP_LISTS + (LISTS / divide).max(20) {
        tokio::time::sleep(Duration::from_millis(rand::random_range(PAUSE_MS))).await;
        let took = list().await?;
        if number >= WARM_UP_LISTS {
            times.push(took);
        }
    }

    times.sort_unstable();
    let mut samples = Samples::of(Metric::P50, milliseconds(quantile(&times, 0.5)));
    samples.set(Metric::P90, milliseconds(quantile(&times, 0.9)));
    Ok(samples)
}

async fn list(client: &kube::Client) -> Result<Duration> {
    let started = wait::now();
    let text = client
        .request_text(http::Request::get(QUIET_PATH).body(Vec::new())?)
        .await?;
    let took = started.elapsed();

    let list: Value = serde_json::from_str(&text)?;
    ensure!(
        list["items"].as_array().map(Vec::len) == Some(QUIET_OBJECTS),
        "expected {QUIET_OBJECTS} items: {text}"
    );
    Ok(took)
}

/// The keys and values that kube-apiserver stores for a cluster of many applications, in the order
/// in which it wrote them.
pub(crate) async fn stored_objects(divide: u64) -> Result<Vec<(Bytes, Bytes)>> {
    let (_guard, cluster) = start("bench", StoreKind::Etcd).await?;
    let client = cluster.client(0).await?;
    stream::iter((0..APPLICATIONS.div_ceil(divide)).map(Ok))
        .try_for_each_concurrent(CONCURRENT_APPLICATIONS, |number| {
            application::create(&client, number)
        })
        .await?;
    let request = RangeRequest {
        key: "/".into(),
        range_end: prefix_end(b"/"),
        ..RangeRequest::default()
    };
    let mut stored = store_client(&cluster)?
        .kv
        .range(request)
        .await?
        .into_inner()
        .kvs;
    stored.sort_by_key(|kv| kv.mod_revision);
    let bytes: usize = stored.iter().map(|kv| kv.value.len()).sum();
    say(&format!(
        "kube-apiserver stored {} objects of {bytes} bytes",
        stored.len()
    ));
    Ok(stored.into_iter().map(|kv| (kv.key, kv.value)).collect())
}

/// Returns a client of the store behind the cluster's kube-apiserver.
pub(crate) fn store_client(cluster: &Cluster) -> Result<Client> {
    let store = control_plane::store_address(0);
    let (_, forwarded) = forward::start(cluster.state(), "door-store", cluster.namespace(), store)?;
    Client::at(&forwarded.to_string())
}

/// Starts a kube-apiserver on a store, in a cluster of this name that ends with the guard.
pub(crate) async fn start(name: &str, store: StoreKind) -> Result<(Guard, Cluster)> {
    let options = Options {
        store,
        ..Options::api_only(name, 1)?
    };
    start_with(options).await
}

async fn start_with(options: Options) -> Result<(Guard, Cluster)> {
    Ok((
        Guard(options.name.clone()),
        Box::pin(Cluster::up(options, &Progress::new())).await?,
    ))
}
