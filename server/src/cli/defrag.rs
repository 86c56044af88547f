//! `ballast defrag`: defragments a stopped member, and prints the sizes before and after.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use ballast_storage::backend::EngineKind;

use super::args::storage_engine;
use crate::tools::offline::defrag::defragment;

#[derive(Debug, clap::Args)]
#[command(
    about = "Defragments the database of a stopped member",
    long_about = "Defragments the database of a stopped member, which returns unused space to the disk.\n\n\
        It needs disk space for a copy. A crash leaves the old database or the new one. \
        A running member defragments without a pause: see etcdctl defrag and --auto-defrag."
)]
pub(super) struct Args {
    /// The data directory, which must not be in use.
    #[arg(long)]
    data_dir: PathBuf,
    /// The engine of the new database: redb or sled. Defaults to the current engine.
    #[arg(long, value_parser = storage_engine)]
    storage_engine: Option<EngineKind>,
}

pub(super) fn run(args: &Args) -> Result<String> {
    let dir = args.data_dir.display();
    let report = defragment(&args.data_dir, args.storage_engine).map_err(|error| {
        let text = format!("Failed to defragment {dir} ({error})");
        anyhow!(error).context(text)
    })?;
    Ok(format!(
        "defragmented {dir}: {} bytes before ({}), {} after ({})\n",
        report.before.allocated, report.from, report.after.allocated, report.to
    ))
}
