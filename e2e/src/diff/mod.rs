//! Runs the same script on etcd, the server under test and a model, and compares every response.
//!
//!     script (seed) --op--> etcd, server, model --text--> equal?
//!
//! Promises: responses are compared as `perform` and `watch` normalize them. HashKV and the whole
//! keyspace are compared at the end of a script, and again after SIGKILL and after SIGTERM. A
//! failure names the seed and the operation. Without etcd ([`run_seed_alone`]) the model is the
//! only reference. etcd alone may leave the leases out of a range with `keys_only`.
//!
//! Not here: the scripts (`script`, `edges`).

pub mod counts;
pub mod edges;
pub mod empty_end;
pub mod model;
pub mod op;
pub mod perform;
pub mod script;
pub mod watch;

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::time::timeout;

use crate::host::tools;
use crate::progress::{Progress, say};
use crate::servers::store_server::{Client, Program, StoreServer};
use crate::wait;

pub use counts::Counts;
use model::Model;
pub use op::prefix_end;
use op::{Op, REQUEST_BYTES_MAX, TXN_OPS_MAX};
use perform::{Answer, perform};
use script::Script;
use watch::Plan;

/// The time limit of one operation, long enough for a loaded machine.
const OP_TIMEOUT: Duration = Duration::from_mins(1);
/// A run of at least this many operations must pass [`Counts::check`].
const FULL_OPS: usize = 100_000;
/// Requests and responses are truncated to this length in reports.
const TEXT_BYTES_MAX: usize = 6_000;

/// Arguments of `ballast-e2e diff`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of random scripts, in addition to the script of edge cases.
    #[arg(long, default_value_t = 5)]
    seeds: u64,
    /// Operations per random script.
    #[arg(long, default_value_t = 500)]
    ops: usize,
    /// The first seed; by default `BALLAST_SEED` chooses it.
    #[arg(long)]
    seed: Option<u64>,
    /// Scripts to run concurrently. A single one mostly waits for starts and fsyncs.
    #[arg(long, default_value_t = 6)]
    jobs: usize,
    /// Skip the script of edge cases.
    #[arg(long)]
    without_edges: bool,
    /// Stop at the first script that differs.
    #[arg(long)]
    fail_fast: bool,
    /// Continue a script until this many responses differ. Later differences may follow from the
    /// first.
    #[arg(long, default_value_t = 1)]
    differences: usize,
    /// The storage engine of the server under test; its own default when absent.
    #[arg(long)]
    engine: Option<String>,
    /// An extra flag for the server under test; may be repeated.
    #[arg(long)]
    flag: Vec<String>,
}

/// Runs the scripts that the command line selects.
pub async fn run(args: &Args) -> Result<()> {
    let first = args.seed.unwrap_or_else(ballast_testkit::seed::one);
    let mut flags = args.flag.clone();
    flags.extend(args.engine.iter().map(|e| format!("--storage-engine={e}")));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    tools::ensure(&["etcd"], &Progress::new())?;
    let program = Program::under_test()?;
    let started = wait::now();
    let edges = (!args.without_edges).then_some(None);
    let scripts = edges
        .into_iter()
        .chain((first..first + args.seeds).map(Some));
    let total = args.seeds + u64::from(!args.without_edges);
    let mut running = futures::stream::iter(scripts)
        .map(|seed| {
            let (program, flags) = (&program, &flags);
            async move {
                let outcome = match seed {
                    None => run_with_etcd(program, flags, args.differences, None).await,
                    Some(seed) => {
                        let script = Some((seed, args.ops));
                        run_with_etcd(program, flags, args.differences, script).await
                    }
                };
                let name = seed.map_or("edges".to_owned(), |seed| format!("seed {seed}"));
                (name, outcome)
            }
        })
        .buffer_unordered(args.jobs.max(1));
    let (mut counts, mut failed) = (Counts::default(), 0);
    while let Some((name, outcome)) = running.next().await {
        match outcome {
            Ok(script_counts) => {
                say(&format!("{name}: no difference"));
                counts.merge(script_counts);
            }
            Err(error) => {
                failed += 1;
                // The message begins with the script's name.
                say(&format!("{error:#}"));
                if args.fail_fast {
                    break;
                }
            }
        }
    }
    for line in counts.lines() {
        say(&line);
    }
    let passed = total - failed;
    let secs = started.elapsed().as_secs();
    say(&format!("{passed} passed, {failed} failed in {secs} s"));
    if failed > 0 {
        bail!("{failed} of {total} scripts differ");
    }
    if args.seeds as usize * args.ops >= FULL_OPS {
        counts.check()?;
    }
    Ok(())
}

