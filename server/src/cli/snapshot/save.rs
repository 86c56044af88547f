//! `ballast snapshot save`: downloads a running member's snapshot and verifies its hash.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use ballast_api::etcdserverpb::SnapshotRequest;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_storage::dirs;

use super::{Failure, check_hash, io, parent};
use crate::cli::client::{self, ClientArgs};

/// Only the owner may read a store.
const FILE_MODE: u32 = 0o600;

#[derive(Debug, clap::Args)]
pub(super) struct Save {
    file: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run_save(args: &Save) -> Result<String, Failure> {
    if args.client.endpoints.len() > 1 {
        return Err(Failure::SeveralEndpoints(args.client.endpoints.join(" ")));
    }
    let runtime = client::runtime()?;
    let mut part = args.file.clone().into_os_string();
    part.push(".part");
    let part = PathBuf::from(part);
    let saved = runtime
        .block_on(fetch(&args.client, &part))
        .and_then(|version| {
            // Hash the file on disk, not the stream that was received.
            check_hash(&part, false).map_err(|error| match error {
                Failure::MissingHash => {
                    Failure::NoChecksum(fs::metadata(&part).map_or(0, |part| part.len()))
                }
                other => other,
            })?;
            fs::rename(&part, &args.file).map_err(io("rename to", &args.file))?;
            dirs::sync(parent(&args.file))?;
            Ok(version)
        });
    if saved.is_err() {
        // Best effort: a leftover file is harmless, and the next save overwrites it.
        let _ = fs::remove_file(&part);
    }
    let version = saved?;
    let mut text = format!("Snapshot saved at {}\n", args.file.display());
    if !version.is_empty() {
        text.push_str(&format!("Server version {version}\n"));
    }
    Ok(text)
}

/// Downloads the snapshot to `part` and syncs it. Returns the storage version that the member
/// reports.
async fn fetch(client: &ClientArgs, part: &Path) -> Result<String, Failure> {
    let member = client.connect().await?;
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
        .map_err(io("open", part))?;
    let mut version = String::new();
    while let Some(chunk) = chunks.message().await.map_err(status)? {
        file.write_all(&chunk.blob).map_err(io("write", part))?;
        version = chunk.version;
    }
    file.sync_all().map_err(io("sync", part))?;
    Ok(version)
}
