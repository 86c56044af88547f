//! `ballast check`: prints what a stopped member holds, and each problem with its location.

use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Result, anyhow, bail, ensure};
use ballast_api::{ClusterId, MemberId};
use ballast_storage::check::Problems;
use ballast_text::counted;
use serde_json::{Value, json};

use super::args::FormatArgs;
use super::output::{EXIT_FAILURE, Reported, print};
use crate::config::data_dir::DataDirError;
use crate::tools::offline::check::{Facts, LogEnd, inspect};

#[derive(Debug, clap::Args)]
#[command(
    about = "Verifies the data of a stopped member without changing it",
    long_about = "Verifies the data of a stopped member without changing it.\n\n\
        It checks every record and checksum of the log and the database, the consistency of \
        revisions, versions, leases and counters, and that the log matches the database. \
        Each problem is printed with its location. JSON is printed also if the check fails.\n\n\
        Exit code: 0 no problems, 1 otherwise."
)]
pub(super) struct Args {
    /// The data directory, which must not be in use.
    #[arg(required_unless_present = "data_dir")]
    dir: Option<PathBuf>,
    /// The same as DIR.
    #[arg(long, conflicts_with = "dir")]
    data_dir: Option<PathBuf>,
    /// The WAL directory, if it is outside the data directory.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    #[command(flatten)]
    format: FormatArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    let path = args.dir.as_ref().or(args.data_dir.as_ref());
    let path = path.expect("clap requires one of the two");
    let dir = path.display();
    let mut problems = Problems::default();
    let wal_dir = args.wal_dir.as_deref();
    let facts = inspect(path, wal_dir, LogEnd::Complete, &mut problems);
    let is_in_use = matches!(facts, Err(DataDirError::InUse { .. }));
    let facts = facts.map_err(|error| anyhow!("cannot check {dir}: {error}"));
    if args.format.is_json() {
        let facts = facts.inspect_err(|error| problems.add(error.to_string()));
        print(&format!(
            "{:#}\n",
            to_json(&facts.unwrap_or_default(), &problems, is_in_use)
        ));
        ensure!(problems.is_empty(), Reported(EXIT_FAILURE));
        return Ok(String::new());
    }
    let facts = facts?;
    print(&summary(&facts));
    if problems.is_empty() {
        return Ok(format!("no problems found in {dir}\n"));
    }
    for problem in &problems.messages {
        print(&format!("problem: {problem}\n"));
    }
    print(&format!(
        "{} found in {dir}\n",
        counted(problems.len(), "problem")
    ));
    bail!(Reported(EXIT_FAILURE))
}

/// What cannot be read is null or 0.
fn to_json(facts: &Facts, problems: &Problems, is_in_use: bool) -> Value {
    let (identity, last) = (facts.identity(), facts.last());
    let more = (problems.more > 0).then(|| format!("and {} more problems", problems.more));
    json!({
        "clusterId": ClusterId::from_wire(identity.cluster_id).map(|id| id.to_string()),
        "memberId": MemberId::from_wire(identity.member_id).map(|id| id.to_string()),
        "term": last.term,
        "index": last.index,
        "revision": facts.database.as_ref().map_or(0, |database| database.revision),
        "inUse": is_in_use,
        "problems": problems.messages.iter().chain(&more).collect::<Vec<_>>(),
    })
}

/// Describes the log and the database, in one line each.
fn summary(facts: &Facts) -> String {
    let mut text = String::new();
    if let Some(log) = &facts.log {
        let _ = write!(
            text,
            "log      {}: {}, entries after {} up to {}",
            log.dir.display(),
            counted(log.segments, "segment"),
            log.purged.index,
            log.last.index
        );
        if let Some((path, offset)) = &log.torn {
            let _ = write!(
                text,
                "; unacknowledged torn write at byte {offset} of {}, which the next start truncates",
                path.display()
            );
        }
        text.push('\n');
    } else {
        text.push_str("log      missing or unreadable\n");
    }
    match &facts.database {
        Some(database) => {
            let compaction = match (database.compact_revision, database.is_compacting) {
                (-1, _) => "never compacted".to_owned(),
                (revision, false) => format!("compacted at {revision}"),
                (revision, true) => {
                    format!("compacted at {revision}, which the next start completes")
                }
            };
            let _ = writeln!(
                text,
                "database {}: revision {}, {compaction}, {}, {}, {}, applied {}",
                database.path.display(),
                database.revision,
                counted(database.records, "record"),
                counted(database.keys, "key"),
                counted(database.leases, "lease"),
                database.applied.index
            );
        }
        None => text.push_str("database missing or unreadable\n"),
    }
    text
}
