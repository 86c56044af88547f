//! Measures what the server and etcd serve while disks, links or names are slow.
//!
//! Promises: both stores meet a fault at the same time, each in its own network. The run fails if,
//! in any row, the server serves less than nine tenths of what etcd serves of any kind of request,
//! or loses a lease that the promise of service covers.

mod lab;
mod rows;

use std::path::PathBuf;
use std::sync::Mutex;

use anyhow::{Context as _, Result, anyhow, ensure};
use ballast_e2e::faults::throttle::ThrottledVolume;
use ballast_e2e::host::tools;
use ballast_e2e::load::leases::LEASES;
use ballast_e2e::load::milliseconds;
use ballast_e2e::load::service::{Served, Service};
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::Program;

use crate::cost::MIB;
use crate::{machine, page};
use lab::Outcome;
use rows::{Extra, ROWS, Row, Step};

const SERVED_PERCENT_MIN: usize = 90;
const HEAD: &str = "| fault | sent | Ballast | etcd |\n|---|---|---|---|\n";

/// Arguments of `ballast-bench bench-slow`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only these rows; an unknown name lists them all.
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// The size of the clusters.
    #[arg(long, default_value_t = 3, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(3..=7))]
    members: usize,
    /// Let the peers use mutual TLS.
    #[arg(long)]
    tls: bool,
    /// How many rows run at a time. Those that move much data run alone.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Copy the members' logs into this folder.
    #[arg(long)]
    logs: Option<PathBuf>,
    /// Write the table into this page.
    #[arg(long, conflicts_with_all = ["rows", "members", "tls"])]
    write: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let rows = select(&args.rows)?;
    tools::ensure(&["etcd"], &Progress::new())?;
    let programs = [Program::under_test()?, Program::etcd()?];
    let is_heavy =
        |row: &&Row| row.extra == Extra::Memory || row.has(|it| matches!(it, Step::Fill(..)));
    let (heavy, light): (Vec<&Row>, Vec<&Row>) = rows.iter().copied().partition(is_heavy);
    let mut results = measure_all(&light, args.jobs, &programs, args)?;
    results.extend(measure_all(&heavy, 1, &programs, args)?);
    results.sort_by_key(|(row, _)| ROWS.iter().position(|it| it.name == row.name));

    let table: String = results.iter().map(|(row, both)| line(row, both)).collect();
    let conditions = format!(
        "Measured by `make bench-slow` with etcd {} and {}.",
        machine::etcd_version(&programs[1])?,
        machine::describe(&programs[0], &[])?
    );
    let section = format!("{}\n\n{HEAD}{table}", wrap(&conditions));
    say(&format!("\n{section}"));
    page::write(args.write.as_deref(), "Beside etcd", &section)?;
    let behind = results
        .iter()
        .filter(|(_, [own, etcd])| is_behind(own, etcd));
    let behind: Vec<&str> = behind.map(|(row, _)| row.name).collect();
    ensure!(
        behind.is_empty(),
        "less than {SERVED_PERCENT_MIN}% of etcd's service, or a lost lease, in {behind:?}"
    );
    Ok(())
}

fn select(names: &[String]) -> Result<Vec<&'static Row>> {
    let known: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
    for name in names {
        ensure!(
            known.contains(&name.as_str()),
            "no row {name}; there are {}",
            known.join(", ")
        );
    }
    let is_named = |row: &&Row| names.is_empty() || names.iter().any(|name| name == row.name);
    let mut rows: Vec<&Row> = ROWS.iter().filter(is_named).collect();
    if !ThrottledVolume::is_possible() {
        say("leaving out the cap on IOPS, which needs the blkio controller of cgroup v1");
        rows.retain(|row| !row.has(|step| matches!(step, Step::Iops(_))));
    }
    Ok(rows)
}

type Measured = (&'static Row, [Outcome; 2]);

fn measure_all(
    rows: &[&'static Row],
    jobs: u8,
    programs: &[Program; 2],
    args: &Args,
) -> Result<Vec<Measured>> {
    let queue = Mutex::new(rows.iter().copied());
    let work = || -> Result<Vec<Measured>> {
        let rows = std::iter::from_fn(|| queue.lock().ok()?.next());
        rows.map(|row| Ok((row, measure_both(row, programs, args)?)))
            .collect()
    };
    let results = side_by_side((0..jobs).map(|_| &work))?;
    Ok(results.into_iter().flatten().collect())
}

fn measure_both(row: &Row, programs: &[Program; 2], args: &Args) -> Result<[Outcome; 2]> {
    let both = side_by_side(programs.iter().map(|program| {
        move || {
            lab::measure(program, row, args)
                .with_context(|| format!("{} in {}", program.name, row.name))
        }
    }))?;
    let both = both
        .try_into()
        .map_err(|_| anyhow!("there are two stores"))?;
    say(line(row, &both).trim_end());
    Ok(both)
}

fn side_by_side<T: Send>(
    works: impl Iterator<Item = impl FnOnce() -> Result<T> + Send>,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = works.map(|work| scope.spawn(work)).collect();
        let results = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        results
            .map(|it| it.map_err(|_| anyhow!("a row panicked"))?)
            .collect()
    })
}

fn kinds(service: &Service) -> [Served; 4] {
    [
        service.writes,
        service.reads,
        service.renewals,
        service.large,
    ]
}

fn is_behind(own: &Outcome, etcd: &Outcome) -> bool {
    let mut pairs = kinds(&own.service).into_iter().zip(kinds(&etcd.service));
    pairs.any(|(own, etcd)| own.served * 100 < etcd.served * SERVED_PERCENT_MIN)
        || (etcd.caught_up.is_some() && own.caught_up.is_none())
        || own.leases_kept.is_some_and(|kept| kept < LEASES)
}

fn line(row: &Row, [own, etcd]: &[Outcome; 2]) -> String {
    let sent = counts(&own.service, |kind| kind.sent);
    format!(
        "| {} | {sent} | {} | {} |\n",
        row.fault,
        cell(row, own),
        cell(row, etcd)
    )
}

fn counts(service: &Service, count: fn(&Served) -> usize) -> String {
    let kinds = kinds(service).into_iter().filter(|kind| kind.sent > 0);
    let counts: Vec<String> = kinds.map(|kind| count(&kind).to_string()).collect();
    counts.join("/")
}

fn cell(row: &Row, outcome: &Outcome) -> String {
    let writes = outcome.service.writes;
    let median = match writes.served {
        0 => "-".to_owned(),
        _ => format!("{:.0} ms", milliseconds(writes.median)),
    };
    let extra = match (row.extra, outcome.caught_up, outcome.memory_bytes) {
        (Extra::CatchUp, Some(time), _) => format!("; caught up in {} s", time.as_secs()),
        (Extra::CatchUp, None, _) => "; did not catch up".to_owned(),
        (_, _, Some(bytes)) => format!("; it holds {:.0} MiB", bytes as f64 / MIB),
        _ if let Some(kept) = outcome.leases_kept => format!("; {kept} kept"),
        _ => String::new(),
    };
    format!(
        "{}, {median}, {:.1} s, +{}{extra}",
        counts(&outcome.service, |kind| kind.served),
        writes.gap.as_secs_f64(),
        outcome.new_terms
    )
}
