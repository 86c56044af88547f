//! Measures put and get latency during compaction and defragmentation of a large store.
//!
//! ```text
//! each round: overwrite the keys 1.5 times | quiet | compaction | idle
//!                                          | quiet | defragmentation | idle
//! at the end: compact and defragment without load, also on etcd, and compare the file sizes
//! ```
//!
//! Promises: latencies count from when a request was due. Each run under maintenance is compared
//! with the quiet run just before it, or with the median of all quiet runs if that is lower.
//! `control.rs` decides which stalls are left out of that comparison.
//!
//! Not here: ratios to etcd under the same load (`kube.rs`).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_e2e::host::tools;
use ballast_e2e::load::requests::{NO_AUTO_DEFRAG, compact, current_revision, defragment, fill};
use ballast_e2e::load::{Load, Measured, load_during, milliseconds, quantile};
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::{Program, StoreServer};

use crate::control::{self, Span};
use crate::cost::{Cost, MIB, database_bytes, settle};
use crate::table::{bold_if, figure, render, rounds_passed};
use crate::{machine, page};

const PREFIX: &str = "/registry/pods/ns/";
const COMPACTION: &str = "compaction";
const DEFRAGMENTATION: &str = "defragmentation";
const LOAD_INTERVAL: Duration = Duration::from_millis(1);
/// Large enough for the default run, including the defragmented copy.
const QUOTA: &str = "--quota-backend-bytes=17179869184";
/// The run fails if the database exceeds etcd's by more than this factor.
const FILE_RATIO_MAX: f64 = 1.1;

/// Arguments of `ballast-bench latency`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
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
    /// Write the results to this Markdown page, even if they miss a limit.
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
    stalls: Stalls,
}

/// The control's stalls.
struct Stalls {
    /// All of these are left out of the quiet run, so that none makes the comparison easier.
    quiet: Vec<Span>,
    disturbed: Vec<Span>,
    /// Beside the idle server, in as much time as the disturbed run took.
    idle: Vec<Span>,
    /// Those of the disturbed run that are left out.
    excused: Vec<Span>,
}

impl Pair {
    /// Each kind of request with its disturbed results, and its baseline and its disturbed
    /// p99.9 without the machine's stalls.
    fn requests(&self, all: &[Self]) -> [(&str, &Measured, [f64; 2]); 2] {
        [(0, "put"), (1, "get")].map(|(index, kind)| {
            let quiet = |pair: &Self| p999(&pair.quiet[index], &pair.stalls.quiet);
            let baseline = baseline(quiet(self), all.iter().map(quiet).collect());
            let disturbed = &self.disturbed[index];
            (
                kind,
                disturbed,
                [baseline, p999(disturbed, &self.stalls.excused)],
            )
        })
    }

    fn violations(&self, all: &[Self], rise_max: f64) -> Vec<String> {
        let mut violations = Vec::new();
        for (request, disturbed, [quiet, judged]) in self.requests(all) {
            let rise = judged - quiet;
            if rise > rise_max || disturbed.failed > 0 {
                violations.push(format!(
                    "round {}, {}: p99.9 of {request}s rose by {rise:.1} ms and {} failed",
                    self.round, self.work, disturbed.failed
                ));
            }
        }
        violations
    }
}

/// A quiet run's p99.9, but at most the median of all. The backlog after a long stall is not left
/// out, and such a quiet run would let any rise pass.
fn baseline(own: f64, mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    own.min(all[(all.len() - 1) / 2])
}

/// Runs the rounds. Fails on a failed request, or if p99.9 or the file size exceeds its limit.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = Program::under_test()?;
    let setup = machine::describe(&program, &args.flag)?;
    let mut flags = vec![QUOTA, NO_AUTO_DEFRAG];
    flags.extend(args.flag.iter().map(String::as_str));
    let server = StoreServer::start(&program, &flags).await?;
    fill(&server, PREFIX, 0..args.keys).await?;
    let mut pairs = Vec::new();
    for round in 1..=args.pairs {
        let client = server.client()?;
        fill(&server, PREFIX, 0..args.keys).await?;
        fill(&server, PREFIX, 0..args.keys / 2).await?;
        let revision = current_revision(&client).await?;
        let compaction = compact(client.clone(), revision);
        pairs.push(pair(round, COMPACTION, args, &server, compaction).await?);
        let defragmentation = defragment(client);
        pairs.push(pair(round, DEFRAGMENTATION, args, &server, defragmentation).await?);
        let cost = Cost::of(server.pid()?)?;
        say(&format!(
            "memory {:.0} MiB, anonymous {:.0} MiB, peak {:.0} MiB",
            cost.rss as f64 / MIB,
            cost.anonymous as f64 / MIB,
            cost.rss_peak as f64 / MIB
        ));
    }
    let mut text = results(&pairs, args.rise);
    let violations = pairs
        .iter()
        .flat_map(|pair| pair.violations(&pairs, args.rise));
    let mut violations: Vec<String> = violations.collect();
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
    let page = args.write.as_deref();
    let conditions = wrap(&format!(
        "On {} keys. Bold figures are over the bound of {} ms.{}\n\n",
        figure(args.keys as f64),
        args.rise,
        page::conditions(page, &setup)
    ));
    page::write(page, "Results under maintenance", &(conditions + &text))?;
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

