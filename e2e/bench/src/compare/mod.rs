//! Benchmarks the server under test against real etcd, with the same load on both.
//!
//! A row is what `--rows` selects: one workload, or several that share their data. This file runs
//! the rounds.
//!
//! Promises: the stores alternate (A B A B) unless `--together` is set, each time on new data. A
//! round counts only if both completed it. Costs are the server processes', without the client's.

mod busiest_thread;
mod disk;
mod idle;
mod kube;
mod large_objects;
mod learner;
pub(crate) mod long_operations;
mod members;
pub(crate) mod objects;
mod open_loop;
mod progress;
mod replay;
mod resumed_watchers;
mod size;
mod tool;

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::host::tools;
use ballast_e2e::load::requests;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::{markdown, wait};

use self::tool::Workload;
use crate::table::{Results, Table, figure};
use crate::{apiserver, machine, page, page_cache};

/// Arguments of `ballast-bench bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each runs every row on etcd and then on the server under test.
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Members per cluster. With more than one, the rows are those of etcd's `benchmark` tool,
    /// `range-linearizable-followers`, `failover` and `learner-catch-up`.
    #[arg(long, default_value_t = 1)]
    pub members: usize,
    /// Run only these rows; an unknown name lists all. `apiserver-list` and `disk-objects` start a
    /// kube-apiserver and need root.
    #[arg(long, value_delimiter = ',')]
    pub rows: Vec<String>,
    /// Divides the number of requests and keys, for a quick look.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub divide: u64,
    /// Which steps of `kube` and `long-operations` run.
    #[arg(long, value_enum, default_value_t = Steps::All, conflicts_with = "write")]
    steps: Steps,
    /// The writes per second of `large-objects`.
    #[arg(long, default_value_t = 2_000, conflicts_with = "write")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    #[command(flatten)]
    size: size::Size,
    /// Replace the measured rows' sections in this Markdown page and keep the others.
    #[arg(long)]
    write: Option<PathBuf>,
    /// Compare with this build of the server instead of etcd, to find regressions.
    #[arg(long, conflicts_with = "write")]
    other: Option<PathBuf>,
    /// Run both builds at the same time, each under its own load. Both then meet the same noise
    /// from the machine, so their CPU time compares more closely than in turns.
    #[arg(long, requires = "other")]
    together: bool,
    /// Run only the server under test, except in `failover`.
    #[arg(long, conflicts_with_all = ["other", "write"])]
    alone: bool,
    /// An extra flag for the server under test; may be repeated.
    #[arg(long)]
    pub flag: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Steps {
    All,
    /// In `long-operations`, only the lists after the fill.
    Lists,
    /// After the fill, only the compaction and the defragmentation.
    Maintenance,
    /// What `million-pods` runs.
    #[value(skip)]
    Million,
}

/// A selected row and its results so far.
struct Row {
    name: &'static str,
    method: String,
    rounds: usize,
    table: Table,
}

/// Runs the selected rows and prints their results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let mut rows = select_rows(args)?;
    let programs = prepare(args, &rows)?;
    let setup = describe_setup(args, &programs[1])?;
    let mut failures = Vec::new();
    for round in 1..=args.rounds {
        for row in rows.iter_mut().filter(|row| round <= row.rounds) {
            let (label, started) = (format!("round {round}, {}", row.name), wait::now());
            let results = match Box::pin(measure_both(args, &programs, row.name)).await {
                Ok(results) => results,
                Err(error) => {
                    say(&format!("{label} failed: {error:#}"));
                    failures.push(format!("{label}: {error:#}"));
                    continue;
                }
            };
            for (program, results) in programs.iter().zip(&results) {
                for (name, samples) in results {
                    say(&format!(
                        "round {round}, {name}, {}: {samples}",
                        program.name
                    ));
                }
            }
            say(&format!("{label} took {} s", started.elapsed().as_secs()));
            row.table.rounds.push(results);
        }
    }
    for row in &rows {
        say(&row.table.markdown(&programs[0].name));
    }
    ensure!(failures.is_empty(), "rows failed: {}", failures.join("; "));
    let Some(path) = &args.write else {
        return Ok(());
    };
    for row in &rows {
        let section = page::section(&describe_method(row)?, &setup, &row.table);
        markdown::update(path, |old| {
            page::with_row(old, args.members, row.name, &section)
        })?;
    }
    Ok(())
}

