//! Builds the Containerfile with buildah and the tutorial's commands, and runs the images.
//!
//! Nothing is pulled, and the build has no network. The base image is a Debian with a C compiler,
//! into which this machine's Rust and its downloaded crates are mounted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{debian, packages, paths, tools};
use ballast_e2e::progress::Progress;
use ballast_packaging::platform::Platform;
use ballast_packaging::{RELEASE, write_products};
use tempfile::TempDir;

use crate::support::{C_LIBRARY_NOTICES, Unpacked, assert_notices};
use crate::tutorial;

/// What the Containerfile and the tutorial need of the packages in Rust's own image.
const PACKAGES: &str = "gcc,libc6-dev,libssl-dev,make,openssl,pkg-config";

/// A shell whose buildah has a storage of its own.
struct Shell {
    home: TempDir,
    /// Holds the build's cache mounts, so that a second run compiles no dependency.
    kept: PathBuf,
}

impl Shell {
    fn new() -> Result<Self> {
        packages::ensure_named(&["buildah", "runc"])?;
        let kept = paths::cache()?.join("containerfile");
        fs::create_dir_all(&kept)?;
        Ok(Self {
            home: tempfile::tempdir_in(&kept)?,
            kept,
        })
    }

    /// Runs a script in the clone. It has only loopback, and its mounts and processes end with it.
    fn run(&self, script: &str, arguments: &[&Path]) -> Result<String> {
        let functions = include_str!("containerfile.sh");
        let mut bash = Command::new("unshare");
        bash.args([
            "--net",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "bash",
            "-c",
        ])
        .args([&format!("{functions}\n{script}"), "bash"])
        .args(arguments)
        .current_dir(paths::repository())
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin")
        .env("HOME", self.home.path())
        .env("TMPDIR", &self.kept)
        .env("TOOLCHAIN", toolchain()?)
        .env("CARGO_HOME", cargo_home()?);
        stdout(&mut bash)
    }

    fn unpack(&self, name: &str) -> Result<Unpacked> {
        let archive = self.home.path().join(format!("{name}.tar"));
        let save = format!("buildah push localhost/{name}:{RELEASE} \"docker-archive:$1\"");
        self.run(&save, &[&archive])?;
        Unpacked::open(&archive)
    }
}

fn toolchain() -> Result<String> {
    Ok(stdout(Command::new("rustc").arg("--print=sysroot"))?
        .trim()
        .to_owned())
}

fn cargo_home() -> Result<PathBuf> {
    let named = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = named.or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    home.context("neither CARGO_HOME nor HOME is set")
}

#[test]
fn the_tutorials_builds_give_the_images_of_make_and_a_plugin() -> Result<()> {
    let progress = Progress::new();
    let shell = Shell::new()?;
    let debian = debian::root_archive_with(PACKAGES, &progress)?;
    let kubectl = tools::path("kubectl")?.canonicalize()?;
    shell.run(r#"make_base_images "$@""#, &[&debian, &kubectl])?;

    // The section's other steps need kind.
    let builds: String = (tutorial::steps()?.into_iter())
        .filter(|step| step.section == tutorial::WITH_DOCKER && step.commands.starts_with("build"))
        .map(|step| step.commands)
        .collect();
    progress.step("building", || shell.run(&builds, &[]))?;

    let built = [shell.unpack("ballast")?, shell.unpack("ballast-operator")?];
    let server = built[0].root().join("usr/local/bin/ballast");
    let operator = built[1].root().join("usr/local/bin/ballast-operator");
    let notices = paths::repository().join("packaging/notices");
    let archives = write_products(
        &Platform::native(),
        &server,
        &operator,
        &notices,
        shell.home.path(),
    )?;
    for (built, archive) in built.iter().zip(archives) {
        assert_eq!(describe(built)?, describe(&Unpacked::open(&archive)?)?);
        assert_notices(&built.notices()?, &[C_LIBRARY_NOTICES]);
    }

    let etcdctl = tools::path("etcdctl")?;
    let served = shell.run(
        &format!(r#"put_and_get ballast:{RELEASE} "$1""#),
        &[&etcdctl],
    )?;
    assert_eq!(served, "OK\ngreeting\nhello\n");
    for command in [
        &format!("run ballast-operator:{RELEASE} ballast-operator --version"),
        "~/.local/bin/kubectl-ballast --version",
        "run ballast-shell kubectl ballast --version",
    ] {
        let version = shell.run(command, &[])?;
        assert!(version.contains(RELEASE), "{command}: {version}");
    }
    Ok(())
}

/// The image's settings, and its files with their modes and owners.
fn describe(image: &Unpacked) -> Result<Vec<String>> {
    let mut find = Command::new("find");
    find.arg(image.root())
        .args(["-mindepth", "1", "-printf", "%P %M %U:%G\n"]);
    let mut lines: Vec<String> = stdout(&mut find)?.lines().map(str::to_owned).collect();
    lines.sort();
    let config = &image.config["config"];
    for setting in ["Entrypoint", "Env", "User", "WorkingDir"] {
        lines.push(format!("{setting} {}", config[setting]));
    }
    // One builder writes an empty list where the other writes none.
    lines.push(format!("Cmd {}", config["Cmd"][0]));
    Ok(lines)
}

#[test]
fn the_default_base_image_has_the_rust_of_the_clone() -> Result<()> {
    let read = |name| fs::read_to_string(paths::repository().join(name));
    let toolchain = read("rust-toolchain.toml")?;
    let channel = toolchain
        .lines()
        .find_map(|line| line.strip_prefix("channel = "));
    let version = channel.context("no channel")?.trim_matches('"');
    assert!(read("Containerfile")?.contains(&format!("RUST_IMAGE=rust:{version}-")));
    Ok(())
}
