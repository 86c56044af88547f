//! Builds the next base of the way back beside the present one, brings it up to date and proves it.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::{BaseRequest, BaseStart};
use ballast_storage::space;

use super::etcd_folder::EtcdFolder;
use super::follower::Follower;
use super::{WayBack, proof};
use crate::client::{Connection, archive_client};
use crate::tools::migrate::export;
use crate::tools::migrate::mirror::report::Check;
use crate::tools::offline::snapshot_file;
use crate::tools::offline::staging::Staging;

/// The staging directory of the next base, beside `member`.
pub(super) const NEXT: &str = "member.next";

/// A base that can replace the present one.
pub(super) struct Next {
    pub(super) folder: EtcdFolder,
    pub(super) follower: Follower,
    /// The result of the proof, which the caller must judge. There is none without `--prove-with`.
    pub(super) check: Option<Check>,
    pub(super) staging: Staging,
}

/// Builds a base from a snapshot of the store, which must be the cluster `cluster_id`.
pub(super) async fn build(
    way_back: WayBack<'_>,
    source: &Connection,
    cluster_id: &str,
) -> Result<Next> {
    let dir = &way_back.target.data_dir;
    let staging = Staging::beside(dir, NEXT)?;
    let snapshot = staging.scratch()?.join("snapshot.db");
    let start = download(source, cluster_id, &snapshot).await?;

    // The export runs on another thread, so that the present base's log stays current. That thread
    // owns the staging directory, which so stays locked even if this future is dropped.
    let target = way_back.target.clone();
    let export = tokio::task::spawn_blocking(move || {
        let file = snapshot_file::open_verified(&snapshot)?;
        export::write_member(&file, staging.path(), &target)?;
        drop(file);
        staging.remove_scratch()?;
        anyhow::Ok((EtcdFolder::open(staging.path())?, staging))
    });
    let (mut folder, staging) = export.await??;
    ensure!(
        folder.revision == start.revision,
        "the base of revision {} holds revision {}",
        start.revision,
        folder.revision
    );

    let mut follower = Follower::after(source, &folder, dir).await?;
    let check = match way_back.prove_with {
        Some(etcd) => Some(prove(etcd, source, &staging, &mut folder, &mut follower).await?),
        None => None,
    };
    Ok(Next {
        folder,
        follower,
        check,
        staging,
    })
}

/// Proves the new base as it is at the store's next mark.
async fn prove(
    etcd: &Path,
    source: &Connection,
    staging: &Staging,
    folder: &mut EtcdFolder,
    follower: &mut Follower,
) -> Result<Check> {
    follower.next_mark(folder).await?;
    let point = folder.point();
    let scratch = staging.scratch()?;

    // A proof may take minutes. The stream is read meanwhile, or a compaction could overtake it.
    let follow = async {
        loop {
            if let Err(error) = follower.next_mark(folder).await {
                return error;
            }
        }
    };
    tokio::select! {
        proved = proof::prove(etcd, source, staging.path(), point, &scratch) => proved,
        error = follow => Err(error),
    }
}

/// Saves a snapshot of the store at `path`, and returns what the store says that it holds.
async fn download(source: &Connection, cluster_id: &str, path: &Path) -> Result<BaseStart> {
    let call = async |channel| archive_client(channel).base(BaseRequest {}).await;
    let mut responses = source.call(call).await?;
    let stream_error = |status| source.error(status);
    let first = responses.message().await.map_err(stream_error)?;
    let start = first
        .and_then(|response| response.start)
        .context("the member sent no start")?;

    // Another store may have taken over the endpoint since the mirror last checked it.
    let found = ClusterId(start.cluster_id).to_string();
    ensure!(
        found == cluster_id,
        "this is a mirror of cluster {cluster_id}, not of cluster {found}"
    );

    // The data needs room twice: the base lies first beside its snapshot, and then beside the copy
    // that proves it.
    space::check(path.parent().unwrap_or(path), 2 * start.bytes)
        .context("the disk has no room for the next base of the way back")?;

    let failed = || format!("write {}", path.display());
    let mut file = File::create(path).with_context(failed)?;
    while let Some(response) = responses.message().await.map_err(stream_error)? {
        file.write_all(&response.blob).with_context(failed)?;
    }
    Ok(start)
}
