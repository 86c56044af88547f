//! Measures put and get latency during compaction and defragmentation of a large store.
//!
//! ```text
//! each round: overwrite the keys 1.5 times | quiet | compaction | quiet | defragmentation
//! at the end: compact and defragment without load, also on etcd, and compare the file sizes
//! ```
//!
//! Promises: latencies count from when a request was due. Each run under maintenance is compared
//! with the quiet run just before it, on the same data.
//!
//! Not here: ratios to etcd under the same load (`kube.rs`).

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::cost::{Cost, MIB, database_bytes};
use super::load::{Load, Measured, load_during, milliseconds};
use super::machine;
use super::requests::{NO_AUTO_DEFRAG, compact, current_revision, defragment, fill};
use super::table::figure;
use crate::host::tools;
use crate::markdown::{self, wrap};
use crate::progress::{Progress, say};
use crate::servers::store_server::{Client, Program, StoreServer};

const PREFIX: &str = "/registry/pods/ns/";
const LOAD_INTERVAL: Duration = Duration::from_millis(1);
/// Large enough for the default run, including the defragmented copy.
const QUOTA: &str = "--quota-backend-bytes=17179869184";
/// The run fails if the database exceeds etcd's by more than this factor.
const FILE_RATIO_MAX: f64 = 1.1;

/// Arguments of `ballast-e2e latency`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Keys of 1 KiB.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Number of rounds, each with one compaction and one defragmentation.
    #[arg(long, default_value_t = 3)]
    pairs: usize,
    /// Seconds of a quiet run.
    #[arg(long, default_value_t = 20)]
    quiet: u64,
    /// Milliseconds by which p99.9 may rise.
    #[arg(long, default_value_t = 10.0)]
    rise: f64,
    /// Skip the comparison with etcd's database size.
    #[arg(long)]
    without_etcd: bool,
    /// Write the results to this Markdown page, if they are within the limits.
    #[arg(long)]
    write: Option<PathBuf>,
    /// An extra flag for the server under test; may be repeated.
    #[arg(long)]
    flag: Vec<String>,
}

/// A run under maintenance and the quiet run before it, each with puts and gets.
struct Pair {
    round: usize,
    work: &'static str,
    took: Duration,
    quiet: [Measured; 2],
    disturbed: [Measured; 2],
}

impl Pair {
    /// Yields each kind of request with its quiet and its disturbed results.
    fn requests(&self) -> impl Iterator<Item = (&str, &Measured, &Measured)> {
        let kinds = ["put", "get"].into_iter().enumerate();
        kinds.map(|(index, kind)| (kind, &self.quiet[index], &self.disturbed[index]))
    }
}

