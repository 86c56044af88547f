//! Gives a server a volume whose writes per second can be capped, as a small cloud disk's are.
//!
//! It needs loop devices, and the blkio controller of cgroup v1.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::fs::{major, minor};
use tempfile::TempDir;

use crate::host::volume;

const CONTROLLER: &str = "/sys/fs/cgroup/blkio";
const BYTES: u64 = 1 << 30;

/// Drop it after its server has ended.
#[derive(Debug)]
pub struct ThrottledVolume {
    folder: TempDir,
    cgroup: TempDir,
}

impl ThrottledVolume {
    pub fn is_possible() -> bool {
        Path::new(CONTROLLER).join("cgroup.procs").exists()
    }

    pub fn create() -> Result<Self> {
        let made = Self {
            folder: TempDir::with_prefix("ballast-throttled-")?,
            cgroup: TempDir::with_prefix_in("ballast-", CONTROLLER).context(CONTROLLER)?,
        };
        volume::create(&made.path(), BYTES)?;
        Ok(made)
    }

    pub fn path(&self) -> PathBuf {
        self.folder.path().join("volume")
    }

    /// Caps the writes of this process to the volume.
    pub fn cap(&self, pid: u32, writes_per_second: u32) -> Result<()> {
        let (device, cgroup) = (fs::metadata(self.path())?.dev(), self.cgroup.path());
        let limit = format!("{}:{} {writes_per_second}", major(device), minor(device));
        fs::write(cgroup.join("blkio.throttle.write_iops_device"), limit)?;
        Ok(fs::write(cgroup.join("cgroup.procs"), pid.to_string())?)
    }
}

impl Drop for ThrottledVolume {
    fn drop(&mut self) {
        let _ = volume::remove(&self.path());
        // The files of a cgroup cannot be removed one by one.
        let _ = fs::remove_dir(self.cgroup.path());
    }
}
