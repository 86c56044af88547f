//! The `backup` command.

use anyhow::{Result, bail, ensure};
use ballast_operator_core::clock;
use ballast_operator_core::crd::labels::WITHOUT_QUORUM_REQUEST;
use ballast_operator_core::crd::{ClusterRef, StoreBackup, StoreBackupSpec};
use kube::ResourceExt;
use serde_json::json;

use super::output::Output;
use super::session::{Progress, Session};

pub(super) async fn backup(
    session: &Session<'_>,
    store: &str,
    name: Option<&str>,
    member: Option<&str>,
) -> Result<Output> {
    let found = session.store(store).await?;
    let member = member.map(|member| found.member(member)).transpose()?;
    let spec = &found.object.spec;
    ensure!(
        spec.backup.is_some(),
        "{store} has no backup storage: set spec.backup with `kubectl edit stc {store}`"
    );
    ensure!(
        spec.replicas > 0,
        "{store} is hibernated: raise spec.replicas first"
    );
    let cluster_ref = ClusterRef {
        name: store.to_owned(),
    };

    // With `generateName`, a request that the client repeats would create a second backup. The
    // longest name of a store leaves room for these eight digits.
    let unique = clock::now_micros().as_microsecond() & 0xffff_ffff;
    let generated = format!("{store}-manual-{unique:08x}");
    let name = name.unwrap_or(&generated);
    let mut backup = StoreBackup::new(name, StoreBackupSpec { cluster_ref });
    if let Some(member) = member {
        let annotations = backup.annotations_mut();
        annotations.insert(WITHOUT_QUORUM_REQUEST.to_owned(), member.name.clone());
    }
    session.create::<StoreBackup>(json!(backup)).await?;

    let result = session
        .wait(async || progress(session.existing(name).await?))
        .await?;
    let backup: StoreBackup = session.existing(name).await?;
    Ok(Output::new(
        format!("backup {name}: {result}"),
        json!(backup),
    ))
}

fn progress(backup: StoreBackup) -> Result<Progress> {
    let (name, outcome) = (backup.name_any(), backup.outcome());
    let status = backup.status.unwrap_or_default();
    let message = status
        .message
        .unwrap_or_else(|| "waiting for the operator".to_owned());
    Ok(match (outcome, status.artifact) {
        (None, _) => Progress::Waiting(format!("backup {name}: {message}")),
        (Some(true), Some(artifact)) => Progress::Done(format!("{message}\n{}", artifact.uri)),
        (Some(true), None) => Progress::Done(message),
        (Some(false), _) => bail!("backup {name} failed: {message}"),
    })
}
