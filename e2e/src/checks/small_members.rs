//! Starts members with little memory, and checks that they keep to it and serve a small client.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;

use crate::servers::members::{Members, Setup};
use crate::servers::store_server::{Client, Program};
use crate::wait::now;

const LIMIT_MIB: u64 = 128;
/// The small client's lease lives this long without a renewal.
const GAP_MAX: Duration = Duration::from_secs(10);

/// Three members with the default budget for the limit. One that is some hundred writes behind gets
/// a snapshot.
pub async fn start() -> Result<Members> {
    let budget = format!("--memory-bytes={}", (LIMIT_MIB << 20) / 5 * 4);
    let flags = [
        &budget,
        "--quota-backend-bytes=8000000000",
        "--snapshot-count=200",
        "--snapshot-catchup-entries=200",
    ];
    Members::start(Setup::new(Program::under_test()?, &flags), 3).await
}

/// The most MiB that a started member holds, of the kind that a cgroup cannot reclaim. Fails above
/// the limit, and if a member has exited.
pub fn check_memory(members: &Members) -> Result<u64> {
    let mut most = 0;
    for member in members.iter().filter(|member| member.is_started()) {
        let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid()?))?;
        let line = (status.lines()).find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next());
        let kib = kib.with_context(|| format!("a member has exited:\n{}", member.log_tail()))?;
        let mib = kib.parse::<u64>()? / 1024;
        ensure!(mib <= LIMIT_MIB, "{} holds {mib} MiB", member.config().name);
        most = most.max(mib);
    }
    Ok(most)
}

/// Returns the highest memory that a member has had in this time.
pub async fn watch_memory(members: &Members, time: Duration) -> Result<u64> {
    let (started, mut peak) = (now(), 0);
    while started.elapsed() < time {
        peak = peak.max(check_memory(members)?);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(peak)
}

/// Writes a key of its lease and renews that, through each member in turn. Ends only if it is not
/// served for the life of the lease.
pub async fn small_client(endpoints: Vec<String>) -> Result<()> {
    let timeout = GAP_MAX / 4;
    let clients = endpoints.iter().map(|it| Client::with_timeout(it, timeout));
    let mut clients = clients.collect::<Result<Vec<_>>>()?;
    let (id, ttl) = (1, GAP_MAX.as_secs().cast_signed());
    let grant = pb::LeaseGrantRequest { ttl, id };
    clients[0].lease.lease_grant(grant).await?;
    let mut served = now();
    for mut client in clients.into_iter().cycle() {
        let round = async {
            let renewals = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
            let mut renewed = client.lease.lease_keep_alive(renewals).await?.into_inner();
            renewed.message().await?;
            let put = pb::PutRequest {
                key: "small".into(),
                lease: id,
                ..Default::default()
            };
            client.kv.put(put).await
        };
        let result = tokio::time::timeout(timeout, round).await;
        if matches!(result, Ok(Ok(_))) {
            served = now();
        }
        ensure!(
            served.elapsed() < GAP_MAX,
            "the small client is not served: {result:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
