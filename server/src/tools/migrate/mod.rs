//! Moves data between Ballast and other stores: import, export, mirrors, kubeadm, one prefix.
//!
//! Not here: arguments (`cli/`), and what restores and checks share with these (`offline/`).

mod etcd_db;
mod etcd_snap;
mod etcd_wal;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod kubeadm;
mod links;
pub(crate) mod mirror;
pub(crate) mod prefix;
pub(crate) mod rehearsal;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

/// Whether a source is a directory rather than a file.
fn is_data_dir(source: &Path, wal_dir: Option<&Path>) -> Result<bool> {
    let found = source
        .metadata()
        .with_context(|| format!("open {}", source.display()))?;
    ensure!(
        found.is_dir() || wal_dir.is_none(),
        "--source-wal-dir needs a data directory, but {} is a file",
        source.display()
    );
    Ok(found.is_dir())
}
