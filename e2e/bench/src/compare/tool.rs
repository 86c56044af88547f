//! Runs the workloads of etcd's `benchmark` tool and parses its output.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_e2e::host::tools;
use ballast_e2e::servers::store_server::{Program, StoreServer};

use crate::cost::{Cost, MIB};
use crate::table::{Metric, Results, Samples};

/// Describes the row `memory-after-all` on the results page.
pub(crate) const MEMORY_METHOD: &str = "\
One server runs all eight workloads of etcd's `benchmark` tool. Its memory is read 2 s after its
start (idle) and after the last workload.";

/// The row that sends all workloads to one server and then reads its memory.
pub(crate) const MEMORY_ROW: &str = "memory-after-all";
/// How long a server idles after its start, before the first reading.
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(2);
const MANY_CLIENTS: &str = "--conns=100 --clients=1000";

/// One workload of etcd's `benchmark` tool.
pub(crate) struct Workload {
    pub name: &'static str,
    /// Describes the workload on the results page.
    description: &'static str,
    connections: &'static str,
    arguments: &'static [&'static str],
    /// Number of requests, which `--divide` divides; passed as `--total` or `--put-total`.
    total: (&'static str, u64),
    /// The heading of the summary to read, if the tool prints several.
    heading: Option<&'static str>,
    /// Whether CPU time is reported per 1,000 requests or in total.
    pub cpu_per_thousand: bool,
}

impl Workload {
    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        WORKLOADS.iter().find(|workload| workload.name == name)
    }

    /// Describes the workload and shows its command line.
    pub(crate) fn method(&self) -> String {
        let (flag, total) = self.total;
        format!(
            "{}\n\n```sh\nbenchmark {} {flag}={total} \\\n  {}\n```",
            self.description,
            self.connections,
            self.arguments.join(" ")
        )
    }
}

pub(crate) const WORKLOADS: [Workload; 8] = [
    Workload {
        name: "put-1-client",
        description: "One client overwrites one key, one put at a time.",
        connections: "--conns=1 --clients=1",
        arguments: &["put", "--key-size=8", "--sequential-keys", "--val-size=256"],
        total: ("--total", 3_000),
        heading: None,
        cpu_per_thousand: true,
    },
    Workload {
        name: "put",
        description: "1,000 clients overwrite one key.",
        connections: MANY_CLIENTS,
        arguments: &["put", "--key-size=8", "--sequential-keys", "--val-size=256"],
        total: ("--total", 60_000),
        heading: None,
        cpu_per_thousand: true,
    },
    Workload {
        name: "txn-put",
        description: "1,000 clients send transactions of one put each.",
        connections: MANY_CLIENTS,
        arguments: &[
            "txn-put",
            "--txn-ops=1",
            "--key-size=8",
            "--val-size=256",
            "--key-space-size=100000",
        ],
        total: ("--total", 40_000),
        heading: None,
        cpu_per_thousand: true,
    },
    Workload {
        name: "range-linearizable",
        description: "1,000 clients read one absent key, linearizably.",
        connections: MANY_CLIENTS,
        arguments: &["range", "foo", "--consistency=l"],
        total: ("--total", 80_000),
        heading: None,
        cpu_per_thousand: true,
    },
    Workload {
        name: "range-serializable",
        description: "1,000 clients read one absent key, serializably.",
        connections: MANY_CLIENTS,
        arguments: &["range", "foo", "--consistency=s"],
        total: ("--total", 80_000),
        heading: None,
        cpu_per_thousand: true,
    },
    Workload {
        name: "lease-keepalive",
        description: "1,000 clients each renew a lease.",
        connections: MANY_CLIENTS,
        arguments: &["lease-keepalive"],
        total: ("--total", 60_000),
        heading: None,
        cpu_per_thousand: true,
    },
    Workload {
        name: "watch",
        description: "1,000 watchers receive puts. Throughput counts delivered events.",
        connections: "--conns=10 --clients=10",
        arguments: &[
            "watch",
            "--streams=10",
            "--watch-per-stream=100",
            "--watched-key-total=100",
        ],
        total: ("--put-total", 2_000),
        heading: Some("Watch events received summary:"),
        cpu_per_thousand: false,
    },
    Workload {
        name: "watch-latency",
        description: "100 watchers receive paced puts. Events are counted, and timed from the \
                      put's response.",
        connections: "--conns=1 --clients=1",
        arguments: &[
            "watch-latency",
            "--put-rate=500",
            "--streams=10",
            "--watchers-per-stream=10",
        ],
        total: ("--put-total", 2_000),
        heading: Some("Watch events summary:"),
        cpu_per_thousand: true,
    },
];

