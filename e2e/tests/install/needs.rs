//! Tests how make targets check the machine. The real apt runs on a package database of its own.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_e2e::host::{command, packages, paths};
use tempfile::TempDir;

const NOBODY: u32 = 65_534;

/// A folder with the Makefile and its scripts, and a PATH that holds only the chosen programs.
struct Machine(TempDir);

impl Machine {
    fn with(programs: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755))?;
        let copy = r#"git ls-files Makefile '*.mk' .ci | xargs cp --parents -t "$0""#;
        let mut shell = Command::new("sh");
        shell.args(["-ec", copy]).arg(folder.path());
        command::stdout(shell.current_dir(paths::repository()))?;
        let bin = folder.path().join("bin");
        fs::create_dir(&bin)?;
        for name in programs.split(' ').chain(["bash", "make", "uname"]) {
            symlink(packages::program(name)?, bin.join(name))?;
        }
        // Whatever gets as far as compiling fails.
        symlink(packages::program("false")?, bin.join("cargo"))?;
        Ok(Self(folder))
    }

    /// Gives apt a database in which Docker's containerd is installed and Debian's is available.
    /// It only prints what it would do.
    fn install_dockers_package(&self) -> Result<()> {
        let root = self.0.path();
        for folder in ["var/lib/apt/lists/partial", "var/cache/apt", "etc/apt"] {
            fs::create_dir_all(root.join(folder))?;
        }
        let package = |name| format!("Package: {name}\nVersion: 1\nArchitecture: all\n");
        let installed = "Status: install ok installed\nConflicts: containerd\n";
        fs::write(root.join("status"), package("containerd.io") + installed)?;
        let available = |name| package(name) + "Filename: none.deb\nSize: 1\n\n";
        let index = available("containerd") + &available("conntrack");
        fs::write(root.join("Packages"), index)?;
        let path = root.display();
        let source = format!("deb [trusted=yes] file:{path} ./\n");
        fs::write(root.join("etc/apt/sources.list"), source)?;
        let settings =
            format!(r#"Dir "{path}"; Dir::State::status "{path}/status"; APT::Get::Simulate "1";"#);
        Ok(fs::write(root.join("apt.conf"), settings)?)
    }

    /// Returns whether the command line succeeded, and all that it printed.
    fn run(&self, user: u32, line: &str) -> Result<(bool, String)> {
        let root = self.0.path();
        let output = Command::new(root.join("bin/bash"))
            .args(["-c", &format!("{line} 2>&1")])
            .env_clear()
            .env("PATH", root.join("bin"))
            .env("HOME", root)
            .env("APT_CONFIG", root.join("apt.conf"))
            .current_dir(root)
            .uid(user)
            .output()?;
        Ok((output.status.success(), String::from_utf8(output.stdout)?))
    }
}

#[test]
fn a_user_without_dpkg_and_go_gets_as_far_as_the_compiler() -> Result<()> {
    let machine = Machine::with("cc pkg-config git tar xz diff nsenter unshare taskset")?;
    for (target, reached) in [("run", "cargo build"), ("test", "cargo-test")] {
        let (_, said) = machine.run(NOBODY, &format!("make {target}"))?;
        ensure!(said.contains(reached), "{said}");
    }
    Ok(())
}

#[test]
fn all_that_is_missing_is_named_at_once() -> Result<()> {
    let (_, said) = Machine::with("git tar diff")?.run(NOBODY, "make test")?;
    for missing in ["program cc", "header openssl/ssl.h", "program xz"] {
        ensure!(said.contains(missing), "{said}");
    }
    ensure!(!said.contains("git") && !said.contains("cargo"), "{said}");
    Ok(())
}

#[test]
fn debians_older_toolchains_are_not_installed() -> Result<()> {
    let machine = Machine::with("apt-get flock")?;
    machine.install_dockers_package()?;
    let (passed, said) = machine.run(0, ".ci/packages go java mvn python3.15")?;
    ensure!(!passed && !said.contains("Debian"), "{said}");
    for toolchain in ["Go 1.27", "JDK 25", "Maven 3.10", "Python 3.15"] {
        ensure!(said.contains(toolchain), "{said}");
    }
    Ok(())
}

#[test]
fn a_target_that_needs_root_says_so_before_it_compiles() -> Result<()> {
    let machine = Machine::with("cc pkg-config")?;
    let targets =
        "up down test-all test-full test-busy nemesis soak planted bench-nodes bench-slow";
    for target in targets.split(' ') {
        let (passed, said) = machine.run(NOBODY, &format!("make {target}"))?;
        let is_refused = !passed && said.starts_with("this target needs root");
        ensure!(is_refused, "make {target}: {said}");
    }
    Ok(())
}

#[test]
fn the_containerd_of_another_package_serves() -> Result<()> {
    let machine = Machine::with("apt-get flock containerd ctr")?;
    machine.install_dockers_package()?;
    let (_, said) = machine.run(0, ".ci/packages containerd conntrack")?;
    ensure!(said.contains("Inst conntrack"), "{said}");
    ensure!(!said.contains("containerd"), "{said}");
    Ok(())
}

#[test]
fn a_package_that_conflicts_with_a_missing_one_is_not_removed() -> Result<()> {
    let machine = Machine::with("apt-get flock")?;
    machine.install_dockers_package()?;
    let (passed, said) = machine.run(0, ".ci/packages containerd")?;
    ensure!(!passed && said.contains("containerd.io"), "{said}");
    ensure!(!said.contains("Remv"), "{said}");
    let (_, unguarded) = machine.run(0, "apt-get install -y containerd")?;
    ensure!(unguarded.contains("Remv containerd.io"), "{unguarded}");
    Ok(())
}
