//! `ballast restore`: creates a member's data directory from an archive, at a point.

use anyhow::{Result, bail};
use ballast_archive::bucket::Location;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::RestoreOptions;

use super::args::{PointArgs, ReadArgs};
use super::print;
use crate::archive::restore::{Start, flags_for_all_hosts, restore};
use crate::cli::args::{BadArgs, TargetArgs, storage_engine};
use crate::client;

/// Creates a data directory from an archive, at any time that it holds
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The archive: s3://BUCKET/FOLDER, gs://, az://, or a directory.
    #[arg(long, value_name = "URL")]
    from: Location,
    #[command(flatten)]
    point: PointArgs,
    /// The revision that the store starts at. Defaults to one that follows the clock, so that no
    /// revision is ever served twice.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..1 << 62))]
    revision: Option<i64>,
    /// Keep the archived revision and its history. Only for a copy that no client of the original
    /// will use.
    #[arg(long, conflicts_with = "revision")]
    keep_revision: bool,
    /// Disable authentication in the restored data. Users and roles are kept.
    #[arg(long)]
    disable_auth: bool,
    /// The engine of the database: redb or sled.
    #[arg(long, value_parser = storage_engine, default_value_t)]
    storage_engine: EngineKind,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    target: TargetArgs,
}

pub(in crate::cli) fn run(args: &Args) -> Result<String> {
    let member = args
        .target
        .resolve()
        .map_err(|error| BadArgs(error.to_string()))?;
    let start = match args.revision {
        Some(revision) => Start::At(revision),
        None if args.keep_revision => Start::Kept,
        None => Start::Floor,
    };
    let options = RestoreOptions {
        engine: args.storage_engine,
        disable_auth: args.disable_auth,
        ..RestoreOptions::default()
    };
    let restored = client::runtime()?.block_on(async {
        let (archive, wish) = (args.read.open(&args.from).await?, args.point.wish());
        if member.members.len() > 1 && (start == Start::Floor || !args.point.is_absolute()) {
            bail!(
                "each of the {} members must get the same data and the same revision. Restore one \
                 member and add the others, or add these flags on every host: {}",
                member.members.len(),
                flags_for_all_hosts(&archive, wish, start).await?
            );
        }
        restore(
            &archive,
            wish,
            start,
            &member,
            options,
            args.read.scratch_dir.as_deref(),
        )
        .await
    })?;
    if args.json {
        return Ok(print::json(&restored));
    }
    Ok(format!(
        "{}{} starts at revision {}. If it replaces the original, stop that first, and give the \
         archiver --replaces={}. If this is a drill, do not archive it to {}.\n",
        print::restored("restored", &restored),
        member.data_dir.display(),
        restored.start_revision,
        restored.cluster_id,
        args.from,
    ))
}
