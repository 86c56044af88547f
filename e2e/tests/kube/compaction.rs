//! Checks that three kube-apiservers on one store elect a single compactor.
//!
//! They compete by compare-and-swap on `compact_rev_key`. Its version must rise once per interval,
//! however many servers there are, and keep rising when the compactor is killed. Compacted
//! revisions must be unreadable.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options, api_server_name};
use ballast_e2e::kubernetes::control_plane::etcdctl;
use ballast_e2e::progress::Progress;
use ballast_e2e::wait::{now, wait_for};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, PostParams};

const BUDGET: Duration = Duration::from_mins(4);
const SERVERS: u16 = 3;
const INTERVAL: Duration = Duration::from_secs(10);

#[tokio::test]
async fn api_servers_compact_once_per_interval_and_replace_a_killed_compactor() -> Result<()> {
    let _guard = Guard("compaction".to_owned());
    tokio::time::timeout(BUDGET, run())
        .await
        .context("the test exceeded its time limit")?
}

async fn run() -> Result<()> {
    let mut options = Options::api_only("compaction", SERVERS)?;
    options.api_flags = vec![
        format!("--etcd-compaction-interval={}s", INTERVAL.as_secs()),
        // An API server logs its compactions at this level.
        "--vmodule=compact=4".to_owned(),
    ];
    let cluster = Cluster::up(options, &Progress::new()).await?;
    let old_page = begin_paging(&cluster).await?;
    let old_revision = revision(&cluster)?;

    // The servers start seconds apart, and must first learn the key's version.
    wait_for("the first compaction", 6 * INTERVAL, || async {
        Ok(compaction_counts(&cluster)?
            .iter()
            .any(|&count| count > 0)
            .then_some(()))
    })
    .await?;

    let before = compaction_counts(&cluster)?;
    let rises = observe(&cluster, 4 * INTERVAL).await?;
    ensure!(
        (3..=5).contains(&rises.len()),
        "in four intervals the version rose at {rises:?}"
    );
    for pair in rises.windows(2) {
        let gap = pair[1].saturating_sub(pair[0]);
        ensure!(
            gap >= INTERVAL.mul_f64(0.8) && gap <= INTERVAL.mul_f64(1.5),
            "the version rises at {rises:?}, not once per interval"
        );
    }
    let after = compaction_counts(&cluster)?;
    let active: Vec<u16> = (0..SERVERS)
        .filter(|&index| after[usize::from(index)] > before[usize::from(index)])
        .collect();
    let [compactor] = active[..] else {
        bail!("{active:?} compacted in the same four intervals")
    };

    ensure_compacted(&cluster, old_revision, &old_page, (compactor + 1) % SERVERS).await?;

    let version = compact_version(&cluster)?;
    cluster.process(&api_server_name(compactor))?.kill()?;
    wait_for("another server compacts", 4 * INTERVAL, || async {
        let others = compaction_counts(&cluster)?;
        let took_over = (0..SERVERS).any(|index| {
            index != compactor && others[usize::from(index)] > after[usize::from(index)]
        });
        Ok((took_over && compact_version(&cluster)? > version).then_some(()))
    })
    .await?;
    let rises = observe(&cluster, 3 * INTERVAL).await?;
    ensure!(
        (2..=4).contains(&rises.len()),
        "after the kill the version rose at {rises:?}"
    );
    Ok(())
}

/// Creates a few objects, reads their first page and returns the continue token.
async fn begin_paging(cluster: &Cluster) -> Result<String> {
    let objects: Api<ConfigMap> = Api::namespaced(cluster.client(0).await?, "kube-system");
    for index in 0..5 {
        let object = serde_json::json!({ "metadata": { "name": format!("page-{index}") } });
        let object = serde_json::from_value(object)?;
        wait_for(
            "the namespace accepts objects",
            Duration::from_secs(30),
            || async {
                Ok(objects
                    .create(&PostParams::default(), &object)
                    .await
                    .map(Some)?)
            },
        )
        .await?;
    }
    let page = objects.list(&ListParams::default().limit(2)).await?;
    page.metadata
        .continue_
        .context("the first page has no continue token")
}

/// Checks that an old revision is rejected by the store, and by an API server other than the
/// compactor.
async fn ensure_compacted(
    cluster: &Cluster,
    revision: i64,
    token: &str,
    server: u16,
) -> Result<()> {
    let read = etcdctl(
        cluster.namespace(),
        &[
            "get",
            "/registry/",
            "--prefix",
            "--limit=1",
            &format!("--rev={revision}"),
        ],
    );
    let error = format!("{:#}", read.err().context("an old revision was readable")?);
    ensure!(
        error.contains("required revision has been compacted"),
        "etcdctl says: {error}"
    );

    let objects: Api<ConfigMap> = Api::namespaced(cluster.client(server).await?, "kube-system");
    let parameters = ListParams::default().limit(2).continue_token(token);
    wait_for("the old page has expired", 2 * INTERVAL, || async {
        match objects.list(&parameters).await {
            Err(kube::Error::Api(status)) if status.code == 410 => Ok(Some(())),
            Err(other) => Err(other.into()),
            Ok(_) => Ok(None),
        }
    })
    .await
}

/// Polls the key for `time`, and returns the offsets at which its version rose.
async fn observe(cluster: &Cluster, time: Duration) -> Result<Vec<Duration>> {
    let start = now();
    let mut version = compact_version(cluster)?;
    let mut rises = Vec::new();
    while start.elapsed() < time {
        let seen = compact_version(cluster)?;
        if seen > version {
            ensure!(
                seen == version + 1,
                "the version went from {version} to {seen} at once"
            );
            rises.push(start.elapsed());
            version = seen;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(rises)
}

/// Counts the compactions in each API server's log.
fn compaction_counts(cluster: &Cluster) -> Result<Vec<usize>> {
    (0..SERVERS)
        .map(|index| {
            let log = cluster
                .state()
                .join("log")
                .join(format!("{}.log", api_server_name(index)));
            Ok(fs::read_to_string(&log)?
                .matches("etcd: compacted rev")
                .count())
        })
        .collect()
}

fn compact_version(cluster: &Cluster) -> Result<i64> {
    let answer = etcdctl(
        cluster.namespace(),
        &["get", "compact_rev_key", "--write-out=json"],
    )?;
    let answer: serde_json::Value = serde_json::from_str(&answer)?;
    Ok(answer["kvs"][0]["version"].as_i64().unwrap_or(0))
}

fn revision(cluster: &Cluster) -> Result<i64> {
    let answer = etcdctl(cluster.namespace(), &["get", "nothing", "--write-out=json"])?;
    let answer: serde_json::Value = serde_json::from_str(&answer)?;
    answer["header"]["revision"]
        .as_i64()
        .context("the response has no revision")
}
