//! Checks that jumps of the wall clock do not affect leases, which use the monotonic clock.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{
    DefragmentRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
};
use ballast_e2e::host::packages;
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;

const TTL_SECS: i64 = 12;
/// How late a lease may expire on a loaded machine. Far below the smallest jump of the clock.
const LATENESS_MAX: Duration = Duration::from_secs(30);

/// Shifts the server's wall clock by the offset in the file `clock`.
fn use_fake_clock(server: &mut StoreServer, clock: &Path) -> Result<()> {
    server.set_environment(
        "LD_PRELOAD",
        packages::libfaketime()?
            .to_str()
            .context("the path is not UTF-8")?,
    );
    server.set_environment(
        "FAKETIME_TIMESTAMP_FILE",
        clock.to_str().context("the path is not UTF-8")?,
    );
    server.set_environment("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    server.set_environment("FAKETIME_NO_CACHE", "1");
    Ok(())
}

async fn remaining(client: &Client, id: i64) -> Result<i64> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let answer = client.lease.clone().lease_time_to_live(request).await?;
    Ok(answer.into_inner().ttl)
}

/// etcd-io/etcd#12291, #13019.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_jumps_leaves_leases_alone() -> Result<()> {
    let program = Program::under_test()?;
    let mut server = StoreServer::prepare(&program, &[])?;
    let clock = server.folder().join("clock");
    let set = |offset: &str| std::fs::write(&clock, offset);
    set("+0")?;
    use_fake_clock(&mut server, &clock)?;
    server.restart().await?;
    let client = server.client()?;
    let granted = wait::now();
    let request = LeaseGrantRequest {
        ttl: TTL_SECS,
        id: 1,
    };
    client.lease.clone().lease_grant(request).await?;
    let answered = wait::now();
    let put = PutRequest {
        key: "leased".into(),
        lease: 1,
        ..PutRequest::default()
    };
    client.kv.clone().put(put).await?;
    for (after_secs, offset) in [(2, "-3600"), (5, "+3600"), (8, "+86400")] {
        let until = granted + Duration::from_secs(after_secs);
        while wait::now() < until {
            // The lease started between `granted` and `answered`, and its TTL is read between these
            // two clock readings.
            let most = TTL_SECS - answered.elapsed().as_secs() as i64 + 1;
            let left = remaining(&client, 1).await?;
            let least = TTL_SECS - granted.elapsed().as_secs() as i64 - 2;
            ensure!(
                (least..=most).contains(&left),
                "the TTL is {left} s, expected {least} to {most}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        set(offset)?;
        // Make the member log a line, stamped with its wall clock.
        let mut maintenance = client.maintenance.clone();
        maintenance.defragment(DefragmentRequest {}).await?;
    }
    wait::wait_for(
        "the lease expires",
        Duration::from_secs(TTL_SECS as u64) + LATENESS_MAX,
        || async {
            let get = RangeRequest {
                key: "leased".into(),
                ..RangeRequest::default()
            };
            let answer = client.kv.clone().range(get).await?.into_inner();
            Ok(answer.kvs.is_empty().then_some(()))
        },
    )
    .await?;
    let took = granted.elapsed();
    let ttl = Duration::from_secs(TTL_SECS as u64);
    ensure!(
        (ttl..ttl + LATENESS_MAX).contains(&took),
        "the lease expired after {took:?}"
    );
    // Verify that the member saw the jumps.
    let log = server.log();
    let hours: BTreeSet<&str> = log
        .split("\"ts\":\"")
        .filter_map(|line| line.get(..13))
        .collect();
    ensure!(hours.len() >= 4, "the log has only the hours {hours:?}");
    say(&format!(
        "hours in the member's log: {hours:?}; the lease ended after {took:?}"
    ));
    server.stop().await?;
    Ok(())
}
