//! Moves etcd's files out of the server's way, and checks beforehand that they can be moved.
//!
//!     DIR/member    becomes DIR/member.etcd
//!     WAL/*.wal     move into WAL/wal.etcd, if WAL is a --wal-dir outside `member`
//!
//! The folder WAL itself stays, because it may be a link or a mount.
//!
//! Promises: nothing of etcd's is deleted or changed. After a kill, the next start finishes the
//! renames.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::dirs;
use ballast_storage::wal::foreign;
use prost::Message as _;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::config::Config;
use crate::config::data_dir::{DIR_MODE, EXCHANGED};
use crate::tools::migrate::etcd_db::{consistent_index, open_locked};
use crate::tools::migrate::etcd_wal::{Logged, Tail};
use crate::tools::offline::staging;

/// The name under which etcd's folder `member` is kept.
pub(crate) const ORIGINAL: &str = "member.etcd";
/// The staging directory, exchanged with etcd's `member` when it is complete.
pub(crate) const ADOPTING: &str = "member.adopting";

/// The folder in `--wal-dir` that keeps etcd's log, and its name while it is being filled.
const ORIGINAL_LOG: &str = "wal.etcd";
const MOVING_LOG: &str = "wal.moving";
/// The extensions of etcd's segments, of those that it prepares, and of those that it has repaired.
const LOG_EXTENSIONS: [&str; 3] = ["wal", "tmp", "broken"];

/// The folder of the log, for etcd and for this server alike.
pub(super) fn log_dir(config: &Config) -> PathBuf {
    let default = || config.data_dir.join("member/wal");
    config.wal_dir.clone().unwrap_or_else(default)
}

/// Refuses a folder `member` that cannot be exchanged as a whole. Behind a link, the new data would
/// leave its disk. A mount would return at the next start of a container, and hide the new data.
pub(super) fn check_movable(dir: &Path) -> Result<()> {
    let member = dir.join("member");
    let mut paths = vec![member.clone(), member.join("snap/db")];
    for entry in fs::read_dir(&member).with_context(|| format!("list {}", member.display()))? {
        paths.push(entry?.path());
    }

    for path in paths {
        let kind = if path.is_symlink() {
            "link"
        } else if is_mount(&path) {
            "mount"
        } else {
            continue;
        };
        let remedy = if foreign::has_etcd_log(&path) {
            "Keep that folder outside `member` only, and name it with --wal-dir"
        } else {
            "Make --data-dir itself the link or the mount, with a plain folder `member` in it; or \
             run `ballast import ETCD_DIR --data-dir NEW` with a new directory"
        };
        bail!(
            "{} is a {kind}, so it cannot be replaced in place. {remedy}",
            path.display()
        );
    }

    // etcd founds an empty store if it is started in the middle of an exchange by three renames.
    ensure!(
        !dir.join(EXCHANGED).exists(),
        "{EXCHANGED} is left from an interrupted move, and `member` may be a store that began empty \
         since. Keep the right one as `member`, and move the other elsewhere"
    );
    Ok(())
}

fn is_mount(path: &Path) -> bool {
    let look = |path| statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    let (Ok(own), Ok(parent)) = (look(path), look(staging::parent(path))) else {
        return false;
    };

    // Linux tells this since 5.8. Before that, only a mount of another file system can be seen.
    if own
        .stx_attributes_mask
        .contains(StatxAttributes::MOUNT_ROOT)
    {
        own.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    } else {
        (own.stx_dev_major, own.stx_dev_minor) != (parent.stx_dev_major, parent.stx_dev_minor)
    }
}

