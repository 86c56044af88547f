//! Installs a tool from conda-forge with `micromamba`, `mamba` or `conda`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::{Tool, link};
use crate::host::{command, packages, paths};
use crate::progress::Progress;

/// Installs the tool into an environment of its own, unless that exists, and returns its prefix.
pub(super) fn environment(tool: &Tool, progress: &Progress) -> Result<PathBuf> {
    let _lock = tool.lock()?;
    let name = format!("conda-{}", tool.conda_packages[0].replace('=', "-"));
    let prefix = paths::cache()?.join("tools").join(name);
    // An environment cannot be renamed into place, so a file marks it as complete.
    let marker = prefix.join("complete");
    if marker.exists() {
        progress.detail(&format!("{}: cached, from conda-forge", tool.name));
    } else {
        let client = client().context("none of micromamba, mamba and conda is on the PATH")?;
        if prefix.exists() {
            fs::remove_dir_all(&prefix)?;
        }
        let mut create = Command::new(client);
        create
            .args(["create", "--yes", "--quiet", "--prefix"])
            .arg(&prefix);
        create.args(["--override-channels", "--channel", "conda-forge"]);
        create.args(tool.conda_packages);
        let step = format!("{}: installing from conda-forge", tool.name);
        progress.step(&step, || command::stdout(&mut create))?;
        File::create(marker)?;
    }
    Ok(prefix)
}

/// Installs the tool, and links its programs.
pub(super) fn install(tool: &Tool, progress: &Progress) -> Result<()> {
    let prefix = environment(tool, progress)?;
    let binaries = tool.binaries.iter().map(|(name, _)| name);
    for program in binaries.chain(tool.aliases) {
        let target = prefix.join("bin").join(program);
        // conda-forge has separate programs in place of a multi-call binary.
        if target.exists() {
            link(program, &target)?;
        }
    }
    Ok(())
}

fn client() -> Option<PathBuf> {
    let mut names = ["micromamba", "mamba", "conda"].into_iter();
    names.find_map(|name| packages::program(name).ok())
}
