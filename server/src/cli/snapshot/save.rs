//! `ballast snapshot save`: downloads a running member's snapshot and verifies its hash.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::builder::NonEmptyStringValueParser;

use crate::cli::connect::ClientArgs;
use crate::client::{self, ClientError};
use crate::runtime::leftovers::RemoveOnSignal;
use crate::tools::migrate::prefix;
use crate::tools::offline::snapshot_file::{FileError, check_hash};
use crate::tools::offline::staging;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Save {
    /// The file to create.
    file: PathBuf,
    /// Save only the current keys with this prefix, and their leases.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run_save(args: &Save) -> Result<String> {
    let part = args.file.with_added_extension("part");
    let _on_signal = RemoveOnSignal::new(&part);
    let saved = client::runtime()?.block_on(save(args, &part));
    if saved.is_err() {
        // Best effort: a leftover file is harmless, and the next save replaces it.
        let _ = fs::remove_file(&part);
    }
    saved
}

async fn save(args: &Save, part: &Path) -> Result<String> {
    let endpoints = args.client.endpoints().await?;
    if endpoints.len() > 1 {
        bail!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            endpoints.join(" ")
        );
    }
    let member = args.client.connect().await?;

    // A file that is already there would pass its mode on to the snapshot.
    if part.is_file() {
        fs::remove_file(part).with_context(|| format!("remove {}", part.display()))?;
    }
    let details = match &args.prefix {
        Some(prefix) => {
            member
                .in_time(prefix::save(&member, prefix, part))
                .await??
        }
        None => match member.in_time(member.download_snapshot(part)).await? {
            Ok(version) if version.is_empty() => version,
            Ok(version) => format!("Server version {version}\n"),
            Err(error) if error.downcast_ref().is_some_and(is_from_kine) => {
                bail!("{error}; if this is kine, save its keys with --prefix=/")
            }
            Err(error) => return Err(error),
        },
    };
    // Hash the file on disk, not the stream that was received.
    match check_hash(part) {
        Err(FileError::MissingHash) => bail!(
            "sha256 checksum not found [bytes: {}]",
            fs::metadata(part)?.len()
        ),
        checked => checked?,
    }
    staging::rename(part, &args.file)?;
    Ok(format!(
        "Snapshot saved at {}\n{details}",
        args.file.display()
    ))
}

fn is_from_kine(error: &ClientError) -> bool {
    error.says("snapshot is not supported")
}
