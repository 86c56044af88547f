//! Compares put and get latency with etcd's, while a large store compacts and defragments.
//!
//! ```text
//! each round, each store: overwrite the keys 1.5 times | quiet | compaction | defragmentation
//! at the end: compact and defragment without load, and compare the file sizes
//! ```
//!
//! Promises: latencies count from when a request was due, until its response or its failure. The
//! stores take turns, and each starts once the disk has settled.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::tools;
use ballast_e2e::load::requests::{NO_AUTO_DEFRAG, compact, defragment, fill};
use ballast_e2e::load::{Load, Measured, load_during, milliseconds, quantile};
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use clap::value_parser;

use crate::cost::{database_mib, settle};
use crate::table::{Metric, Results, Samples, Table, figure};
use crate::{machine, page, page_cache};

const PREFIX: &str = "/registry/pods/ns/";
const LOAD_INTERVAL: Duration = Duration::from_millis(1);
/// Large enough for the default run, including the defragmented copy.
const QUOTA: &str = "--quota-backend-bytes=17179869184";

/// The workloads of each phase: its puts, and its gets.
const QUIET: [&str; 2] = ["quiet: puts", "quiet: gets"];
const COMPACTION: [&str; 2] = ["compaction: puts", "compaction: gets"];
const DEFRAGMENTATION: [&str; 2] = ["defragmentation: puts", "defragmentation: gets"];
const DATABASE: &str = "database";

/// The highest ratios to etcd that pass.
const BOUNDS: [(&str, Metric, f64); 3] = [
    (COMPACTION[0], Metric::P999, 0.5),
    (DEFRAGMENTATION[0], Metric::P999, 0.1),
    (DATABASE, Metric::Defragmented, 1.1),
];

/// Arguments of `ballast-bench latency`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keys of 1 KiB.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Number of rounds, each with one compaction and one defragmentation.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    pairs: u64,
    /// Seconds of a quiet run.
    #[arg(long, default_value_t = 10)]
    quiet: u64,
    /// Also fail if p99.9 rises by more than this many milliseconds over the quiet run.
    #[arg(long)]
    rise: Option<f64>,
    /// Run only the server under test.
    #[arg(long)]
    without_etcd: bool,
    /// Write the results to this Markdown page, even if they miss a bound.
    #[arg(long)]
    write: Option<PathBuf>,
    /// An extra flag for the server under test; may be repeated.
    #[arg(long)]
    flag: Vec<String>,
}

/// Runs the rounds. Fails on a failed request of the server under test, or on a missed bound.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = Program::under_test()?;
    let mut setup = machine::describe(&program, &args.flag)?;
    page_cache::prepare();
    let mut flags = vec![QUOTA, NO_AUTO_DEFRAG];
    flags.extend(args.flag.iter().map(String::as_str));
    let mut servers = [None, Some(StoreServer::start(&program, &flags).await?)];
    if !args.without_etcd {
        tools::ensure(&["etcd"], &Progress::new())?;
        let etcd = Program::etcd()?;
        setup = format!("etcd {} and {setup}", machine::etcd_version(&etcd)?);
        servers[0] = Some(StoreServer::start(&etcd, &[QUOTA]).await?);
    }
    let mut table = Table::default();
    for round in 1..=args.pairs {
        let mut results = [Results::new(), Results::new()];
        for ((name, server), results) in ["etcd", "Ballast"].iter().zip(&servers).zip(&mut results)
        {
            let Some(server) = server else { continue };
            say(&format!("round {round}, {name}:"));
            let measured = Box::pin(measure_round(round, args, server)).await;
            *results = measured.with_context(|| format!("round {round}, {name}"))?;
            for (workload, samples) in &*results {
                say(&format!("    {workload}: {samples}"));
            }
        }
        table.rounds.push(results);
    }
    let misses = misses(&table, args.rise);
    let verdict = match misses.as_slice() {
        [] => "No bound is missed.".to_owned(),
        misses => format!("**Missed:** {}.", misses.join("; ")),
    };
    let text = wrap(&format!(
        "On {} keys, in {} rounds. Measured with {setup}. {verdict}\n\n",
        figure(args.keys as f64),
        args.pairs,
    )) + &table.markdown("etcd");
    say(&text);
    page::write(args.write.as_deref(), "Results under maintenance", &text)?;
    ensure!(misses.is_empty(), "{}", misses.join("; "));
    Ok(())
}