/// Runs the rounds. Fails on a failed request, or if p99.9 or the file size exceeds its limit.
pub async fn run(args: &Args) -> Result<()> {
    let program = Program::under_test()?;
    let setup = machine::describe(&program, &args.flag)?;
    let mut flags = vec![QUOTA, NO_AUTO_DEFRAG];
    flags.extend(args.flag.iter().map(String::as_str));
    let server = StoreServer::start(&program, &flags).await?;
    fill(&server, PREFIX, 0..args.keys).await?;
    let mut pairs = Vec::new();
    for round in 1..=args.pairs {
        let clients = [server.client()?, server.client()?];
        fill(&server, PREFIX, 0..args.keys).await?;
        fill(&server, PREFIX, 0..args.keys / 2).await?;
        let revision = current_revision(&clients[0]).await?;
        let compaction = compact(clients[0].clone(), revision);
        pairs.push(pair(round, "compaction", args, &clients, compaction).await?);
        let defragmentation = defragment(clients[0].clone());
        pairs.push(pair(round, "defragmentation", args, &clients, defragmentation).await?);
        let cost = Cost::of(server.pid()?)?;
        say(&format!(
            "memory {:.0} MiB, anonymous {:.0} MiB, peak {:.0} MiB",
            cost.rss as f64 / MIB,
            cost.anonymous as f64 / MIB,
            cost.rss_peak as f64 / MIB
        ));
    }
    let mut text = table(&pairs);
    let mut violations = violations(&pairs, args.rise);
    let ours = settled_file(&server).await?;
    drop(server);
    if !args.without_etcd {
        tools::ensure(&["etcd"], &Progress::new())?;
        let etcd = StoreServer::start(&Program::etcd()?, &[QUOTA]).await?;
        fill(&etcd, PREFIX, 0..args.keys).await?;
        let theirs = settled_file(&etcd).await?;
        let ratio = ours as f64 / theirs as f64;
        if ratio > FILE_RATIO_MAX {
            violations.push(format!(
                "the database exceeds {FILE_RATIO_MAX} times etcd's"
            ));
        }
        let [ours, theirs] = [ours, theirs].map(|bytes| figure(bytes as f64 / MIB));
        text += &wrap(&format!(
            "\nAfter a final compaction and defragmentation the database takes {ours} MiB, \
             {ratio:.2} times etcd's {theirs} MiB for the same data.\n"
        ));
    }
    say(&text);
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    if let Some(path) = &args.write {
        let conditions = wrap(&format!(
            "Measured with {setup}, on {} keys. Latencies are in milliseconds, and `max at` is how \
             far into the operation the slowest request was due.\n\n",
            figure(args.keys as f64)
        ));
        markdown::update(path, |page| {
            markdown::with_section(page, "Results under maintenance", &(conditions + &text))
        })?;
    }
    Ok(())
}

async fn pair(
    round: usize,
    work: &'static str,
    args: &Args,
    clients: &[Client],
    operation: impl Future<Output = Result<()>>,
) -> Result<Pair> {
    let load = Load {
        prefix: PREFIX,
        keys: args.keys,
        period: LOAD_INTERVAL,
    };
    let (quiet, _) = load_during(clients, load, async {
        tokio::time::sleep(Duration::from_secs(args.quiet)).await;
        Ok(())
    })
    .await?;
    let (disturbed, took) = load_during(clients, load, operation).await?;
    let pair = Pair {
        round,
        work,
        took,
        quiet,
        disturbed,
    };
    say(table(std::slice::from_ref(&pair)).trim_end());
    Ok(pair)
}

/// Compacts and defragments, then returns the database's allocated bytes.
async fn settled_file(server: &StoreServer) -> Result<u64> {
    let client = server.client()?;
    compact(client.clone(), current_revision(&client).await?).await?;
    defragment(client).await?;
    database_bytes(&server.data_dir())
}

fn p999(measured: &Measured) -> f64 {
    milliseconds(measured.quantile(0.999))
}

fn violations(pairs: &[Pair], rise_max: f64) -> Vec<String> {
    let mut violations = Vec::new();
    for pair in pairs {
        for (request, quiet, disturbed) in pair.requests() {
            let rise = p999(disturbed) - p999(quiet);
            if rise > rise_max || disturbed.failed > 0 {
                violations.push(format!(
                    "round {}, {}: p99.9 of {request}s rose by {rise:.1} ms and {} failed",
                    pair.round, pair.work, disturbed.failed
                ));
            }
        }
    }
    violations
}

fn table(pairs: &[Pair]) -> String {
    let mut text = String::from(
        "| round | operation | duration (s) | request | quiet p99.9 | quiet max | p99.9 | max \
         | max at (s) | p99.9 rise |\n|---|---|---|---|---|---|---|---|---|---|\n",
    );
    for pair in pairs {
        for (request, quiet, disturbed) in pair.requests() {
            let _ = writeln!(
                text,
                "| {} | {} | {:.1} | {request} | {:.1} | {:.1} | {:.1} | {:.1} | {:.1} | {:.1} |",
                pair.round,
                pair.work,
                pair.took.as_secs_f64(),
                p999(quiet),
                milliseconds(quiet.max()),
                p999(disturbed),
                milliseconds(disturbed.max()),
                disturbed.slowest_at.as_secs_f64(),
                p999(disturbed) - p999(quiet)
            );
        }
    }
    text
}
