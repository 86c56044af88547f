//! Boots a minimal Debian in a container, on which the suites install Ballast as a user would.
//!
//! The container runs systemd and has Debian's `etcdctl`. It has no compiler and no clone, and its
//! network namespace has only loopback.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::host::command::stdout;
use crate::host::{packages, paths};
use crate::progress::Progress;
use crate::wait::wait_for_blocking;

/// Packages beyond Debian's essential ones.
const PACKAGES: &str = "adduser,etcd-client,systemd";

/// What dpkg needs, and what systemd needs to sandbox a service.
const CAPABILITIES: [&str; 11] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_ADMIN",
    "CAP_SYS_CHROOT",
];

/// Ends a container whose suite was killed before it could remove it.
const LIFETIME_MAX: &str = "15min";

/// Returns the cached archive of the root file system, built from the host's apt sources.
pub fn root_archive(progress: &Progress) -> Result<PathBuf> {
    root_archive_with(PACKAGES, progress)
}

/// Like [`root_archive`], with other packages, whose names are separated by commas.
pub fn root_archive_with(included: &str, progress: &Progress) -> Result<PathBuf> {
    packages::ensure_named(&["mmdebstrap", "runc"])?;
    let cache = paths::cache()?;
    let archive = cache.join(format!("debian-{included}.tar"));
    if archive.exists() {
        return Ok(archive);
    }
    fs::create_dir_all(&cache)?;
    let partial = tempfile::Builder::new()
        .suffix(".tar")
        .tempfile_in(&cache)?;
    let sources = [
        "/etc/apt/sources.list.d/debian.sources",
        "/etc/apt/sources.list",
    ]
    .into_iter()
    .find(|path| Path::new(path).exists())
    .context("found no Debian sources in /etc/apt")?;
    let mut bootstrap = Command::new("mmdebstrap");
    bootstrap.args(["--variant=essential", "--include", included, "bookworm"]);
    bootstrap.arg(partial.path()).arg(sources);
    progress.step("bootstrapping Debian", || stdout(&mut bootstrap))?;
    partial.persist(&archive)?;
    Ok(archive)
}

/// A running container. Dropping it removes the container and its files.
pub struct Debian {
    id: String,
    bundle: TempDir,
}

impl Debian {
    /// Boots a fresh system and waits for systemd.
    pub fn boot() -> Result<Self> {
        let archive = root_archive(&Progress::new())?;
        let bundle = TempDir::with_prefix("ballast-debian-")?;
        let name = bundle.path().file_name().expect("it has a prefix");
        let debian = Self {
            id: name.display().to_string(),
            bundle,
        };
        fs::create_dir(debian.path("/"))?;
        stdout(
            Command::new("tar")
                .arg("-xf")
                .arg(archive)
                .arg("-C")
                .arg(debian.path("/")),
        )?;
        fs::write(debian.path("/etc/hosts"), "127.0.0.1 localhost\n")?;
        debian.write_spec()?;

        // The container inherits these streams, so a pipe would never close.
        let log = debian.bundle.path().join("runc.log");
        let mut run = debian.runc(&["run", "--detach", &debian.id]);
        run.stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?);
        ensure!(
            run.status()?.success(),
            "runc failed: {}",
            fs::read_to_string(log)?
        );
        wait_for_blocking("systemd has booted", Duration::from_mins(1), || {
            debian
                .shell("systemctl is-active multi-user.target")
                .map(Some)
        })?;
        debian.shell(&format!(
            "systemd-run --on-active={LIFETIME_MAX} systemctl --force exit"
        ))?;
        Ok(debian)
    }

    /// Adapts runc's default configuration, which already unshares the namespaces, to systemd.
    fn write_spec(&self) -> Result<()> {
        stdout(&mut self.runc(&["spec"]))?;
        let path = self.bundle.path().join("config.json");
        let mut spec: Value = serde_json::from_slice(&fs::read(&path)?)?;
        spec["root"]["readonly"] = json!(false);
        spec["process"] = json!({
            "args": ["/lib/systemd/systemd"],
            "env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "container=runc"],
            "cwd": "/root",
            "user": { "uid": 0, "gid": 0 },
            "capabilities": {
                "bounding": CAPABILITIES,
                "effective": CAPABILITIES,
                "permitted": CAPABILITIES,
            },
        });
        // systemd manages the container's own cgroup, and sees no other.
        spec["linux"]["cgroupsPath"] = json!(format!("/{}", self.id));
        let namespaces = ["cgroup", "ipc", "mount", "network", "pid", "uts"];
        spec["linux"]["namespaces"] = json!(namespaces.map(|kind| json!({ "type": kind })));
        for mount in spec["mounts"].as_array_mut().into_iter().flatten() {
            if mount["type"] == "cgroup" {
                mount["options"] = json!(["nosuid", "noexec", "nodev", "rw"]);
            }
        }
        Ok(fs::write(path, spec.to_string())?)
    }

    /// The host's path for an absolute path in the container.
    pub fn path(&self, inside: &str) -> PathBuf {
        self.bundle.path().join(format!("rootfs{inside}"))
    }

    /// Runs a script as root in the container, and returns its trimmed output.
    pub fn shell(&self, script: &str) -> Result<String> {
        let arguments = ["exec", &self.id, "timeout", "60", "sh", "-ec", script];
        let output = stdout(&mut self.runc(&arguments)).with_context(|| {
            let journal = stdout(&mut self.runc(&["exec", &self.id, "journalctl", "--lines=20"]));
            format!("the journal ends with:\n{}", journal.unwrap_or_default())
        })?;
        Ok(output.trim().to_owned())
    }

    /// Writes, reads and saves the store on the container's 127.0.0.1:2379.
    pub fn check_store(&self) -> Result<()> {
        let output = self.shell("etcdctl put greeting hello && etcdctl get greeting")?;
        ensure!(
            output == "OK\ngreeting\nhello",
            "etcdctl printed {output:?}"
        );
        self.shell("etcdctl snapshot save backup.db && ballast snapshot verify backup.db")?;
        Ok(())
    }

    fn runc(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("runc");
        command.args(arguments).current_dir(self.bundle.path());
        command
    }
}

impl Drop for Debian {
    fn drop(&mut self) {
        if let Err(error) = stdout(&mut self.runc(&["delete", "--force", &self.id])) {
            Progress::new().detail(&format!(
                "failed to remove container {}: {error:#}",
                self.id
            ));
        }
    }
}
