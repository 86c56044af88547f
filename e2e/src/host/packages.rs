//! Finds the programs and libraries of this machine that a node or a suite needs.
//!
//! `.ci/packages` checks for them, and as root on Debian installs those that are missing.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::host::paths;

/// Checks for root and for the programs of a Kubernetes node. Their services are not used.
pub fn ensure_node() -> Result<()> {
    ensure_named(&["root", "node"])
}

/// Checks for the content of these Debian packages.
pub fn ensure_named(packages: &[&str]) -> Result<()> {
    let script = paths::repository().join(".ci/packages");
    let mut check = Command::new(&script);
    let status = check.args(packages).stdin(Stdio::null()).status();
    let status = status.with_context(|| format!("failed to start {}", script.display()))?;
    ensure!(status.success(), "this machine lacks what is named above");
    Ok(())
}

/// The first program of this name on the PATH.
pub fn program(name: &str) -> Result<PathBuf> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&folders).map(|folder| folder.join(name));
    let found = candidates.find(|path| path.is_file());
    found.with_context(|| format!("{name} is not on the PATH"))
}

/// The folder of the CNI plugins: Debian's, Fedora's, or that of their own releases.
pub fn cni_plugins() -> Result<&'static str> {
    let folders = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"];
    let found = (folders.into_iter()).find(|folder| Path::new(folder).join("bridge").exists());
    found.with_context(|| format!("none of {folders:?} holds the CNI plugins"))
}

/// The library that shifts the clock of a program that preloads it.
pub fn libfaketime() -> Result<PathBuf> {
    ensure_named(&["libfaketime"])?;
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let paths = [&multiarch, "/usr/lib64", "/usr/lib"]
        .map(|folder| Path::new(folder).join("faketime/libfaketime.so.1"));
    let found = paths.iter().find(|path| path.exists()).cloned();
    found.with_context(|| format!("none of {paths:?} exists"))
}