/// Runs one round of the first selected row.
pub(crate) async fn one_round(args: &Args) -> Result<[Results; 2]> {
    let rows = select_rows(args)?;
    Box::pin(measure_both(args, &prepare(args, &rows)?, rows[0].name)).await
}

/// Installs what the rows need. Returns the baseline and the server under test.
fn prepare(args: &Args, rows: &[Row]) -> Result<[Program; 2]> {
    tools::ensure(&["etcd", "etcdctl"], &Progress::new())?;
    page_cache::prepare();
    let uses_tool = |row: &Row| row.name == tool::MEMORY_ROW || Workload::named(row.name).is_some();
    if args.members > 1 || rows.iter().any(uses_tool) {
        tools::ensure(&["benchmark"], &Progress::new())?;
    }

    let baseline = args
        .other
        .as_deref()
        .map_or_else(Program::etcd, Program::other)?;
    Ok([baseline, Program::under_test()?])
}

/// Returns the rows that `--rows` and `--members` select, in the order in which they run.
fn select_rows(args: &Args) -> Result<Vec<Row>> {
    let row = |name, method: &str| Row {
        name,
        method: method.to_owned(),
        rounds: args.rounds,
        table: Table {
            rounds: Vec::new(),
            together: args.together,
        },
    };
    let mut rows =
        Vec::from(tool::WORKLOADS.map(|workload| row(workload.name, &workload.method())));
    if args.members > 1 {
        rows.extend([
            row(members::FOLLOWER_READS, members::FOLLOWER_READS_METHOD),
            row(members::FAILOVER, members::FAILOVER_METHOD),
            row(learner::ROW, learner::METHOD),
        ]);
    } else {
        let size_method = format!(
            "A store of {} MiB of random values in {} keys.\n\n{}",
            figure(args.size.mib as f64),
            figure(args.size.keys as f64),
            size::METHOD
        );
        rows.extend(open_loop::ROWS.map(|(name, ..)| row(name, open_loop::METHOD)));
        rows.extend([
            row(tool::MEMORY_ROW, tool::MEMORY_METHOD),
            row("objects", objects::METHOD),
            row("kube", kube::METHOD),
            row(long_operations::ROW, long_operations::METHOD),
            row(resumed_watchers::ROW, resumed_watchers::METHOD),
            row(progress::READS_ROW, progress::READS_METHOD),
            row(idle::TENANTS_ROW, idle::TENANTS_METHOD),
            row(idle::STORES_ROW, idle::STORES_METHOD),
            row(large_objects::ROW, large_objects::METHOD),
            row(busiest_thread::ROW, busiest_thread::METHOD),
            row(replay::ROW, replay::METHOD),
            row("apiserver-list", apiserver::METHOD),
            row("disk-values", disk::VALUES_METHOD),
            row("disk-objects", disk::OBJECTS_METHOD),
            Row {
                rounds: args.size.rounds,
                ..row("size", &size_method)
            },
            Row {
                rounds: 1,
                ..row(
                    long_operations::MILLION_ROW,
                    long_operations::MILLION_METHOD,
                )
            },
        ]);
    }
    let names: Vec<&str> = rows.iter().map(|row| row.name).collect();
    if let Some(unknown) = args.rows.iter().find(|row| !names.contains(&row.as_str())) {
        bail!("unknown row {unknown}; the rows are {}", names.join(", "));
    }
    rows.retain(|row| match &args.rows[..] {
        [] => row.name != long_operations::MILLION_ROW,
        named => named.iter().any(|name| name == row.name),
    });
    ensure!(
        args.steps != Steps::Lists || rows.iter().all(|row| row.name != "kube"),
        "the row kube does not take --steps lists"
    );
    Ok(rows)
}

/// Returns the method of a row that has run, with the version of kube-apiserver if it used one.
fn describe_method(row: &Row) -> Result<String> {
    let mut method = row.method.clone();
    if matches!(row.name, "apiserver-list" | "disk-objects") {
        method += &format!("\nkube-apiserver is {}.", tools::kubernetes_version()?);
    }
    Ok(method)
}

fn describe_setup(args: &Args, ballast: &Program) -> Result<String> {
    let mut setup = format!(
        "etcd {} and {}",
        machine::etcd_version(&Program::etcd()?)?,
        machine::describe(ballast, &args.flag)?
    );
    if args.divide > 1 {
        setup += &format!(", scaled down by `--divide {}`", args.divide);
    }
    Ok(setup)
}

