//! Measures latency and CPU at a fixed request rate.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_e2e::load::{self, Kind, Plan};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use bytes::Bytes;

use crate::cost::Cost;
use crate::table::{Metric, Samples};

/// Describes the rows on the results page.
pub(crate) const METHOD: &str = "\
Requests leave at a fixed rate for 6 s over 8 connections, for 1,000 keys with values of 256 bytes.
Gets are linearizable. Latency counts from when a request was due.";

/// Each row's name, its requests per second, and whether they are gets rather than puts.
pub(crate) const ROWS: [(&str, u32, bool); 2] = [
    ("open-put-2000/s", 2_000, false),
    ("open-get-4000/s", 4_000, true),
];
const DURATION: Duration = Duration::from_secs(6);
const CONNECTIONS: usize = 8;

/// Writes 1,000 keys to a new server, then measures `rate` gets or puts per second.
pub(crate) async fn measure(
    program: &Program,
    flags: &[&str],
    rate: u32,
    reads: bool,
) -> Result<Samples> {
    let server = StoreServer::start(program, flags).await?;
    let clients = (0..CONNECTIONS)
        .map(|_| server.client())
        .collect::<Result<Vec<_>>>()
        .context("connect")?;
    let prefix = "/registry/open/".to_owned();
    let (keys, value) = (1_000, Bytes::from(vec![b'v'; 256]));
    let fill = Plan {
        kind: Kind::Put {
            prefix: prefix.clone(),
            keys,
            value: value.clone(),
        },
        period: Duration::from_millis(1),
    };
    load::run_for(&clients, &fill, Duration::from_millis(1_200)).await?;
    let kind = if reads {
        Kind::Get { prefix, keys }
    } else {
        Kind::Put {
            prefix,
            keys,
            value,
        }
    };
    let plan = Plan {
        kind,
        period: Duration::from_secs(1) / rate,
    };
    let before = Cost::of(server.pid()?)?;
    let measured = load::run_for(&clients, &plan, DURATION).await?;
    let after = Cost::of(server.pid()?)?;
    if measured.failed() > 0 {
        bail!(
            "{} of {} requests failed",
            measured.failed(),
            measured.count() + measured.failed()
        );
    }
    let mut samples = Samples::default();
    samples.set(Metric::P50, measured.quantile(0.5).as_secs_f64() * 1e3);
    samples.set(Metric::P99, measured.quantile(0.99).as_secs_f64() * 1e3);
    samples.set_costs(before, after, measured.count() as u64, true);
    Ok(samples)
}
