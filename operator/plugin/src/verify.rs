//! The `verify` command: proves a store's archive, or one of its StoreBackups, by restoring it.

use anyhow::{Context as _, Result, bail, ensure};
use ballast_archive::report::{Outcome, Proof};
use ballast_operator_core::clock;
use ballast_operator_core::cluster::archive_status::recorded_proof;
use ballast_operator_core::cluster::build::backup_file::{add_flags, mount_identity};
use ballast_operator_core::cluster::desired::{Desired, DesiredArchive};
use ballast_operator_core::crd::labels::{FAILED_PROOF_ANNOTATION, VERIFY_REQUEST};
use ballast_operator_core::crd::{ProofOutcome, StoreBackup, StoreCluster};
use ballast_operator_core::pod_state::naming_key_secret;
use clap::Args;
use kube::ResourceExt;
use serde_json::json;

use super::backups::written;
use super::output::{Output, note};
use super::session::{Progress, Session};
use super::tool::Tool;

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    store: String,
    /// Test this StoreBackup. Defaults to the archive, or without one to the newest StoreBackup.
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
}

pub(super) async fn verify(session: &Session<'_>, args: &VerifyArgs) -> Result<Output> {
    let (name, store) = (&args.store, session.store(&args.store).await?);
    let tool = Tool::like(session, &store).await?;
    if let Some(desired) = tool.store.as_ref().filter(|_| args.backup.is_none())
        && let Some(archive) = desired.archive()
    {
        return of_archive(session, &tool, desired, archive).await;
    }

    // A backup whose file has been put back counts again once it passes a test.
    let mut all = written(session, name).await?;
    all.retain(|backup| match &args.backup {
        Some(wanted) => *wanted == backup.name_any(),
        None => !backup.is_missing(),
    });
    let backup = all.last().with_context(|| match &args.backup {
        Some(backup) => format!("{name} has no successful backup {backup}; see `kubectl get stb`"),
        None => format!("{name} has no archive and no backup: run `kubectl ballast backup {name}`"),
    })?;
    of_backup(session, &backup.name_any()).await
}

/// A pod of its own, so that the archiver keeps its memory and its scratch volume.
async fn of_archive(
    session: &Session<'_>,
    tool: &Tool,
    desired: &Desired,
    archive: &DesiredArchive,
) -> Result<Output> {
    let uri = desired.archive_uri(archive);
    let flags = vec![uri.clone(), "--json".to_owned()];
    let mut pod = tool
        .runner
        .pod("verify", flags, &archive.bucket, Some(archive));
    if let Some(keys) = desired.backup.as_ref().and_then(|b| b.encryption.as_ref()) {
        let identity = mount_identity(&mut pod, &keys.identity_secret_ref);
        add_flags(&mut pod, [identity]);
    }
    let proof: Proof = tool.run(session, "verify", pod.clone()).await?;
    tell_operator(session, desired, &proof).await;

    let cause = naming_key_secret(&pod, proof.message.as_deref().unwrap_or_default());
    ensure!(
        proof.outcome != Outcome::Failed,
        "the restore test of {uri} failed: {cause}"
    );
    ensure!(
        proof.outcome == Outcome::Passed,
        "the restore test of {uri} could not run: {cause}"
    );
    let text = format!(
        "{uri}: restored revision {} in {:.1}s{}",
        proof.revision,
        proof.restore_seconds,
        compared(proof.witness.as_ref())
    );
    Ok(Output::new(text, json!(proof)))
}

/// Records a failed test on the StoreCluster, for its conditions and alerts, or withdraws one.
async fn tell_operator(session: &Session<'_>, desired: &Desired, proof: &Proof) {
    let failure = match proof.outcome {
        Outcome::Failed => Some(json!(recorded_proof(proof)).to_string()),
        Outcome::Passed if desired.failed_proof.is_some() => None,
        Outcome::Passed | Outcome::CouldNotRun => return,
    };

    let change = json!({ "metadata": { "annotations": { FAILED_PROOF_ANNOTATION: failure } } });
    if let Err(error) = session.patch::<StoreCluster>(&desired.name, change).await {
        note(&format!(
            "warning: the store's status will not show this result: {error}"
        ));
    }
}

async fn of_backup(session: &Session<'_>, name: &str) -> Result<Output> {
    // Each new value asks for one proof.
    let request = clock::now_micros().to_string();
    let annotated = session.set_annotation::<StoreBackup>(name, VERIFY_REQUEST, &request);
    annotated.await?;
    let result = session
        .wait(async || progress(&session.existing(name).await?, &request))
        .await?;
    let backup: StoreBackup = session.existing(name).await?;
    Ok(Output::new(
        format!("backup {name}: {result}"),
        json!(backup.proof()),
    ))
}

fn progress(backup: &StoreBackup, request: &str) -> Result<Progress> {
    let name = backup.name_any();
    let answer = backup
        .proof()
        .filter(|p| p.request.as_deref() == Some(request));
    let Some(proof) = answer else {
        return Ok(Progress::Waiting(format!(
            "waiting for the restore test of backup {name}"
        )));
    };
    let cause = proof.message.as_deref().unwrap_or_default();
    match proof.outcome {
        ProofOutcome::Failed => bail!("the restore test of backup {name} failed: {cause}"),
        ProofOutcome::CouldNotRun => {
            bail!("the restore test of backup {name} could not run: {cause}")
        }
        ProofOutcome::Passed => Ok(Progress::Done(format!(
            "restored in {}s{}",
            proof.duration_seconds.unwrap_or_default(),
            compared(proof.witness.as_ref())
        ))),
    }
}

fn compared(witness: Option<&String>) -> String {
    witness.map_or_else(
        || "; no member's hash was recorded to compare with".to_owned(),
        |member| format!("; its hash equals that of member {member}"),
    )
}
