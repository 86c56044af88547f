//! Runs the packaging targets for the suites, receives what they push, and unpacks their images.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::progress::Progress;
use ballast_testkit::ports::free_port;
use ballast_testkit::process::ServerProcess;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Passages of the notices of a crate, a bundled C library, the standard library and OpenSSL.
pub(crate) const SERVER_NOTICES: &[&str] = &[
    "Tokio Contributors",
    "zstd/LICENSE",
    "The Rust Standard Library",
    "The OpenSSL Project",
];
/// The crate kube has no licence file, so its authors are named.
pub(crate) const OPERATOR_NOTICES: &[&str] = &["Tokio Contributors", "\nkube v", "Author: clux"];
pub(crate) const C_LIBRARY_NOTICES: &[&str] = &[
    "source package glibc",
    "GNU LESSER GENERAL PUBLIC LICENSE",
    "GCC RUNTIME LIBRARY EXCEPTION",
];

pub(crate) fn packaging_binary() -> Result<PathBuf> {
    let packaging = paths::harness_binary()?.with_file_name("ballast-packaging");
    ensure!(packaging.exists(), "{} is not built", packaging.display());
    Ok(packaging)
}

/// `make TARGET` on the dev profile, writing to `out`, with the harness's tools on the PATH.
pub(crate) fn make(target: &str, out: &Path) -> Result<Command> {
    let path = format!(
        "{}/bin:{}",
        paths::cache()?.display(),
        std::env::var("PATH")?
    );
    let mut make = Command::new("make");
    make.args([target, "PROFILE=dev", &format!("OUT={}", out.display())])
        .current_dir(paths::repository())
        .env("PATH", path)
        .env("BALLAST_PACKAGING", packaging_binary()?)
        .env_remove("BALLAST_BIN")
        .env_remove("MAKEFLAGS");
    Ok(make)
}

/// The errors of a command that must fail.
pub(crate) fn refusal(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    assert!(!output.status.success(), "{command:?} has succeeded");
    Ok(String::from_utf8(output.stderr)?)
}

/// Asserts that the licence notices are complete, and contain each passage of each group.
pub(crate) fn assert_notices(notices: &str, groups: &[&[&str]]) {
    assert!(!notices.contains("were not available to this build"));
    for passage in groups.concat() {
        assert!(notices.contains(passage), "the notices lack {passage:?}");
    }
}

/// An image registry without TLS, on loopback.
pub(crate) struct Registry {
    _process: ServerProcess,
    address: String,
    dir: TempDir,
}

impl Registry {
    pub(crate) fn start() -> Result<Self> {
        // `make push` needs it.
        tools::ensure(&["helm"], &Progress::new())?;
        let (dir, address) = (tempfile::tempdir()?, format!("127.0.0.1:{}", free_port()));
        let config = json!({
            "version": "0.1",
            "http": { "addr": address },
            "storage": { "filesystem": { "rootdirectory": dir.path() } },
        });
        let path = dir.path().join("config.json");
        fs::write(&path, config.to_string())?;
        let mut serve = Command::new(tools::prebuilt::docker_registry()?);
        let mut process = ServerProcess::spawn(serve.env_clear().arg("serve").arg(path))?;
        process.wait_for_log_blocking("listening on")?;
        Ok(Self {
            _process: process,
            address,
            dir,
        })
    }

    /// The variables that lead `make push` here.
    pub(crate) fn variables(&self) -> [String; 2] {
        [
            format!("REGISTRY={}", self.address),
            "PLAIN_HTTP=true".to_owned(),
        ]
    }

    pub(crate) fn repositories(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.dir.path().join("docker/registry/v2/repositories"))? {
            names.push(entry?.file_name().display().to_string());
        }
        names.sort();
        Ok(names)
    }

    /// Pulls `NAME:TAG` as a node of that architecture does.
    pub(crate) fn pull(&self, image: &str, architecture: &str) -> Result<Unpacked> {
        let archive = tempfile::NamedTempFile::new()?;
        let mut skopeo = Command::new("skopeo");
        skopeo
            .args([
                "--override-arch",
                architecture,
                "copy",
                "--src-tls-verify=false",
            ])
            .arg(format!("docker://{}/{image}", self.address))
            .arg(format!("docker-archive:{}", archive.path().display()));
        stdout(&mut skopeo)?;
        Unpacked::open(archive.path())
    }
}

/// The configuration and the file system of an image.
pub(crate) struct Unpacked {
    pub(crate) config: Value,
    dir: TempDir,
}

impl Unpacked {
    /// Unpacks a Docker archive.
    pub(crate) fn open(archive: &Path) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        tar::Archive::new(File::open(archive)?).unpack(&dir)?;
        let path = |name: &Value| dir.path().join(name.as_str().unwrap_or_default());
        let manifest: Value = serde_json::from_slice(&fs::read(dir.path().join("manifest.json"))?)?;
        let root = dir.path().join("root");
        fs::create_dir(&root)?;
        for layer in manifest[0]["Layers"]
            .as_array()
            .context("the image has no layers")?
        {
            stdout(
                Command::new("tar")
                    .arg("-xpf")
                    .arg(path(layer))
                    .current_dir(&root),
            )?;
        }
        let config = serde_json::from_slice(&fs::read(path(&manifest[0]["Config"]))?)?;
        Ok(Self { config, dir })
    }

    pub(crate) fn notices(&self) -> Result<String> {
        let path = self.root().join("usr/share/doc/ballast/NOTICES");
        Ok(fs::read_to_string(path)?)
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }
}