/// Runs all workloads on one server, and reads its memory before and after.
pub(crate) async fn memory_row(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let server = StoreServer::start(program, flags).await?;
    tokio::time::sleep(IDLE_TIME).await;
    let idle = Cost::of(server.pid()?)?;
    for workload in &WORKLOADS {
        run_tool(&server.endpoint(), workload, divide).await?;
    }
    let after = Cost::of(server.pid()?)?;
    let mut samples = Samples::of(Metric::IdleRss, idle.rss as f64 / MIB);
    samples.set(Metric::Rss, after.rss as f64 / MIB);
    Ok(vec![(MEMORY_ROW, samples)])
}

/// Runs one workload on a new server.
pub(crate) async fn measure(
    program: &Program,
    flags: &[&str],
    workload: &Workload,
    divide: u64,
) -> Result<Samples> {
    let server = StoreServer::start(program, flags).await?;
    tokio::time::sleep(IDLE_TIME).await;
    let before = Cost::of(server.pid()?)?;
    let (total, mut samples) = run_tool(&server.endpoint(), workload, divide).await?;
    let after = Cost::of(server.pid()?)?;
    samples.set_costs(before, after, total, workload.cpu_per_thousand);
    Ok(samples)
}

/// Runs the tool once. Returns the number of requests sent and the tool's results.
pub(crate) async fn run_tool(
    endpoints: &str,
    workload: &Workload,
    divide: u64,
) -> Result<(u64, Samples)> {
    let total = (workload.total.1 / divide).max(10);
    let mut command = Command::new(tools::path("benchmark")?);
    command
        .arg(format!("--endpoints={endpoints}"))
        .arg("--precise")
        .args(workload.connections.split(' '))
        .args(workload.arguments)
        .arg(format!("{}={total}", workload.total.0))
        .stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let text = String::from_utf8(output.stdout)?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!("{}: {}", output.status, tail(&errors, 5));
    }
    let summary = Summary::parse(&text, workload.heading)
        .with_context(|| format!("the tool's output ends with:\n{}", tail(&text, 12)))?;
    Ok((total, summary.samples()))
}

/// The last lines of a text.
fn tail(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// One summary of etcd's `benchmark`.
#[derive(Debug, Default)]
struct Summary {
    throughput: f64,
    p50: f64,
    p99: f64,
}

impl Summary {
    /// Reads the summary below `heading`, or the last one.
    fn parse(text: &str, heading: Option<&str>) -> Result<Self> {
        let part = match heading {
            Some(heading) => {
                text.split_once(heading)
                    .with_context(|| format!("no {heading:?} in the output"))?
                    .1
            }
            None => {
                text.rsplit_once("Summary:")
                    .context("no summary in the output")?
                    .1
            }
        };
        let value = |label: &str| -> Result<f64> {
            let line = part
                .lines()
                .find(|line| line.trim_start().starts_with(label))
                .with_context(|| format!("no {label} in the summary"))?;
            line.trim_start()[label.len()..]
                .split_whitespace()
                .find_map(|word| word.parse().ok())
                .with_context(|| format!("no number in {line:?}"))
        };
        Ok(Self {
            throughput: value("Requests/sec:")?,
            p50: value("50% in")? * 1e3,
            p99: value("99% in")? * 1e3,
        })
    }

    fn samples(&self) -> Samples {
        let mut samples = Samples::default();
        samples.set(Metric::Throughput, self.throughput);
        samples.set(Metric::P50, self.p50);
        samples.set(Metric::P99, self.p99);
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "Watch creation summary:

Summary:
  Requests/sec:\t1.5

Latency distribution:
  50% in 0.5 secs.
  99% in 0.9 secs.
Watch events received summary:

Summary:
  Requests/sec:\t75819.8

Latency distribution:
  50% in 6.21e-07 secs.
  99% in 0.004 secs.
  99.9% in 0.0059 secs.
";

    #[test]
    fn the_summary_under_its_heading_is_read() {
        let summary = Summary::parse(OUTPUT, Some("Watch creation summary:")).expect("it is there");
        assert!((summary.throughput - 1.5).abs() < 1e-9 && (summary.p99 - 900.0).abs() < 1e-9);
        let last = Summary::parse(OUTPUT, None).expect("it is there");
        assert!((last.throughput - 75_819.8).abs() < 1e-9 && (last.p50 - 6.21e-4).abs() < 1e-9);
        assert!((last.p99 - 4.0).abs() < 1e-9);
        assert!(Summary::parse("nothing", None).is_err());
    }
}