/// Runs a random script on `program` and on etcd. An error names the seed and the operation.
pub async fn run_seed(program: &Program, flags: &[&str], seed: u64, ops: usize) -> Result<Counts> {
    run_with_etcd(program, flags, 1, Some((seed, ops))).await
}

/// Runs the edge cases on `program` and on etcd.
pub async fn run_edges(program: &Program, flags: &[&str]) -> Result<Counts> {
    run_with_etcd(program, flags, 1, None).await
}

/// Runs a random script on `program` and compares it with the model only.
pub async fn run_seed_alone(program: &Program, seed: u64, ops: usize) -> Result<Counts> {
    let run = Run::start(&[(program, &[])], 1).await?;
    run.execute(Some((seed, ops))).await
}

/// Runs the edge cases on `program` and compares it with the model only.
pub async fn run_edges_alone(program: &Program) -> Result<Counts> {
    let run = Run::start(&[(program, &[])], 1).await?;
    run.execute(None).await
}

async fn run_with_etcd(
    program: &Program,
    flags: &[&str],
    differences_max: usize,
    script: Option<(u64, usize)>,
) -> Result<Counts> {
    let etcd = Program::etcd()?;
    let programs: [(&Program, &[&str]); 2] = [(&etcd, &[]), (program, flags)];
    let run = Run::start(&programs, differences_max).await?;
    run.execute(script).await
}

fn random(seed: u64, ops: usize) -> impl FnMut(&Model) -> Option<Op> {
    let mut script = Script::new(seed);
    let mut left = ops;
    move |model| {
        left = left.checked_sub(1)?;
        Some(script.next(model))
    }
}

/// The state of one script's run on one or two servers.
struct Run {
    servers: Vec<StoreServer>,
    clients: Vec<Client>,
    model: Model,
    counts: Counts,
    differences: Vec<anyhow::Error>,
    differences_max: usize,
}

impl Run {
    /// Runs the random script of `(seed, operations)`, or the edge cases for `None`.
    async fn execute(self, script: Option<(u64, usize)>) -> Result<Counts> {
        match script {
            Some((seed, ops)) => {
                let script = self.script(random(seed, ops)).await;
                script.with_context(|| format!("seed {seed}"))
            }
            None => self.script(edges::edges()).await.context("edges"),
        }
    }

    async fn start(programs: &[(&Program, &[&str])], differences_max: usize) -> Result<Self> {
        let limits = [
            format!("--max-txn-ops={TXN_OPS_MAX}"),
            format!("--max-request-bytes={REQUEST_BYTES_MAX}"),
        ];
        let starting = programs.iter().map(|(program, flags)| {
            let flags: Vec<&str> = flags
                .iter()
                .copied()
                .chain(limits.iter().map(String::as_str))
                .collect();
            async move { StoreServer::start(program, &flags).await }
        });
        let servers = futures::future::try_join_all(starting).await?;
        let mut run = Self {
            servers,
            clients: Vec::new(),
            model: Model::default(),
            counts: Counts::default(),
            differences: Vec::new(),
            differences_max,
        };
        run.connect().await?;
        Ok(run)
    }

    async fn connect(&mut self) -> Result<()> {
        let clients = self.servers.iter().map(StoreServer::client);
        self.clients = clients.collect::<Result<_>>()?;
        futures::future::try_join_all(self.clients.iter().map(Client::wait_storage_version))
            .await?;
        Ok(())
    }

