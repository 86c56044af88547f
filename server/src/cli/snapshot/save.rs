//! `ballast snapshot save`: downloads a running member's snapshot and verifies its hash.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::SnapshotRequest;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use clap::builder::NonEmptyStringValueParser;

use super::{Failure, check_hash, save_prefix};
use crate::cli::client::{self, ClientArgs, ClientError, Connection};
use crate::cli::target;

/// Only the owner may read a store.
const FILE_MODE: u32 = 0o600;

#[derive(Debug, clap::Args)]
pub(super) struct Save {
    file: PathBuf,
    /// Save only the current keys with this prefix, and their leases.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run_save(args: &Save) -> Result<String> {
    let part = args.file.with_added_extension("part");
    let saved = client::runtime()?.block_on(save(args, &part));
    if saved.is_err() {
        // Best effort: a leftover file is harmless, and the next save overwrites it.
        let _ = fs::remove_file(&part);
    }
    saved
}

async fn save(args: &Save, part: &Path) -> Result<String> {
    let endpoints = args.client.endpoints().await?;
    if endpoints.len() > 1 {
        bail!(Failure::SeveralEndpoints(endpoints.join(" ")));
    }
    let member = args.client.connect().await?;
    let details = match &args.prefix {
        Some(prefix) => {
            member
                .in_time(save_prefix::save(&member, prefix, part))
                .await??
        }
        None => match member.in_time(download(&member, part)).await? {
            Ok(version) if version.is_empty() => version,
            Ok(version) => format!("Server version {version}\n"),
            Err(error) if error.downcast_ref().is_some_and(is_from_kine) => {
                bail!("{error}; if this is kine, save its keys with --prefix=/")
            }
            Err(error) => return Err(error),
        },
    };
    // Hash the file on disk, not the stream that was received.
    match check_hash(part, false) {
        Err(Failure::MissingHash) => bail!(Failure::NoChecksum(fs::metadata(part)?.len())),
        checked => checked?,
    }
    target::rename(part, &args.file)?;
    Ok(format!(
        "Snapshot saved at {}\n{details}",
        args.file.display()
    ))
}

fn is_from_kine(error: &ClientError) -> bool {
    error.says("snapshot is not supported")
}

/// Downloads the snapshot to `part` and syncs it. Returns the storage version that the member
/// reports.
pub(in crate::cli) async fn download(member: &Connection, part: &Path) -> Result<String> {
    let failed = |op| move || format!("{op} {}", part.display());
    let status = |status| member.error(status);
    let request = async |channel| {
        let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
        client.snapshot(SnapshotRequest {}).await
    };
    let mut chunks = member.call(request).await?;
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(FILE_MODE)
        .open(part)
        .with_context(failed("open"))?;
    let mut version = String::new();
    while let Some(chunk) = chunks.message().await.map_err(status)? {
        file.write_all(&chunk.blob).with_context(failed("write"))?;
        version = chunk.version;
    }
    file.sync_all().with_context(failed("sync"))?;
    Ok(version)
}
