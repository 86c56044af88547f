//! Measures a modest client's latency beside a flooding one, with and without `--client-share`.
//!
//! Promises: the flood has its own thread, connection and prefix, so the two clients queue together
//! only in the server and for the machine's cores. Latencies count from when a request was due.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::{PutRequest, RangeRequest};
use ballast_e2e::load::requests::{NO_AUTO_DEFRAG, fill, key, value};
use ballast_e2e::load::{Load, Measured, load_during, milliseconds};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use futures::future::join_all;
use tokio::sync::oneshot;

use crate::machine;
use crate::table::{figure, render};

const FLOOD_PREFIX: &str = "/flood/";
const FLOOD_END: &str = "/flood0";
const KEYS: u64 = 1_000;
const MODEST: Load = Load {
    prefix: "/modest/",
    keys: KEYS,
    period: Duration::from_millis(5),
};
/// Lets the flood's queues build up before the measurement.
const WARM_UP: Duration = Duration::from_millis(500);

/// Arguments of `ballast-bench shares`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Seconds for each of the six rows.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Concurrent puts of 1 KiB in the flood of writes.
    #[arg(long, default_value_t = 2_000)]
    puts: u64,
    /// Concurrent ranges of 1 MiB in the flood of reads.
    #[arg(long, default_value_t = 100)]
    lists: u64,
    /// The value of `--client-share` to compare with `off`. Both clients have the same address.
    #[arg(long, default_value = "by=prefix:1")]
    share: String,
}

/// How many requests of each kind are kept in flight.
#[derive(Clone, Copy)]
struct Flood {
    puts: u64,
    lists: u64,
}

/// Prints one row for each flood and setting. Fails if shares let a modest request fail.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = Program::under_test()?;
    say(&format!(
        "Measured with {}. Latencies are the modest client's, in milliseconds.\n",
        machine::describe(&program, &[])?
    ));
    let (mut rows, mut failed) = (Vec::new(), 0);
    for (name, puts, lists) in [
        ("none", 0, 0),
        ("puts", args.puts, 0),
        ("lists", 0, args.lists),
    ] {
        for share in ["off", &args.share] {
            let flag = format!("--client-share={share}");
            let server = StoreServer::start(&program, &[NO_AUTO_DEFRAG, &flag]).await?;
            for prefix in [FLOOD_PREFIX, MODEST.prefix] {
                fill(&server, prefix, 0..KEYS).await?;
            }
            let (stop, stopped) = oneshot::channel();
            let address = server.endpoint();
            let flood = tokio::task::spawn_blocking(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
                runtime.block_on(Flood { puts, lists }.send(&address, stopped))
            });
            tokio::time::sleep(WARM_UP).await;
            let ([put, get], _) = load_during(&[server.client()?], MODEST, async {
                // `load_during` adds the last second.
                tokio::time::sleep(Duration::from_secs(args.seconds - 1)).await;
                Ok(())
            })
            .await?;
            drop(stop);
            let ms = |measured: &Measured, rank| figure(milliseconds(measured.quantile(rank)));
            let rate = flood.await??;
            rows.push([
                name.to_owned(),
                share.to_owned(),
                ms(&put, 0.5),
                ms(&put, 0.99),
                ms(&get, 0.5),
                ms(&get, 0.99),
                format!("{rate:.0}"),
            ]);
            if share != "off" {
                failed += put.failed() + get.failed();
            }
        }
    }
    let header = [
        "flood",
        "`--client-share`",
        "put p50",
        "put p99",
        "get p50",
        "get p99",
        "flood requests/s",
    ];
    say(&render(header, rows));
    ensure!(failed == 0, "{failed} requests of the modest client failed");
    Ok(())
}

impl Flood {
    /// Floods until the sender of `stopped` is dropped. Returns the successful requests per second.
    async fn send(self, address: &str, stopped: oneshot::Receiver<()>) -> Result<f64> {
        let client = Client::connect(address).await?;
        let (succeeded, started) = (Cell::new(0_u64), wait::now());
        let worker = async |number| {
            let mut kv = client.kv.clone();
            let put = PutRequest {
                key: key(FLOOD_PREFIX, number % KEYS),
                value: value(),
                ..PutRequest::default()
            };
            let list = RangeRequest {
                key: FLOOD_PREFIX.into(),
                range_end: FLOOD_END.into(),
                ..RangeRequest::default()
            };
            loop {
                let is_ok = if number < self.puts {
                    kv.put(put.clone()).await.is_ok()
                } else {
                    kv.range(list.clone()).await.is_ok()
                };
                succeeded.set(succeeded.get() + u64::from(is_ok));
            }
        };
        futures::future::select(stopped, join_all((0..self.puts + self.lists).map(worker))).await;
        Ok(succeeded.get() as f64 / started.elapsed().as_secs_f64())
    }
}