    /// Runs the script. Then compares the whole store: at once, after SIGKILL and after SIGTERM.
    async fn script(mut self, mut next: impl FnMut(&Model) -> Option<Op>) -> Result<Counts> {
        let mut number = 0;
        while let Some(op) = next(&self.model) {
            let revision = self.model.head();
            let step = self.step(&op).await;
            if let Err(error) =
                step.with_context(|| format!("operation {number} at revision {revision}"))
            {
                self.differences.push(error);
                if self.differences.len() >= self.differences_max {
                    break;
                }
            }
            number += 1;
        }
        if !self.differences.is_empty() {
            let lines = self.differences.iter().map(|error| format!("{error:#}"));
            bail!("{}", lines.collect::<Vec<_>>().join("\n"));
        }
        self.compare_stores().await.context("at the end")?;
        for kill in [true, false] {
            self.step(&Op::Restart { kill }).await?;
            self.compare_stores()
                .await
                .with_context(|| format!("after a restart, SIGKILL: {kill}"))?;
        }
        Ok(self.counts)
    }

    async fn step(&mut self, op: &Op) -> Result<()> {
        let (expected, plan) = model::answer(&mut self.model, op);
        self.counts.add(op, &expected);
        if let Op::Restart { kill } = op {
            return self.restart(*kill).await;
        }
        self.compare(op, &expected, &plan).await
    }

    async fn compare(&self, op: &Op, expected: &Answer, plan: &Plan) -> Result<()> {
        let calls = self
            .clients
            .iter()
            .zip(&self.servers)
            .map(|(client, server)| async move {
                let name = &server.program().name;
                let answer = match timeout(OP_TIMEOUT, perform(client, op, plan)).await {
                    Ok(answer) => answer,
                    Err(_) => Err(anyhow::anyhow!("no answer within {OP_TIMEOUT:?}")),
                };
                anyhow::Ok((name, answer.with_context(|| format!("{name}: {op:?}"))?))
            });
        let answers = futures::future::try_join_all(calls).await?;
        let is_right = |(name, answer): &(&String, Answer)| {
            answer.text == expected.text
                || (*name == "etcd"
                    && format!("{op:?}").contains("keys_only: true")
                    && answer.lacks_only_leases_of(expected))
        };
        if answers.iter().all(is_right) {
            return Ok(());
        }
        let mut lines: Vec<(&str, &str)> = answers
            .iter()
            .map(|(name, answer)| (name.as_str(), answer.text.as_str()))
            .collect();
        lines.push(("model", &expected.text));
        let lines: Vec<String> = lines
            .iter()
            .map(|(name, text)| format!("  {name:>8}: {}", truncate(text)))
            .collect();
        bail!("{}\n{}", truncate(&format!("{op:?}")), lines.join("\n"))
    }

    async fn restart(&mut self, kill: bool) -> Result<()> {
        let restarting = self.servers.iter_mut().map(|server| async move {
            if kill {
                server.kill()?;
            } else {
                server.stop().await?;
            }
            server.restart().await
        });
        futures::future::try_join_all(restarting).await?;
        self.connect().await
    }

    /// Compares HashKV, every key with all its fields, every lease with its keys, and the alarms.
    async fn compare_stores(&mut self) -> Result<()> {
        let everything = pb::RangeRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            ..Default::default()
        };
        let mut ops = vec![
            Op::Range(everything),
            Op::HashKv(pb::HashKvRequest { revision: 0 }),
            Op::Leases,
            Op::Alarms(pb::AlarmRequest::default()),
        ];
        ops.extend(
            self.model
                .lease_ids()
                .map(|id| Op::TimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true })),
        );
        for op in ops {
            self.step(&op).await?;
        }
        Ok(())
    }
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(TEXT_BYTES_MAX) {
        Some((at, _)) => format!("{}... ({} bytes)", &text[..at], text.len()),
        None => text.to_owned(),
    }
}
