//! Runs the commands and samples of docs/setups/hosted-control-planes.md in a scenario's namespace.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::shell;
use ballast_e2e::kubernetes::s3;
use ballast_e2e::markdown;

use super::archive;
use super::store::Store;

pub(super) const PAGE: &str = include_str!("../../../../docs/setups/hosted-control-planes.md");

pub(super) fn shared<'a>(scenario: &Store<'a>) -> Store<'a> {
    Store::new(scenario.world, scenario.namespace, "shared")
}

/// The working directory of the page's commands.
pub(super) fn folder(store: &Store<'_>) -> PathBuf {
    store.world.cluster.state().join(store.namespace)
}

/// A shell for commands that are written for the page's namespace.
pub(super) fn shell(store: &Store<'_>, script: &str) -> Result<Command> {
    let script = script.replace("-n stores", &format!("-n {}", store.namespace));
    let mut shell = shell::command(&folder(store), &script)?;
    shell.env("KUBECONFIG", store.world.cluster.kubeconfig(0));
    Ok(shell)
}

/// Runs the page's block of commands that contains `part`.
pub(super) fn run(store: &Store<'_>, part: &str) -> Result<String> {
    stdout(&mut shell(store, markdown::commands(PAGE, part)?)?)
}

/// Creates the working directory, and the archive's key.
pub(super) fn prepare(store: &Store<'_>) -> Result<()> {
    fs::create_dir_all(folder(store))?;
    fs::write(folder(store).join("backup.key"), archive::IDENTITY)?;
    let key = "kubectl -n stores create secret generic backup-key --from-file=identity=backup.key";
    stdout(&mut shell(store, key)?).map(drop)
}

/// A sample with this scenario's namespace, this cluster's bucket and smaller members.
pub(super) fn adapted(store: &Store<'_>, sample: &str) -> String {
    sample
        .replace(".stores.svc", &format!(".{}.svc", store.namespace))
        .replace(
            "namespace: stores",
            &format!("namespace: {}", store.namespace),
        )
        .replace("region: eu-west-1", &format!("endpoint: {}", s3::ENDPOINT))
        .replace("16Gi", "1Gi")
        .replace("4Gi", "1Gi")
        .replace("memory: 1Gi", "memory: 128Mi")
}
