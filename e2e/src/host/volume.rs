//! Creates, grows and removes the file system of a volume: XFS in a sparse file.
//!
//! ext4 would not do, because growing it while mounted needs `CAP_SYS_RESOURCE`, which some
//! sandboxes withhold. Each function can be repeated after an interruption.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::host::command::stdout;

/// The size of the XFS journal, which is added to the requested size.
const JOURNAL_BYTES: u64 = 64 << 20;
/// `mkfs.xfs` refuses anything smaller.
const IMAGE_BYTES_MIN: u64 = 300 << 20;

/// Mounts a new file system at `path`. Where the kernel lacks XFS or loop devices, `path` stays a
/// directory without a size limit.
pub(crate) fn create(path: &Path, bytes: u64) -> Result<()> {
    if device(path).is_some() {
        return Ok(());
    }
    fs::create_dir_all(path)?;
    let image = image(path);
    format(&image, bytes)?;
    if let Err(error) = stdout(Command::new("mount").arg("-oloop").arg(&image).arg(path)) {
        tracing::warn!("the volume has no size limit: {error:#}");
    }
    Ok(())
}

/// Creates the image of a file system for `path` without mounting it. An existing image is kept.
pub(crate) fn create_unmounted(path: &Path, bytes: u64) -> Result<()> {
    if !image(path).exists() {
        let part = path.with_extension("part");
        format(&part, bytes)?;
        fs::rename(part, image(path))?;
    }
    Ok(())
}

fn format(image: &Path, bytes: u64) -> Result<()> {
    File::create(image)?.set_len(image_size(bytes))?;
    stdout(Command::new("mkfs.xfs").arg("-q").arg(image)).map(drop)
}

pub(crate) fn grow(path: &Path, bytes: u64) -> Result<()> {
    if let Some(device) = device(path) {
        let image = File::options().write(true).open(image(path))?;
        image.set_len(image_size(bytes).max(image.metadata()?.len()))?;
        stdout(Command::new("losetup").args(["--set-capacity", device.trim()]))?;
        stdout(Command::new("xfs_growfs").arg(path))?;
    }
    Ok(())
}

pub(crate) fn remove(path: &Path) -> Result<()> {
    if device(path).is_some() {
        stdout(Command::new("umount").arg("--lazy").arg(path))?;
    }
    if image(path).exists() {
        fs::remove_file(image(path))?;
    }
    if path.exists() {
        fs::remove_dir_all(path)?;
    }
    Ok(())
}

/// The device that is mounted at `path`.
fn device(path: &Path) -> Option<String> {
    let options = [
        "--noheadings",
        "--first-only",
        "--output=SOURCE",
        "--mountpoint",
    ];
    stdout(Command::new("findmnt").args(options).arg(path)).ok()
}

fn image(path: &Path) -> PathBuf {
    path.with_extension("xfs")
}

fn image_size(bytes: u64) -> u64 {
    bytes.saturating_add(JOURNAL_BYTES).max(IMAGE_BYTES_MIN)
}
