//! Provides the programs that are never built here: kubeadm and promtool.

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

/// Extracts promtool from Debian's package. Installing the package would start a Prometheus.
pub fn promtool() -> Result<PathBuf> {
    let _lock = tool("promtool", "", &[]).lock()?;
    let tools = paths::cache()?.join("tools");
    let program = tools.join("promtool");
    if program.exists() {
        return Ok(program);
    }
    fs::create_dir_all(&tools)?;
    let dir = tempfile::tempdir_in(&tools)?;
    let script = "apt-get update -qq && apt-get download -qq prometheus && dpkg-deb -x *.deb .";
    command::stdout(Command::new("sh").args(["-c", script]).current_dir(&dir))?;
    fs::rename(dir.path().join("usr/bin/promtool"), &program).context("extracting promtool")?;
    Ok(program)
}
