//! The `backup` command.

use anyhow::{Result, bail, ensure};
use ballast_operator_core::crd::{ClusterRef, StoreBackup, StoreBackupSpec};
use ballast_operator_core::objects::request;
use kube::ResourceExt;
use kube::api::PostParams;
use serde_json::json;

use super::output::Output;
use super::session::{Progress, Session};

pub(super) async fn backup(
    session: &Session<'_>,
    store: &str,
    name: Option<&str>,
) -> Result<Output> {
    let spec = session.store(store).await?.object.spec;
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
    let mut backup = StoreBackup::new("", StoreBackupSpec { cluster_ref });
    backup.metadata.name = name.map(str::to_owned);
    backup.metadata.generate_name = name.is_none().then(|| format!("{store}-manual-"));
    let (api, params) = (session.api(), PostParams::default());
    let created = request::<StoreBackup, _>(
        "create",
        name.unwrap_or(store),
        api.create(&params, &backup),
    );
    let name = &created.await?.name_any();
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
