//! Creates, joins and removes a node's cgroups, under cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use crate::wait::wait_for_blocking;

/// The cgroup hierarchies in use: one folder per v1 controller, or the single v2 one.
fn hierarchies() -> Result<Vec<PathBuf>> {
    let mut folders = mounts()?;
    // Next to v1 hierarchies, the v2 hierarchy has no controllers and is not used.
    if folders.len() > 1 {
        folders.retain(|folder| !folder.ends_with("unified"));
    }
    Ok(folders)
}

/// Every mounted cgroup hierarchy.
fn mounts() -> Result<Vec<PathBuf>> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let folders: Vec<PathBuf> = mounts
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ').skip(1);
            let (mount_point, kind) = (fields.next()?, fields.next()?);
            let ours = mount_point.starts_with("/sys/fs/cgroup") && kind.starts_with("cgroup");
            ours.then(|| PathBuf::from(mount_point))
        })
        .collect();
    if folders.is_empty() {
        bail!("no cgroups are mounted below /sys/fs/cgroup");
    }
    Ok(folders)
}

/// Creates the node's cgroup in every hierarchy. The node's programs and its pods get separate
/// children, because the kubelet kills unknown processes under its cgroup root.
pub(super) fn create(cgroup: &str) -> Result<()> {
    for controller in hierarchies()? {
        for part in ["", "/system", "/pods"] {
            let folder = controller
                .join(cgroup.trim_start_matches('/'))
                .join(part.trim_start_matches('/'));
            fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
            let parent = folder.parent().expect("a cgroup has a parent");
            // A v1 cpuset is empty at first, and nothing can run in it.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let inherited = parent.join(file);
                if folder.join("cpuset.cpu_exclusive").exists() && inherited.exists() {
                    fs::write(folder.join(file), fs::read(inherited)?)?;
                }
            }
            // In v2 the parent must enable each controller for its children.
            if part.is_empty() && parent.join("cgroup.subtree_control").exists() {
                for level in [parent, &folder] {
                    let all = fs::read_to_string(level.join("cgroup.controllers"))?;
                    for name in all.split_whitespace() {
                        fs::write(level.join("cgroup.subtree_control"), format!("+{name}"))?;
                    }
                }
            }
        }
    }
    Ok(())
}

/// Moves this process into the cgroup, in every hierarchy.
pub(super) fn join(cgroup: &str) -> Result<()> {
    for controller in hierarchies()? {
        let procs = controller
            .join(cgroup.trim_start_matches('/'))
            .join("cgroup.procs");
        // Zero means the writing process, whatever its PID is on the host.
        fs::write(&procs, "0").with_context(|| procs.display().to_string())?;
    }
    Ok(())
}

/// Removes the node's cgroups once nothing runs in them.
pub(super) fn remove(cgroup: &str) -> Result<()> {
    // The kubelet creates directories in an unused v2 hierarchy too.
    for controller in mounts()? {
        let folder = controller.join(cgroup.trim_start_matches('/'));
        wait_for_blocking(
            &format!("{} is empty", folder.display()),
            Duration::from_secs(20),
            || {
                remove_tree(&folder)?;
                Ok((!folder.exists()).then_some(()))
            },
        )?;
    }
    Ok(())
}

fn remove_tree(folder: &Path) -> Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        }
    }
    fs::remove_dir(folder).with_context(|| folder.display().to_string())
}
