//! Lets up to 100,000 leases expire at once: revocation must be rate-limited and not delay puts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RangeRequest};
use ballast_e2e::load::{Kind, Measured, Plan, run};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait::{self, wait_for};

/// The number of leases, if the machine can grant them in time. All expire in the same second.
const LEASES_MAX: i64 = 100_000;
/// With fewer leases the test would not be meaningful.
const LEASES_MIN: i64 = 20_000;
/// Every tenth lease has a key, so that revocations also write.
const LEASES_PER_KEY: i64 = 10;
const GRANTERS: i64 = 64;
/// Granting stops after this time.
const GRANT_TIME_MAX: Duration = Duration::from_secs(60);
/// All leases expire this long after granting started.
const EXPIRY_TIME: Duration = Duration::from_secs(75);
/// How long the revocations are observed. They continue beyond that.
const OBSERVATION_TIME: Duration = Duration::from_secs(15);
const REVOKES_PER_SECOND_MAX: f64 = 1_000.0;
const PUT_INTERVAL: Duration = Duration::from_millis(4);

/// Grants the leases and returns their number.
async fn grant_all(server: &StoreServer) -> Result<i64> {
    let started = wait::now();
    let mut granters = Vec::new();
    for granter in 0..GRANTERS {
        let Client {
            mut lease, mut kv, ..
        } = server.client()?;
        granters.push(tokio::spawn(async move {
            let mut granted = 0;
            for id in (1..=LEASES_MAX).filter(|id| id % GRANTERS == granter) {
                if started.elapsed() > GRANT_TIME_MAX {
                    break;
                }
                let ttl = EXPIRY_TIME.saturating_sub(started.elapsed()).as_secs() as i64;
                lease.lease_grant(LeaseGrantRequest { ttl, id }).await?;
                granted += 1;
                if id % LEASES_PER_KEY == 0 {
                    let request = PutRequest {
                        key: format!("leased/{id:08}").into(),
                        lease: id,
                        ..PutRequest::default()
                    };
                    kv.put(request).await?;
                }
            }
            anyhow::Ok(granted)
        }));
    }
    let mut granted = 0;
    for granter in granters {
        granted += granter.await??;
    }
    Ok(granted)
}

async fn lease_count(client: &Client) -> Result<i64> {
    let answer = client
        .clone()
        .lease
        .lease_leases(LeaseLeasesRequest {})
        .await?
        .into_inner();
    Ok(answer.leases.len() as i64)
}

fn puts() -> Plan {
    Plan {
        kind: Kind::Put {
            prefix: "storm/".to_owned(),
            keys: 1_000,
            value: vec![b'v'; 256].into(),
        },
        period: PUT_INTERVAL,
    }
}

async fn measure(clients: &[Client], until: impl Future<Output = Result<()>>) -> Result<Measured> {
    let stop = Arc::new(AtomicBool::new(false));
    let plan = puts();
    let (measured, ended) = tokio::join!(run(clients, &plan, Arc::clone(&stop)), async {
        let ended = until.await;
        stop.store(true, Ordering::Release);
        ended
    });
    ended?;
    measured
}

fn print_latencies(what: &str, measured: &Measured) {
    say(&format!(
        "{what}: {} puts, p50 {:?}, p99 {:?}, slowest {:?}",
        measured.count(),
        measured.quantile(0.5),
        measured.quantile(0.99),
        measured.max()
    ));
}

async fn storm(program: &Program) -> Result<()> {
    let server = StoreServer::start(program, &[]).await?;
    let client = server.client()?;
    let clients = [server.client()?, server.client()?];
    let started = wait::now();
    let leases = grant_all(&server).await.context("grant all leases")?;
    say(&format!(
        "{leases} leases granted in {:?}",
        started.elapsed()
    ));
    ensure!(
        leases >= LEASES_MIN,
        "only {leases} leases were granted in time"
    );
    let quiet = measure(&clients, async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        Ok(())
    })
    .await?;
    print_latencies("quiet", &quiet);
    ensure!(lease_count(&client).await? == leases, "a lease ended early");

    wait_for(
        "the first lease expires",
        Duration::from_secs(100),
        || async { Ok((lease_count(&client).await? < leases).then_some(())) },
    )
    .await?;
    // Within a second all leases are due, far more than the rate limit allows. The measured time
    // includes both counts, which are slow on a loaded machine.
    let started = wait::now();
    let from = lease_count(&client).await?;
    let during = measure(&clients, async {
        tokio::time::sleep(OBSERVATION_TIME).await;
        Ok(())
    })
    .await?;
    let revoked = from - lease_count(&client).await?;
    let seconds = started.elapsed().as_secs_f64();
    print_latencies("storm", &during);
    let rate = revoked as f64 / seconds;
    say(&format!(
        "{revoked} revoked in {seconds:.1} s: {rate:.0} a second"
    ));
    ensure!(quiet.failed() + during.failed() == 0, "a put failed");
    // Revocations come in batches of half a second, so the period may include one batch more.
    ensure!(
        rate <= REVOKES_PER_SECOND_MAX + 500.0 / seconds,
        "revocations exceed the rate limit"
    );
    ensure!(rate > 300.0, "revocation does not keep up");
    let allowed = 4 * quiet.quantile(0.99) + Duration::from_millis(100);
    ensure!(
        during.quantile(0.99) <= allowed,
        "puts wait for revocations: allowed {allowed:?}"
    );

    // Only the keys of revoked leases are deleted.
    let answer = client
        .clone()
        .kv
        .range(RangeRequest {
            key: "leased/".into(),
            range_end: "leased0".into(),
            count_only: true,
            ..RangeRequest::default()
        })
        .await?
        .into_inner();
    let left = lease_count(&client).await?;
    ensure!(
        answer.count >= left / LEASES_PER_KEY - 1_000 && answer.count < leases / LEASES_PER_KEY,
        "{left} leases are left and {} keys",
        answer.count
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_leases_that_expire_together_do_not_delay_puts() {
    let program = Program::under_test().expect("the server under test is built");
    storm(&program)
        .await
        .expect("the server handles the expiries");
}
