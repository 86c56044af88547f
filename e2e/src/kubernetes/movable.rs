//! Keeps the disks of the StorageClass `movable`, which outlive nodes, and installs their driver.
//!
//! Kubernetes' own controller attaches and detaches them. So a volume stays with a dead node until
//! that node is declared out of service, as in a cloud.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// The name of both the provisioner and the driver.
pub(super) const DRIVER: &str = "ballast.dev/e2e-movable";

/// The folder with the disk images of the cluster in `state`.
pub(super) fn disks(state: &Path) -> PathBuf {
    state.join("disks")
}

/// Installs the driver, and returns the folder in which Kubernetes must look for it.
pub(super) fn install_driver(state: &Path) -> Result<PathBuf> {
    let plugins = state.join("volume-plugins");
    let folder = plugins.join(DRIVER.replace('/', "~"));
    let program = folder.join("e2e-movable");

    if !program.exists() {
        fs::create_dir_all(disks(state))?;
        fs::create_dir_all(folder)?;
        fs::write(&program, include_str!("movable.sh"))?;
        fs::set_permissions(program, Permissions::from_mode(0o755))?;
    }
    Ok(plugins)
}
