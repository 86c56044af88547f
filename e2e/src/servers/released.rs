//! Builds the servers of earlier releases from the repository's history, once for each cache.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::store_server::Program;
use crate::host::{command, paths};

/// Release 0.1.0, the oldest.
pub const OLDEST: &str = "118d90e";
/// Release 0.4.0, the last that records neither an origin nor a forced cluster.
pub const WITHOUT_ORIGINS: &str = "fb144e13";
/// Release 0.6.0.
pub const PREVIOUS: &str = "b62fdfd5";

const TOOLCHAIN: &str = "rust-toolchain.toml";

/// The dev build of a release.
pub fn server(commit: &str) -> Result<Program> {
    cached(commit, false)
}

/// The `release` build, for tests with bounds on time.
pub fn optimised_server(commit: &str) -> Result<Program> {
    cached(commit, true)
}

fn cached(commit: &str, is_optimised: bool) -> Result<Program> {
    let releases = paths::cache()?.join("releases");
    let (name, built) = if is_optimised {
        ("ballast-optimised", "release/ballast")
    } else {
        ("ballast", "debug/ballast")
    };
    let path = releases.join(commit).join(name);
    fs::create_dir_all(releases.join(commit))?;

    // The releases share a target folder, and so the dependencies that they have in common. The
    // lock keeps one build from taking the program of another.
    let lock = fs::File::create(releases.join("lock"))?;
    lock.lock()?;
    if !path.exists() {
        let target = releases.join("target");
        build(commit, &target, is_optimised)
            .with_context(|| format!("build the server of {commit}"))?;
        // Cargo's file is a hard link to one that the next build writes again.
        let copy = path.with_extension("new");
        fs::copy(target.join(built), &copy)?;
        fs::rename(copy, &path)?;
    }
    Ok(Program {
        name: commit.to_owned(),
        path,
    })
}

fn build(commit: &str, target: &Path, is_optimised: bool) -> Result<()> {
    let sources = tempfile::tempdir()?;
    let archive = sources.path().join("tar");
    let mut git = Command::new("git");
    git.arg("archive").arg("--output").arg(&archive).arg(commit);
    command::stdout(git.current_dir(paths::repository()))
        .context("this clone may lack the commit; if it is shallow, run `git fetch --unshallow`")?;
    let mut archive = tar::Archive::new(fs::File::open(archive)?);
    // With the commit's old file times, cargo could take the build of one release for another's.
    archive.set_preserve_mtime(false);
    archive.unpack(&sources)?;

    // Each release pins the compiler of its day, which this machine need not have.
    let toolchain = paths::repository().join(TOOLCHAIN);
    fs::copy(toolchain, sources.path().join(TOOLCHAIN))?;

    let mut cargo = Command::new("cargo");
    cargo
        .args([
            "build",
            "--locked",
            "--package=ballast-server",
            "--bin=ballast",
        ])
        .args(is_optimised.then_some("--release"))
        .env("CARGO_TARGET_DIR", target)
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .env("CARGO_INCREMENTAL", "0");
    command::stdout(cargo.current_dir(&sources)).map(drop)
}
