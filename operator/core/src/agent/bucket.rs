//! Tests a store's bucket, or looks there for the archive of an earlier store of its name.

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
    /// Instead of the test, find the newest archive in the folders beside the one that the key
    /// names.
    #[arg(long)]
    search: bool,
    /// Write the finding to this file, if it exists: "versioned" or "locked" if the bucket is that,
    /// or the archive as JSON.
    #[arg(long, default_value = TERMINATION_LOG)]
    report: PathBuf,
}

pub(super) fn run(args: &BucketArgs) -> Result<(), AgentError> {
    let Some(object) = args.object.open()? else {
        return Ok(());
    };

    let finding = if args.search {
        let found = object.in_bucket(async |bucket, own_folder| {
            let (parent, own) = own_folder.rsplit_once('/').unwrap_or(("", own_folder));
            earlier_archive(&bucket.folder(parent), own).await
        })?;
        found.map(|archive| json!(archive).to_string())
    } else {
        match object.check()? {
            Deletion::Hides => Some(VERSIONED.to_owned()),
            Deletion::Refused => Some(LOCKED.to_owned()),
            Deletion::Frees => None,
        }
    };

    match finding.filter(|_| args.report.exists()) {
        Some(finding) => fs::write(&args.report, finding).map_err(io_error("write", &args.report)),
        None => Ok(()),
    }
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
        if let Some(timeline) = timelines.rfind(|timeline| !timeline.bases.is_empty())
            && let Some(end) = timeline.end()
        {
            return Ok(Some(EarlierArchive {
                uri: catalogue.uri.clone(),
                cluster_id: timeline.about.lineage.cluster_id.clone(),
                timeline: timeline.name().to_string(),
                revision: end.position.revision,
            }));
        }
    }
    Ok(None)
}
