//! `ballast export`: the arguments of `migrate/export.rs`.

use std::path::PathBuf;

use anyhow::Result;

use super::args::TargetArgs;
use crate::tools::migrate::export::export;

/// Creates a data directory for etcd, with the same revisions
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The data directory of a stopped member, or a snapshot.
    source: PathBuf,
    /// The member's --wal-dir, if it had one.
    #[arg(long)]
    source_wal_dir: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    let target = args.target.resolve()?;
    export(&args.source, args.source_wal_dir.as_deref(), &target)
}
