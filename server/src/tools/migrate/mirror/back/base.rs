//! Builds the next base of the way back beside the present one, brings it up to date and proves it.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::{BaseRequest, BaseStart};
use ballast_storage::space;

use super::follower::{self, Follower};
use super::standby::Standby;
use super::{WayBack, proof};
use crate::consensus::client::Connection;
use crate::tools::migrate::export;
use crate::tools::migrate::mirror::report::Check;
use crate::tools::offline::snapshot_file;
use crate::tools::offline::staging::Staging;

pub(super) const NEXT: &str = "member.next";

/// A base that can replace the present one.
pub(super) struct Next {
    pub(super) standby: Standby,
    pub(super) follower: Follower,
    /// None without `--prove-with`.
    pub(super) check: Option<Check>,
    pub(super) staging: Staging,
}

pub(super) async fn build(way: WayBack<'_>, source: &Connection, cluster_id: &str) -> Result<Next> {
    let (dir, target) = (&way.target.data_dir, way.target.clone());
    let staging = Staging::beside(dir, NEXT)?;
    let snapshot = staging.scratch()?.join("snapshot.db");
    let start = download(source, cluster_id, &snapshot).await?;
    // On another thread, so that the present log stays current.
    let export = tokio::task::spawn_blocking(move || {
        let file = snapshot_file::open_verified(&snapshot)?;
        export::write_member(&file, staging.path(), &target)?;
        drop(file);
        staging.remove_scratch()?;
        anyhow::Ok((Standby::open(staging.path())?, staging))
    });
    let (mut standby, staging) = export.await??;
    ensure!(
        standby.revision == start.revision,
        "the base of revision {} holds revision {}",
        start.revision,
        standby.revision
    );
    let mut follower = Follower::after(source, &standby, dir).await?;
    let mut check = None;
    if let Some(etcd) = way.prove_with {
        follower.next_mark(&mut standby).await?;
        let (point, scratch) = (standby.point(), staging.scratch()?);
        let follow = async {
            loop {
                if let Err(error) = follower.next_mark(&mut standby).await {
                    return error;
                }
            }
        };
        tokio::select! {
            proved = proof::prove(etcd, source, staging.path(), point, &scratch) => check = Some(proved?),
            error = follow => return Err(error),
        }
    }
    Ok(Next {
        standby,
        follower,
        check,
        staging,
    })
}

async fn download(source: &Connection, cluster_id: &str, path: &Path) -> Result<BaseStart> {
    let call = async |channel| follower::client(channel).base(BaseRequest {}).await;
    let mut responses = source.call(call).await?;
    let first = responses.message().await.map_err(|it| source.error(it))?;
    let start = first.and_then(|it| it.start);
    let start = start.context("the member sent no start")?;
    let found = ClusterId(start.cluster_id).to_string();
    ensure!(
        found == cluster_id,
        "this is a mirror of cluster {cluster_id}, not of cluster {found}"
    );
    // The base lies beside its snapshot, and then beside the copy that proves it.
    let room = space::check(path.parent().unwrap_or(path), 2 * start.bytes);
    room.context("the disk has no room for the next base of the way back")?;
    let failed = || format!("write {}", path.display());
    let mut file = File::create(path).with_context(failed)?;
    while let Some(response) = responses.message().await.map_err(|it| source.error(it))? {
        file.write_all(&response.blob).with_context(failed)?;
    }
    Ok(start)
}
