//! Proves a backup by restoring it on a scratch volume, and reports the outcome.
//!
//! Promises: a proof fails only for a fault of the backup. Whatever else stops it, such as a
//! missing key, a full disk or an outage of the bucket, is reported as "could not run".

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ballast_archive::report::{Outcome, Proof};
use clap::Args;

use super::snapshot::SnapshotArgs;
use super::{AgentError, TERMINATION_LOG, ask, io_error, tail};
use crate::clock;
use crate::crd::{BackupProof, ProofOutcome};

#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[arg(long)]
    ballast: PathBuf,
    #[command(flatten)]
    source: SnapshotArgs,
    /// What the restored keys must match, as the backup's report gave it.
    #[arg(long)]
    witness: Option<String>,
    /// Write the outcome to this file, as JSON.
    #[arg(long, default_value = TERMINATION_LOG)]
    report: PathBuf,
}

/// Succeeds whatever the outcome, if it could report it.
pub(super) fn run(args: &VerifyArgs) -> Result<(), AgentError> {
    let started = clock::monotonic();
    let proved = args.source.with_snapshot(|snapshot| {
        let fetched = started.elapsed();
        let mut proof = prove(args, snapshot)?;
        let copy = snapshot.display().to_string();
        proof.message = proof.message.map(|why| why.replace(&copy, "the backup"));
        Ok((fetched, proof))
    });
    let report = match proved {
        Ok((fetched, proof)) => {
            let seconds = (fetched.as_secs_f64() + proof.restore_seconds).ceil() as i64;
            let outcome = match proof.outcome {
                Outcome::Passed => ProofOutcome::Passed,
                Outcome::Failed => ProofOutcome::Failed,
                Outcome::CouldNotRun => ProofOutcome::CouldNotRun,
            };
            BackupProof {
                time: clock::now(),
                outcome,
                hash: proof.hash.map(i64::from),
                witness: proof.witness,
                duration_seconds: (outcome == ProofOutcome::Passed).then_some(seconds),
                message: proof.message.as_deref().map(tail),
                request: None,
            }
        }
        Err(AgentError::NoObject { uri, .. }) => {
            let why = format!("{uri} does not exist");
            BackupProof::stopped(clock::now(), ProofOutcome::Failed, why)
        }
        Err(AgentError::Damaged(why)) => {
            BackupProof::stopped(clock::now(), ProofOutcome::Failed, why)
        }
        Err(error) => {
            BackupProof::stopped(clock::now(), ProofOutcome::CouldNotRun, error.to_string())
        }
    };
    let json = serde_json::to_vec(&report).expect("a report is plain data");
    fs::write(&args.report, json).map_err(io_error("write", &args.report))
}

fn prove(args: &VerifyArgs, snapshot: &Path) -> Result<Proof, AgentError> {
    let mut command = Command::new(&args.ballast);
    command.args(["snapshot", "prove"]).arg(snapshot);
    command.args(args.witness.iter().map(|it| format!("--witness={it}")));
    if let Some(folder) = &args.source.scratch_dir {
        command.arg("--scratch-dir").arg(folder);
    }
    command.arg("--json");
    ask(command, "snapshot prove")
}