async fn measure_round(round: u64, args: &Args, server: &StoreServer) -> Result<Results> {
    if round == 1 {
        fill(server, PREFIX, 0..args.keys).await?;
    }
    fill(server, PREFIX, 0..args.keys).await?;
    fill(server, PREFIX, 0..args.keys / 2).await?;
    let client = server.client()?;
    let revision = client.current_revision().await?;

    let cached = page_cache::lock(&[server.data_dir()]).await;
    let pause = async {
        tokio::time::sleep(Duration::from_secs(args.quiet)).await;
        Ok(())
    };
    let (quiet, _) = under_load(server, args.keys, pause).await?;
    let compaction = under_load(server, args.keys, compact(client.clone(), revision)).await?;
    // A defragmentation replaces the file, and the lock would hold on to the old one.
    drop(cached);
    let defragmentation = under_load(server, args.keys, defragment(client.clone())).await?;

    let mut results: Results = QUIET.into_iter().zip(quiet.each_ref().map(tail)).collect();
    for (names, (measured, took)) in [(COMPACTION, compaction), (DEFRAGMENTATION, defragmentation)]
    {
        let [mut puts, gets] = [0, 1].map(|kind| {
            let mut samples = tail(&measured[kind]);
            samples.set(Metric::TailRise, p999(&measured[kind]) - p999(&quiet[kind]));
            samples.set(Metric::Max, wait_ms(&measured[kind], 1.0));
            samples
        });
        puts.set(Metric::Seconds, took.as_secs_f64());
        results.extend(names.into_iter().zip([puts, gets]));
    }
    if round == args.pairs {
        compact(client.clone(), client.current_revision().await?).await?;
        defragment(client).await?;
        let size = Samples::of(Metric::Defragmented, database_mib(server)?);
        results.push((DATABASE, size));
    }
    Ok(results)
}

/// Returns the puts and the gets that were due while `work` ran, and its duration.
async fn under_load(
    server: &StoreServer,
    keys: u64,
    work: impl Future<Output = Result<()>>,
) -> Result<([Measured; 2], Duration)> {
    let load = Load {
        prefix: PREFIX,
        keys,
        period: LOAD_INTERVAL,
    };
    let clients = [server.client()?, server.client()?];
    for client in &clients {
        // Connect before the measurement starts.
        client.check_health().await?;
    }
    settle(server).await?;
    rustix::fs::syncfs(std::fs::File::open(server.folder())?)?;
    Box::pin(load_during(&clients, load, work)).await
}

fn wait_ms(measured: &Measured, share: f64) -> f64 {
    milliseconds(quantile(&measured.waits(), share))
}

fn p999(measured: &Measured) -> f64 {
    wait_ms(measured, 0.999)
}

/// A quick failure lowers p99.9, so the failures stand beside it.
fn tail(measured: &Measured) -> Samples {
    let mut samples = Samples::of(Metric::P999, p999(measured));
    if measured.failed() > 0 {
        samples.set(Metric::Failed, measured.failed() as f64);
    }
    samples
}

/// What the server under test has missed. Bounds apply to medians, and failures to every round.
fn misses(table: &Table, rise_max: Option<f64>) -> Vec<String> {
    let mut misses = Vec::new();
    for (workload, metric, bound) in BOUNDS {
        let [etcd, ballast] = table.spreads(workload, metric);
        let ratio = ballast.median / etcd.median;
        if ratio > bound {
            let metric = metric.name();
            misses.push(format!(
                "{workload}, {metric} is {ratio:.2} of etcd's, above {bound}"
            ));
        }
    }
    for workload in [QUIET, COMPACTION, DEFRAGMENTATION].concat() {
        let [[_, failed], [_, rise]] =
            [Metric::Failed, Metric::TailRise].map(|metric| table.spreads(workload, metric));
        if failed.max > 0.0 {
            misses.push(format!("{workload}, {} failed in a round", failed.max));
        }
        if rise_max.is_some_and(|bound| rise.median > bound) {
            misses.push(format!("{workload}, p99.9 rose by {:.1} ms", rise.median));
        }
    }
    misses
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One round for each pair of etcd's and Ballast's values.
    fn table(workload: &'static str, metric: Metric, rounds: &[[Option<f64>; 2]]) -> Table {
        let results = |value: Option<f64>| {
            Vec::from_iter(value.map(|value| (workload, Samples::of(metric, value))))
        };
        Table {
            rounds: rounds.iter().map(|round| round.map(results)).collect(),
            together: false,
        }
    }

    #[test]
    fn the_medians_are_compared_and_one_stall_decides_nothing() {
        let missed = |ballast: [f64; 3]| {
            let rounds = ballast.map(|value| [Some(100.0), Some(value)]);
            misses(&table(COMPACTION[0], Metric::P999, &rounds), None)
        };
        assert_eq!(missed([40.0, 900.0, 50.0]), [""; 0]);
        assert_eq!(
            missed([40.0, 900.0, 60.0]),
            ["compaction: puts, p99.9 is 0.60 of etcd's, above 0.5"]
        );
    }

    #[test]
    fn only_failures_of_the_server_under_test_count() {
        let missed = |round| misses(&table(QUIET[1], Metric::Failed, &[round, [None; 2]]), None);
        assert_eq!(missed([Some(7.0), None]), [""; 0]);
        assert_eq!(
            missed([None, Some(7.0)]),
            ["quiet: gets, 7 failed in a round"]
        );
    }

    #[test]
    fn a_rise_is_judged_only_on_request() {
        let table = table(COMPACTION[1], Metric::TailRise, &[[None, Some(12.0)]]);
        assert_eq!(misses(&table, None), [""; 0]);
        assert_eq!(misses(&table, Some(10.0)).len(), 1);
    }
}
