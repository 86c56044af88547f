//! Parses the command line of `ballast-bench`, whose results are in docs/benchmarks.
//!
//! Each command is a module. The harness runs the servers and generates the load, `cost` reads what
//! the servers use, and `table`, `machine` and `page` present the results.

mod apiserver;
mod application;
mod archive;
mod compare;
mod cost;
mod data_set;
mod deployed;
mod documents;
mod latency;
mod machine;
mod nodes;
mod page;
mod page_cache;
mod pods;
mod results;
mod shares;
mod slow;
mod svg;
mod table;
mod train;

use std::process::ExitCode;

use anyhow::Result;
use ballast_e2e::progress::say;
use clap::Parser;
use tokio::runtime::Runtime;

/// Measures the server at `$BALLAST_BIN`, or the release build, on this machine.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Measure the server under test against real etcd.
    Bench(compare::Args),
    /// Measure the archive: what a disaster loses, what archiving costs, how long a restore takes.
    BenchArchive(archive::Args),
    /// Measure the server against real etcd under the traffic that Kubernetes sends for N nodes.
    BenchNodes(nodes::Args),
    /// Measure what the server and real etcd serve with slow disks, links and name servers.
    BenchSlow(slow::Args),
    /// Compare request latency with real etcd's during compaction and defragmentation.
    Latency(latency::Args),
    /// Measure all that the page of results shows, and write that page and its chart.
    Results(results::Args),
    /// Measure one round for `results`.
    #[command(hide = true)]
    Round(results::round::Args),
    /// Measure a modest client beside a flood, with and without `--client-share`.
    Shares(shares::Args),
    /// Run the mix of requests on which the guided build is trained.
    Train,
}

fn main() -> ExitCode {
    match run(&Command::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(&format!("ballast-bench: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(command: &Command) -> Result<()> {
    match command {
        Command::Bench(args) => Runtime::new()?.block_on(compare::run(args)),
        Command::BenchArchive(args) => Runtime::new()?.block_on(Box::pin(archive::run(args))),
        Command::BenchNodes(args) => nodes::run(args),
        Command::BenchSlow(args) => slow::run(args),
        Command::Latency(args) => Runtime::new()?.block_on(latency::run(args)),
        Command::Results(args) => results::run(args),
        Command::Round(args) => results::round::run(args),
        Command::Shares(args) => Runtime::new()?.block_on(shares::run(args)),
        Command::Train => train::run(),
    }
}
