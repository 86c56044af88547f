//! Tests `cargo install --git` of the clone's last commit, and runs the result on a bare Debian.

use std::fs;
use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::debian::Debian;
use ballast_e2e::host::paths;

#[test]
fn a_server_from_cargo_install_runs_without_the_repository() -> Result<()> {
    let root = tempfile::tempdir()?;
    let url = format!("file://{}", paths::repository().canonicalize()?.display());
    let output = Command::new("cargo")
        .args([
            "install",
            "--verbose",
            "--locked",
            "--git",
            &url,
            "ballast-server",
            "--root",
        ])
        .arg(root.path())
        .current_dir(root.path())
        .output()?;
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    assert!(
        log.contains("server/base2histogram)"),
        "cargo ignored the workspace's [patch]:\n{log}"
    );

    let debian = Debian::boot()?;
    fs::copy(
        root.path().join("bin/ballast"),
        debian.path("/usr/local/bin/ballast"),
    )?;
    debian.shell("systemd-run --service-type=notify --same-dir ballast --data-dir=./data")?;
    debian.check_readme_example()
}
