//! Builds the servers of earlier releases from the repository's history, once for each cache.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_e2e::host::{command, paths};
use ballast_e2e::servers::store_server::Program;

/// Release 0.1.0, which has no authentication.
pub(crate) const FIRST: &str = "118d90e";
/// Release 0.2.0.
pub(crate) const SECOND: &str = "7e08721";

pub(crate) fn server(commit: &str) -> Result<Program> {
    let folder = paths::cache()?.join("releases").join(commit);
    let path = folder.join("ballast");
    if !path.exists() {
        build(commit, &folder).with_context(|| format!("build the server of {commit}"))?;
    }
    Ok(Program {
        name: commit.to_owned(),
        path,
    })
}

fn build(commit: &str, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder)?;
    let sources = tempfile::tempdir_in(folder)?;
    let (archive, target) = (sources.path().join("tar"), sources.path().join("target"));
    let mut git = Command::new("git");
    git.arg("archive").arg("--output").arg(&archive).arg(commit);
    command::stdout(git.current_dir(paths::repository()))
        .context("this clone may lack the commit; if it is shallow, run `git fetch --unshallow`")?;
    tar::Archive::new(fs::File::open(archive)?).unpack(&sources)?;
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--workspace", "--bin", "ballast"]);
    command::stdout(cargo.env("CARGO_TARGET_DIR", &target).current_dir(&sources))?;
    Ok(fs::rename(
        target.join("debug/ballast"),
        folder.join("ballast"),
    )?)
}
