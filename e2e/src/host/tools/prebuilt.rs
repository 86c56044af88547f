//! Provides the programs that are never built here: kubeadm, promtool and a registry.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::{Tool, conda, path, tool};
use crate::host::{command, paths};
use crate::progress::Progress;

/// Installs kubeadm from conda-forge. Returns its directory, which also holds the kubelet and the
/// control plane of the same release.
pub fn kubeadm(progress: &Progress) -> Result<PathBuf> {
    let kubeadm = Tool {
        conda_packages: &["kubernetes-node=1.34.3", "kubernetes-server=1.34.3"],
        ..tool("kubeadm", "", &[("kubeadm", "")])
    };
    conda::install(&kubeadm, progress)?;
    Ok(path("kubeadm")?.canonicalize()?.with_file_name(""))
}

pub fn promtool() -> Result<PathBuf> {
    from_debian("prometheus", "promtool")
}

pub fn docker_registry() -> Result<PathBuf> {
    from_debian("docker-registry", "docker-registry")
}

/// Extracts a program from Debian's package. Installing the package would start its service.
fn from_debian(package: &str, name: &'static str) -> Result<PathBuf> {
    let _lock = tool(name, "", &[]).lock()?;
    let tools = paths::cache()?.join("tools");
    let program = tools.join(name);
    if program.exists() {
        return Ok(program);
    }
    fs::create_dir_all(&tools)?;
    let dir = tempfile::tempdir_in(&tools)?;
    let script = r#"apt-get update -qq && apt-get download -qq "$0" && dpkg-deb -x *.deb ."#;
    let mut extract = Command::new("sh");
    command::stdout(extract.args(["-c", script, package]).current_dir(&dir))?;
    let extracted = dir.path().join("usr/bin").join(name);
    fs::rename(extracted, &program).with_context(|| format!("extracting {name}"))?;
    Ok(program)
}
