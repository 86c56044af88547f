//! Holds the add-on manifests (StorageClasses, CoreDNS), and runs kubectl and Helm.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::host::{command, tools};

pub const STORAGE_CLASS: &str = include_str!("manifests/storage-class.yaml");
pub const COREDNS: &str = include_str!("manifests/coredns.yaml");

/// Applies a manifest as `kubectl apply` does.
pub fn apply(kubeconfig: &Path, manifest: &str) -> Result<()> {
    kubectl(
        kubeconfig,
        &["apply", "--server-side", "--force-conflicts", "-f", "-"],
        manifest,
    )
    .map(|_| ())
}

/// Runs kubectl with this input, and returns what it prints.
pub fn kubectl(kubeconfig: &Path, arguments: &[&str], input: &str) -> Result<String> {
    command::stdout_with_input(
        Command::new(tools::path("kubectl")?)
            .env("KUBECONFIG", kubeconfig)
            .args(arguments),
        input,
    )
}

/// Runs helm, and returns what it prints.
pub fn helm(kubeconfig: &Path, arguments: &[&str]) -> Result<String> {
    command::stdout_with_input(
        Command::new(tools::path("helm")?)
            .env("KUBECONFIG", kubeconfig)
            .args(arguments),
        "",
    )
}