async fn pair(
    round: usize,
    work: &'static str,
    args: &Args,
    server: &StoreServer,
    operation: impl Future<Output = Result<()>>,
) -> Result<Pair> {
    let load = Load {
        prefix: PREFIX,
        keys: args.keys,
        period: LOAD_INTERVAL,
    };
    let pause = async |time| {
        tokio::time::sleep(time).await;
        Ok(())
    };
    let (folder, clients) = (server.folder(), &[server.client()?, server.client()?]);
    for client in clients {
        // Connect before the measurement starts.
        client.check_health().await?;
    }
    settle(server).await?;
    rustix::fs::syncfs(std::fs::File::open(folder)?)?;
    let quiet = Box::pin(load_during(
        clients,
        load,
        pause(Duration::from_secs(args.quiet)),
    ));
    let ((quiet, _), quiet_stalls) = control::beside(folder, quiet).await?;
    let disturbed = Box::pin(load_during(clients, load, operation));
    let ((disturbed, took), stalls) = control::beside(folder, disturbed).await?;
    settle(server).await?;
    let ((), idle) = control::beside(folder, pause(disturbed[0].elapsed)).await?;
    let requests = [&disturbed[0].requests[..], &disturbed[1].requests].concat();
    let pair = Pair {
        round,
        work,
        took,
        quiet,
        disturbed,
        stalls: Stalls {
            excused: control::excused(&stalls, &requests, idle.len()),
            quiet: quiet_stalls,
            disturbed: stalls,
            idle,
        },
    };
    say(&details(&pair));
    Ok(pair)
}

/// Compacts and defragments, then returns the database's allocated bytes.
async fn settled_file(server: &StoreServer) -> Result<u64> {
    let client = server.client()?;
    compact(client.clone(), current_revision(&client).await?).await?;
    defragment(client).await?;
    database_bytes(&server.data_dir())
}

/// The p99.9 in milliseconds, without the requests that met one of these stalls.
fn p999(measured: &Measured, stalls: &[Span]) -> f64 {
    milliseconds(quantile(
        &control::latencies_outside(&measured.requests, stalls),
        0.999,
    ))
}

/// The results as the page shows them.
fn results(pairs: &[Pair], rise_max: f64) -> String {
    let passed = [COMPACTION, DEFRAGMENTATION].map(|work| {
        let rounds = pairs.iter().filter(|pair| pair.work == work);
        let passed = rounds.map(|pair| pair.violations(pairs, rise_max).is_empty());
        [work.to_owned(), rounds_passed(passed)]
    });
    let header = [
        "round",
        "operation",
        "duration (s)",
        "rise of p99.9 (ms): puts",
        "gets",
        "the control's stalls: during the operation",
        "idle",
    ];
    let rounds = pairs.iter().map(|pair| {
        let [puts, gets] = pair.requests(pairs).map(|(_, _, [quiet, judged])| {
            bold_if(judged - quiet > rise_max, format!("{:.1}", judged - quiet))
        });
        [
            pair.round.to_string(),
            pair.work.to_owned(),
            figure(pair.took.as_secs_f64()),
            puts,
            gets,
            describe(&pair.stalls.disturbed),
            describe(&pair.stalls.idle),
        ]
    });
    let disturbed = || pairs.iter().flat_map(|pair| &pair.disturbed);
    let slowest = disturbed().map(Measured::max).max().unwrap_or_default();
    format!(
        "{}\n{}\nFailed requests: {}. The slowest request took {} ms.\n",
        render(["operation", "rounds passed"], passed),
        render(header, rounds),
        disturbed().map(|measured| measured.failed).sum::<usize>(),
        figure(milliseconds(slowest))
    )
}

/// What helps to find the cause of a rise. `max at` is when the slowest request was due.
fn details(pair: &Pair) -> String {
    let header = [
        "request",
        "quiet p99.9 (ms)",
        "p99.9",
        "p99.9 of all",
        "max of all",
        "max at (s)",
    ];
    let requests = pair.requests(std::slice::from_ref(pair));
    let rows = requests.map(|(request, disturbed, [quiet, judged])| {
        [
            request.to_owned(),
            figure(quiet),
            figure(judged),
            figure(p999(disturbed, &[])),
            figure(milliseconds(disturbed.max())),
            figure(disturbed.slowest_at.as_secs_f64()),
        ]
    });
    format!(
        "Round {}, {}. Stalls in the quiet run: {}. Left out of the operation: {}.\n\n{}",
        pair.round,
        pair.work,
        describe(&pair.stalls.quiet),
        describe(&pair.stalls.excused),
        render(header, rows)
    )
}

fn describe(stalls: &[Span]) -> String {
    match stalls.iter().map(control::length).max() {
        Some(longest) => format!("{}, up to {:.0} ms", stalls.len(), milliseconds(longest)),
        None => "0".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disturbed_quiet_run_does_not_raise_the_baseline() {
        let baselines = [116.0, 8.5].map(|own| baseline(own, vec![116.0, 8.5]));
        assert!(baselines.iter().all(|&it| it < 9.0), "{baselines:?}");
        assert!(baseline(5.0, vec![116.0, 8.5, 5.0]) < 6.0);
    }
}
