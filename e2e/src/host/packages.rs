//! Installs the missing Debian packages that a node or a suite needs.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::host::command;
use crate::progress::Progress;

/// What a node needs beyond a bare Debian 12.
const PACKAGES: [&str; 9] = [
    "containerd",
    "runc",
    "containernetworking-plugins",
    "nftables",
    "iptables",
    "conntrack",
    "iproute2",
    "util-linux",
    "xfsprogs",
];

/// Installs a node's missing packages, which needs root. The harness does not use their services.
pub fn ensure(progress: &Progress) -> Result<()> {
    install(&PACKAGES, progress)
}

/// Installs those of `packages` that are missing.
pub fn ensure_named(packages: &[&str]) -> Result<()> {
    install(packages, &Progress::new())
}

fn install(packages: &[&str], progress: &Progress) -> Result<()> {
    let installed = installed(packages)?;
    let missing: Vec<&str> = packages
        .iter()
        .copied()
        .filter(|package| !installed.contains(*package))
        .collect();
    if missing.is_empty() {
        progress.detail("all packages are installed");
        return Ok(());
    }
    progress.detail(&format!("apt-get install {}", missing.join(" ")));
    apt(&["update", "-qq"])?;
    let mut arguments = vec!["install", "-y", "-qq", "--no-install-recommends"];
    arguments.extend(&missing);
    apt(&arguments)
}

/// The subset of `packages` that is installed.
fn installed(packages: &[&str]) -> Result<BTreeSet<String>> {
    let output = Command::new("dpkg-query")
        .args(["-W", "-f=${db:Status-Status} ${Package}\\n"])
        .args(packages)
        .output()
        .context("dpkg-query: this harness runs on Debian 12")?;
    // dpkg-query fails if one package is unknown, but still lists the others.
    let text = String::from_utf8_lossy(&output.stdout);
    let names = text
        .lines()
        .filter_map(|line| line.strip_prefix("installed "));
    Ok(names.map(str::to_owned).collect())
}

fn apt(arguments: &[&str]) -> Result<()> {
    let mut apt = Command::new("apt-get");
    apt.args(arguments).env("DEBIAN_FRONTEND", "noninteractive");
    command::stdout(&mut apt).map(drop)
}
