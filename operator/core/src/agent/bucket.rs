//! Tests a store's bucket, and looks there for the archive of an earlier store of its name.

use std::fs;
use std::path::PathBuf;

use ballast_archive::Error;
use ballast_archive::bucket::{Bucket, Deletion};
use ballast_archive::catalogue::{Catalogue, Depth, timeline_names};
use clap::Args;
use serde_json::json;

use super::object::ObjectArgs;
use super::{AgentError, LOCKED, TERMINATION_LOG, VERSIONED, io_error};
use crate::crd::EarlierArchive;

#[derive(Debug, Args)]
pub struct BucketArgs {
    #[command(flatten)]
    object: ObjectArgs,
    /// The whole key of the store's folder. The folders beside it are those of earlier stores.
    #[arg(long)]
    own_folder: Option<String>,
    /// Write the findings to this file, if it exists: "versioned" or "locked" if the bucket is
    /// that, and on a line of its own the newest earlier archive, as JSON.
    #[arg(long, default_value = TERMINATION_LOG)]
    report: PathBuf,
}

pub(super) fn run(args: &BucketArgs) -> Result<(), AgentError> {
    let Some(object) = args.object.open()? else {
        return Ok(());
    };

    let mut findings = Vec::new();
    match object.check()? {
        Deletion::Hides => findings.push(VERSIONED.to_owned()),
        Deletion::Refused => findings.push(LOCKED.to_owned()),
        Deletion::Frees => {}
    }

    // The store can use its bucket even if it may not read what others have left there.
    if let Some((parent, own)) = (args.own_folder.as_ref()).and_then(|key| key.rsplit_once('/')) {
        match object.in_bucket(async |bucket| earlier_archive(&bucket.folder(parent), own).await) {
            Ok(found) => findings.extend(found.map(|archive| json!(archive).to_string())),
            Err(error) => tracing::warn!(%error, "cannot look for an earlier store's archive"),
        }
    }

    if findings.is_empty() || !args.report.exists() {
        return Ok(());
    }
    fs::write(&args.report, findings.join("\n")).map_err(io_error("write", &args.report))
}

/// Of the archives in the folders other than `own`, the one that was begun last and has a base.
async fn earlier_archive(parent: &Bucket, own: &str) -> Result<Option<EarlierArchive>, Error> {
    let (folders, _objects) = parent.children("").await?;
    let mut archives = Vec::new();
    for folder in folders.iter().filter(|folder| *folder != own) {
        let archive = parent.folder(&format!("{folder}/archive"));
        let newest_timeline = timeline_names(&archive).await?.pop();
        archives.extend(newest_timeline.map(|name| (name, archive)));
    }
    archives.sort_by_key(|(newest_timeline, _)| *newest_timeline);

    for (_, archive) in archives.iter().rev() {
        let catalogue = Catalogue::load(archive, Depth::Newest(1)).await?;
        let mut timelines = catalogue.in_order().into_iter();
        if let Some(timeline) = timelines.rfind(|timeline| !timeline.bases.is_empty()) {
            return Ok(Some(EarlierArchive {
                uri: catalogue.uri.clone(),
                cluster_id: timeline.about.lineage.cluster_id.clone(),
            }));
        }
    }
    Ok(None)
}