/// Finishes or undoes an exchange that was interrupted, and then gives etcd's files their lasting
/// names if it has left them in the staging directory.
pub(super) fn keep(config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let (member, exchanged) = (dir.join("member"), dir.join(ADOPTING));

    // The way back also exchanges folders, but there both of them are etcd's.
    let is_adoption = exchanged.exists() || foreign::has_own_database(&member);
    if is_adoption && foreign::has_etcd_files(&dir.join(EXCHANGED)) {
        staging::settle_exchange(&exchanged, &member)?;
    }
    if !foreign::has_etcd_files(&exchanged) {
        return Ok(());
    }

    // The folder is renamed last, because its name tells the next start that work remains.
    keep_separate_log(config)?;
    let kept = staging::unused(&dir.join(ORIGINAL));
    staging::rename(&exchanged, &kept)?;
    tracing::info!(path = %kept.display(), "kept the data of etcd");
    Ok(())
}

/// Gives etcd its folder back after an exchange has failed halfway, and frees the import's space.
pub(super) fn clear_failed_exchange(dir: &Path) -> Result<()> {
    let staged = dir.join(ADOPTING);
    staging::settle_exchange(&staged, &dir.join("member"))?;

    // If only the last step has failed, this folder is etcd's by now.
    if foreign::has_own_database(&staged) {
        staging::remove(&staged)?;
    }
    Ok(())
}

/// Frees `--wal-dir` for Ballast's log, if etcd's is there.
fn keep_separate_log(config: &Config) -> Result<()> {
    let Some(log) = &config.wal_dir else {
        return Ok(());
    };
    if foreign::has_etcd_log(log) {
        dirs::make(&log.join(MOVING_LOG), DIR_MODE)?;
    }
    finish_moving(log)
}

/// Moves the rest of etcd's log, if that has begun.
fn finish_moving(log: &Path) -> Result<()> {
    let moving = log.join(MOVING_LOG);
    if !moving.exists() {
        return Ok(());
    }

    for entry in fs::read_dir(log).with_context(|| format!("list {}", log.display()))? {
        let entry = entry?;
        let path = entry.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if path.is_file() && extension.is_some_and(|found| LOG_EXTENSIONS.contains(&found)) {
            staging::rename(&path, &moving.join(entry.file_name()))?;
        }
    }
    staging::rename(&moving, &staging::unused(&log.join(ORIGINAL_LOG)))
}

/// Moves etcd's files out of a folder `member` that also holds Ballast's database. That happens if
/// etcd was started on the directory of an earlier release, which did not keep it out.
pub(super) fn set_aside(config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let member = dir.join("member");
    let database = open_locked(dir)?;
    let log = log_dir(config);

    // A part of the log cannot be read. An earlier start began to move it only after this check.
    finish_moving(&log)?;

    // That etcd began empty. If clients have written to it, only a person can choose a store.
    ensure!(
        !holds_keys(&database, &log)?,
        "etcd was started on {0}, and clients have written to it, so it holds the data of two \
         stores. Copy the directory first. To go on with ballast's data, move {0}/member/snap and \
         {1} elsewhere; to go on with etcd's, move {0}/member/db elsewhere and run `ballast import \
         {0} --data-dir NEW`",
        dir.display(),
        log.display()
    );

    // The database in `snap` moves last, because a start after a kill needs it to get here again.
    let kept = staging::unused(&dir.join(ORIGINAL));
    dirs::make(&kept, DIR_MODE)?;
    keep_separate_log(config)?;
    if foreign::has_etcd_log(&member.join("wal")) {
        staging::rename(&member.join("wal"), &kept.join("wal"))?;
    }
    staging::rename(&member.join("snap"), &kept.join("snap"))?;
    tracing::warn!(
        path = %kept.display(),
        "etcd was started on this directory; set its files aside, which hold no key"
    );
    Ok(())
}

/// Whether etcd's database has a key, or its log a later command that could have written one.
fn holds_keys(database: &BoltFile, log: &Path) -> Result<bool> {
    let mut found = database.scan(etcd::KEY)?.next().transpose()?.is_some();
    if foreign::has_etcd_log(log) {
        Tail::read(log, consistent_index(database)?)?.replay(|_, logged| {
            if let Logged::V3(command) = logged {
                let request = InternalRaftRequest::decode(command)?;
                found |= request.put.is_some() || request.txn.is_some();
            }
            Ok(())
        })?;
    }
    Ok(found)
}