/// Runs one round of a row: on etcd or the other build, and on the server under test.
async fn measure_both(
    args: &Args,
    [baseline, ballast]: &[Program; 2],
    name: &'static str,
) -> Result<[Results; 2]> {
    let mut flags: Vec<&str> = args.flag.iter().map(String::as_str).collect();
    if args.members <= 1 {
        flags.insert(0, requests::NO_AUTO_DEFRAG);
    }
    let baseline_flags = if baseline.is_etcd() { &[][..] } else { &flags };
    if name == members::FAILOVER {
        let clusters = [
            start_cluster(args, baseline, baseline_flags).await?,
            start_cluster(args, ballast, &flags).await?,
        ];
        return members::failovers(clusters, args.divide).await;
    }
    let theirs = Box::pin(async {
        let results = measure(args, baseline, baseline_flags, name).await;
        results.context(baseline.name.clone())
    });
    let ours = Box::pin(async {
        measure(args, ballast, &flags, name)
            .await
            .context("Ballast")
    });
    if args.alone {
        return Ok([Results::new(), ours.await?]);
    }
    if args.together {
        return Ok(tokio::try_join!(theirs, ours)?.into());
    }
    Ok([theirs.await?, ours.await?])
}

async fn start_cluster(args: &Args, program: &Program, flags: &[&str]) -> Result<Members> {
    Members::start(Setup::new(program.clone(), flags), args.members).await
}

/// Runs a row on one store. A single member gets one retry, to spare a long run a transient error.
/// A cluster gets none, which would hide a leader change under load.
async fn measure(
    args: &Args,
    program: &Program,
    flags: &[&str],
    name: &'static str,
) -> Result<Results> {
    if args.members > 1 {
        let cluster = start_cluster(args, program, flags).await?;
        let samples = members::measure(cluster, name, args.divide).await?;
        return Ok(vec![(name, samples)]);
    }
    match measure_single(args, program, flags, name).await {
        Ok(results) => Ok(results),
        Err(error) => {
            say(&format!("{name}, {}: {error:#}; retrying", program.name));
            measure_single(args, program, flags, name).await
        }
    }
}

async fn measure_single(
    args: &Args,
    program: &Program,
    flags: &[&str],
    name: &'static str,
) -> Result<Results> {
    let divide = args.divide;
    if let Some(workload) = Workload::named(name) {
        let samples = tool::measure(program, flags, workload, divide).await?;
        return Ok(vec![(name, samples)]);
    }
    if let Some(&(_, rate, reads)) = open_loop::ROWS.iter().find(|(row, ..)| *row == name) {
        let samples = open_loop::measure(program, flags, rate, reads).await?;
        return Ok(vec![(name, samples)]);
    }
    match name {
        tool::MEMORY_ROW => tool::memory_row(program, flags, divide).await,
        "objects" => objects::run(program, flags, divide).await,
        "kube" => Box::pin(kube::run(program, flags, args.steps, divide)).await,
        long_operations::ROW => {
            Box::pin(long_operations::run(program, flags, args.steps, divide)).await
        }
        long_operations::MILLION_ROW => {
            Box::pin(long_operations::run_million(program, flags, divide)).await
        }
        resumed_watchers::ROW => Box::pin(resumed_watchers::run(program, flags, divide)).await,
        progress::READS_ROW => Box::pin(progress::consistent_reads(program, flags, divide)).await,
        idle::TENANTS_ROW => Box::pin(idle::tenants(program, flags, divide)).await,
        idle::STORES_ROW => Box::pin(idle::stores(program, flags, divide)).await,
        large_objects::ROW => Box::pin(large_objects::run(program, flags, args.rate, divide)).await,
        busiest_thread::ROW => Box::pin(busiest_thread::run(program, flags, divide)).await,
        replay::ROW => Box::pin(replay::run(program, flags, divide)).await,
        "apiserver-list" => Box::pin(apiserver::quiet_list(program, flags, divide)).await,
        "disk-values" => disk::values(program, flags, divide).await,
        "disk-objects" => disk::objects(program, flags, divide).await,
        "size" => Box::pin(size::run(program, flags, args.size, divide)).await,
        _ => bail!("unknown row {name}"),
    }
}
