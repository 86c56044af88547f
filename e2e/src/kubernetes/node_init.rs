//! Runs as PID 1 of a node and supervises its programs: the hidden subcommand `node-init`.
//!
//! It starts in its own mount, PID, UTS and network namespaces. It mounts the node's directories at
//! their usual paths, starts containerd, the kubelet and kube-proxy, restarts each when it exits,
//! and reaps orphans. When it is killed, the kernel kills the node's processes and drops its
//! mounts.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind_recursive, mount_change,
    mount_move, unmount,
};
use rustix::process::{WaitOptions, wait};
use serde::{Deserialize, Serialize};

use super::cgroups;
use crate::wait::now;

/// The node's configuration, passed as a JSON file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeSpec {
    pub host_name: String,
    /// Holds the directories that [`set_up_mounts`] mounts.
    pub folder: PathBuf,
    /// The cgroup of the node's own programs, below each controller.
    pub cgroup: String,
    /// The programs, in start order.
    pub programs: Vec<NodeProgram>,
}

/// A program the node keeps running.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeProgram {
    pub name: String,
    pub path: PathBuf,
    pub arguments: Vec<String>,
    /// The program is not started until this file exists.
    pub needs: Option<PathBuf>,
    pub log: PathBuf,
}

/// Runs the node. Returns only with an error.
pub fn run(spec: &Path) -> Result<()> {
    let spec: NodeSpec =
        serde_json::from_slice(&fs::read(spec)?).context("parsing the node's configuration")?;
    rustix::system::sethostname(spec.host_name.as_bytes()).context("setting the host name")?;
    cgroups::join(&spec.cgroup)?;
    set_up_mounts(&spec.folder)?;
    supervise(&spec.programs)
}

/// Sets up the node's private mounts: its own /proc and /sys with the host's cgroups, empty /run,
/// /tmp, /var/lib and /var/log, and the node's persistent directories inside those.
fn set_up_mounts(folder: &Path) -> Result<()> {
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .context("making the mounts private")?;
    let saved = folder.join("cgroup");
    fs::create_dir_all(&saved)?;
    mount_bind_recursive("/sys/fs/cgroup", &saved).context("saving the cgroup mounts")?;
    let plain = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("sysfs", "/sys", "sysfs", plain, None).context("/sys")?;
    mount_move(&saved, "/sys/fs/cgroup").or_else(|_| -> Result<()> {
        // A kernel may refuse to move a mount with submounts; binding does the same.
        mount_bind_recursive(&saved, "/sys/fs/cgroup").context("restoring the cgroup mounts")?;
        unmount(&saved, UnmountFlags::DETACH).context("unmounting the saved cgroups")
    })?;
    mount("proc", "/proc", "proc", plain, None).context("/proc")?;

    for (path, mode) in [
        ("/run", c"mode=755"),
        ("/tmp", c"mode=1777"),
        ("/var/lib", c"mode=755"),
        ("/var/log", c"mode=755"),
    ] {
        mount(
            "tmpfs",
            path,
            "tmpfs",
            MountFlags::NOSUID | MountFlags::NODEV,
            Some(mode),
        )
        .with_context(|| path.to_owned())?;
    }
    for (source, target) in [
        ("containerd", "/var/lib/containerd"),
        ("kubelet", "/var/lib/kubelet"),
        ("cni", "/var/lib/cni"),
        ("pod-logs", "/var/log/pods"),
    ] {
        let source = folder.join(source);
        fs::create_dir_all(&source)?;
        fs::create_dir_all(target)?;
        mount_bind_recursive(&source, target).with_context(|| target.to_owned())?;
    }
    // Volumes mounted by the kubelet must appear in containers that are already running.
    mount_change(
        "/",
        MountPropagationFlags::SHARED | MountPropagationFlags::REC,
    )
    .context("making the mounts shared")
}

/// Returns only with an error: a node runs until it is killed.
fn supervise(programs: &[NodeProgram]) -> Result<()> {
    let mut running: BTreeMap<u32, usize> = BTreeMap::new();
    let mut not_before: Vec<Instant> = vec![now(); programs.len()];
    loop {
        while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
            if let Some(index) = running.remove(&pid.as_raw_nonzero().get().cast_unsigned()) {
                not_before[index] = now() + Duration::from_secs(1);
            }
        }
        for (index, program) in programs.iter().enumerate() {
            let skip = running.values().any(|&other| other == index)
                || now() < not_before[index]
                || program.needs.as_ref().is_some_and(|needs| !needs.exists());
            if !skip {
                running.insert(start(program)?, index);
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn start(program: &NodeProgram) -> Result<u32> {
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&program.log)
        .with_context(|| program.log.display().to_string())?;
    let child = Command::new(&program.path)
        .args(&program.arguments)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| program.path.display().to_string())?;
    Ok(child.id())
}
