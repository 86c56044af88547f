//! Benchmarks a cluster on one machine: etcd's workloads, failover and a learner's catch-up.
//!
//! Promises: costs are summed over all members. A workload of etcd's tool fails if the leader
//! changes during it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::load::milliseconds;
use ballast_e2e::servers::members::Members;
use ballast_e2e::servers::store_server::Client;
use ballast_e2e::wait;

use super::learner;
use super::tool::{self, Workload};
use crate::cost::Cost;
use crate::table::{Metric, Results, Samples};

/// Describes the row `range-linearizable-followers` on the results page.
pub(crate) const FOLLOWER_READS_METHOD: &str = "\
The workload `range-linearizable`, sent to the followers only.";

/// Describes the row `failover` on the results page.
pub(crate) const FAILOVER_METHOD: &str = "\
The leader is killed ten times. Each time counts from SIGKILL until a put through another member
succeeds. An attempt times out after 500 ms.";

pub(crate) const FAILOVER: &str = "failover";
/// How many leaders are killed.
const FAILOVERS: u64 = 10;
/// A write is abandoned and retried after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between all members serving and the next kill.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);
/// The row that sends `range-linearizable` to the followers only.
pub(crate) const FOLLOWER_READS: &str = "range-linearizable-followers";

/// Runs any row but `failover` on a new cluster.
pub(crate) async fn measure(mut members: Members, name: &str, divide: u64) -> Result<Samples> {
    if name == learner::ROW {
        learner::fill(&members, divide).await?;
        return learner::measure(&mut members, divide).await;
    }
    tokio::time::sleep(tool::IDLE_TIME).await;
    let leader = members.leader().await?;
    let followers_only = name == FOLLOWER_READS;
    let workload = Workload::named(name.trim_end_matches("-followers"))
        .with_context(|| format!("unknown row {name}"))?;
    let endpoints: Vec<String> = (members.present().into_iter())
        .filter(|&index| !followers_only || index != leader)
        .map(|index| members.all[index].server.endpoint())
        .collect();
    let term = members.status(leader).await?.raft_term;
    let before = cost(&members)?;
    let (total, mut samples) = tool::run_tool(&endpoints.join(","), workload, divide).await?;
    samples.set_costs(before, cost(&members)?, total, workload.cpu_per_thousand);
    let after = members.status(leader).await?.raft_term;
    ensure!(
        after == term,
        "the leader changed: term {term}, then {after}"
    );
    Ok(samples)
}

/// Sums the costs of all members.
fn cost(members: &Members) -> Result<Cost> {
    let pids = members.all.iter().map(|member| member.server.pid());
    Cost::sum(&pids.collect::<Result<Vec<_>>>()?)
}

/// Kills the leaders of etcd's cluster and of Ballast's in turn, while both clusters run.
pub(crate) async fn failovers(mut clusters: [Members; 2], divide: u64) -> Result<[Results; 2]> {
    let mut times = [Vec::new(), Vec::new()];
    for number in 0..(FAILOVERS / divide).max(3) {
        for (side, store) in ["etcd", "Ballast"].into_iter().enumerate() {
            let took = failover(&mut clusters[side], number).await;
            times[side].push(took.with_context(|| format!("failover {number} of {store}"))?);
        }
    }
    Ok(times.map(|mut times| {
        times.sort_unstable();
        let mut samples = Samples::of(Metric::P50, milliseconds(times[times.len() / 2]));
        samples.set(Metric::Max, milliseconds(times[times.len() - 1]));
        vec![(FAILOVER, samples)]
    }))
}

/// Kills the leader and returns the time until a write succeeds.
async fn failover(members: &mut Members, number: u64) -> Result<Duration> {
    members.wait_healthy(HEALTHY_TIMEOUT).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let leader = members.leader().await?;
    let others: Vec<Client> = (members.present().into_iter())
        .filter(|&index| index != leader)
        .map(|index| members.client(index))
        .collect::<Result<_>>()?;
    for client in &others {
        // Connect before the measurement starts.
        put(client, number).await?;
    }
    members.all[leader].kill()?;
    let started = wait::now();
    let mut attempts = tokio::task::JoinSet::new();
    for client in others {
        let client = Arc::new(client);
        attempts.spawn(async move {
            loop {
                let attempt = tokio::time::timeout(ATTEMPT_TIMEOUT, put(&client, number)).await;
                if matches!(attempt, Ok(Ok(()))) {
                    return started.elapsed();
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }
    let first = tokio::time::timeout(WRITE_TIMEOUT, attempts.join_next()).await;
    let took = first
        .context("no write succeeded after the leader was killed")?
        .context("the cluster has no other member")??;
    attempts.abort_all();
    members.all[leader].server.spawn()?;
    Ok(took)
}

async fn put(client: &Client, number: u64) -> Result<()> {
    let request = pb::PutRequest {
        key: "failover".into(),
        value: number.to_string().into(),
        ..pb::PutRequest::default()
    };
    client.kv.clone().put(request).await?;
    Ok(())
}
