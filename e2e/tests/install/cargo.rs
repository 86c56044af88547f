//! Tests `cargo install --git` of the clone's last commit, and runs the result on a bare Debian.
//!
//! The build is not optimised, and keeps its target folder: a second run compiles no dependency.

use std::fs;
use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::debian::Debian;
use ballast_e2e::host::paths;

const PROGRAMS: [&str; 3] = ["ballast", "ballast-operator", "kubectl-ballast"];

#[test]
fn the_programs_from_cargo_install_run_without_the_repository() -> Result<()> {
    let root = tempfile::tempdir()?;
    let url = format!("file://{}", paths::repository().canonicalize()?.display());
    let output = Command::new("cargo")
        .args(["install", "--debug", "--locked", "--git", &url])
        .args(["ballast-server", "ballast-operator", "--root"])
        .arg(root.path())
        .arg("--target-dir")
        .arg(paths::cache()?.join("cargo-install"))
        .env("CARGO_INCREMENTAL", "0")
        .current_dir(root.path())
        .output()?;
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");

    let debian = Debian::boot()?;
    for entry in fs::read_dir(root.path().join("bin"))? {
        let entry = entry?;
        fs::copy(
            entry.path(),
            debian.path("/usr/local/bin").join(entry.file_name()),
        )?;
    }
    assert_eq!(debian.shell("ls /usr/local/bin")?, PROGRAMS.join("\n"));
    debian.shell("systemd-run --service-type=notify --same-dir ballast --data-dir=./data")?;
    debian.check_store()?;
    assert!(
        debian
            .shell("ballast-operator crds")?
            .contains("storeclusters.ballast.dev")
    );

    let object = debian.shell(
        r#"etcdctl put /registry/configmaps/shop/sign '{"apiVersion": "v1", "kind": "ConfigMap",
             "metadata": {"namespace": "shop", "name": "sign"}, "data": {"text": "open"}}'
           kubectl-ballast history shop/configmap/sign --at latest --endpoints http://127.0.0.1:2379"#,
    )?;
    assert!(object.contains("text: open"), "{object}");
    Ok(())
}
