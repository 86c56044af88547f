//! Checks a data directory without changing it, and reports whose it is and how far its log goes.

use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

use clap::Args;
use serde::{Deserialize, Serialize};

use super::{AgentError, TERMINATION_LOG, ask, io_error, tail};

/// What `ballast check --json` prints. It gives what it could read.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inspection {
    /// Both IDs are hexadecimal.
    pub cluster_id: Option<String>,
    pub member_id: Option<String>,
    pub term: Option<u64>,
    pub index: Option<u64>,
    pub revision: Option<i64>,
    pub in_use: bool,
    pub problems: Vec<String>,
}

#[derive(Debug, Args)]
pub struct SurveyArgs {
    #[arg(long)]
    ballast: PathBuf,
    #[arg(long)]
    data_dir: PathBuf,
    /// Write the findings to this file, as JSON.
    #[arg(long, default_value = TERMINATION_LOG)]
    report: PathBuf,
}

/// Succeeds whatever the directory holds, if it could be looked at.
pub(super) fn run(args: &SurveyArgs) -> Result<(), AgentError> {
    let is_empty = match fs::read_dir(&args.data_dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let found = if is_empty {
        Inspection::default()
    } else {
        check(args)?
    };
    let json = serde_json::to_vec(&found).expect("a report is plain data");
    fs::write(&args.report, json).map_err(io_error("write", &args.report))
}

fn check(args: &SurveyArgs) -> Result<Inspection, AgentError> {
    let mut command = Command::new(&args.ballast);
    command.args(["check", "--json"]).arg(&args.data_dir);
    let mut found: Inspection = ask(command, "check")?;
    // A termination message has room for one.
    found.problems = found.problems.iter().take(1).map(|it| tail(it)).collect();
    // A member whose pod was deleted by force may still run. That is no damage.
    if found.in_use {
        return Err(AgentError::Snapshot(found.problems.concat()));
    }
    Ok(found)
}
