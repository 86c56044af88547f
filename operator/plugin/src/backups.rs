//! The `backups` command: lists what can be restored, of one store or in a bucket.

use anyhow::{Result, ensure};
use ballast_archive::report::{Listing, PlainBackup, Summary};
use ballast_operator_core::cluster::archive_status::recorded_proof;
use ballast_operator_core::cluster::build::backup_file::BackupFile;
use ballast_operator_core::crd::StoreBackup;
use ballast_operator_core::crd::labels::CLUSTER_LABEL;
use ballast_operator_core::objects::is_terminating;
use ballast_operator_core::quantity::human;
use clap::Args;
use kube::ResourceExt;
use serde_json::json;

use super::archive::{Archive, describe_proof, of_all_namesakes};
use super::bucket::BucketArgs;
use super::output::{Output, Row, summary, table};
use super::session::{Session, list};
use super::tool::Tool;

#[derive(Debug, Args)]
pub(super) struct BackupsArgs {
    /// The store. With --from, the one whose bucket settings and image are used.
    #[arg(required_unless_present = "from")]
    store: Option<String>,
    /// List the archives and backups below this s3://, gs:// or az:// URL, in a pod.
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// Image of that pod. Defaults to the store's, or to that of the plugin's release.
    #[arg(long, requires = "from")]
    image: Option<String>,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub(super) async fn backups(session: &Session<'_>, args: &BackupsArgs) -> Result<Output> {
    let Some(url) = &args.from else {
        let is_unused = args.bucket == BucketArgs::default();
        ensure!(is_unused, "the flags for a bucket need --from URL");
        return of_store(session, args.store.as_deref().unwrap_or_default()).await;
    };
    let backup = match &args.store {
        Some(name) => session.store(name).await?.object.spec.backup,
        None => None,
    };
    let place = args.bucket.place(url, &json!(backup))?;
    let account = args.bucket.service_account.as_ref();
    let tool = Tool::new(session, args.store.as_ref(), args.image.as_ref(), account).await?;
    let listing = tool.list(session, &place).await?;
    Ok(Output::new(describe(&listing, url), json!(listing)))
}

/// The StoreBackups of the stores of this name that have written a file, oldest first.
pub(super) async fn written(session: &Session<'_>, store: &str) -> Result<Vec<StoreBackup>> {
    let selector = format!("{CLUSTER_LABEL}={store}");
    let mut all = session.objects.list::<StoreBackup>(&selector).await?;
    all.retain(|backup| backup.has_written() && !is_terminating(backup));
    all.sort_by_key(|backup| backup.status.as_ref()?.completion_time.clone());
    Ok(all)
}

async fn of_store(session: &Session<'_>, name: &str) -> Result<Output> {
    let store = session.store(name).await?;
    let archive = Archive::of(session, &store).await;
    let all = written(session, name).await?;
    let (missing, backups): (Vec<_>, Vec<_>) =
        (all.into_iter()).partition(|backup| backup.is_missing() || backup.is_unconfirmed());

    let row = |backup: &StoreBackup| {
        let status = backup.status.clone().unwrap_or_default();
        [
            Some(backup.name_any()),
            backup.data_time().map(|time| time.0.to_string()),
            status.revision.map(|revision| revision.to_string()),
            backup.proof().map(|proof| format!("{:?}", proof.outcome)),
            BackupFile::recorded(&status).map(|file| file.uri()),
        ]
        .map(Option::unwrap_or_default)
    };
    let header = ["BACKUP", "TIME", "REVISION", "PROOF", "URI"];
    let mut rows = archive.rows(&store);
    rows.extend(store.status.former_archives.iter().map(|former| {
        let (uri, from, until) = (&former.uri, former.from.0, former.until.0);
        (
            "Former archive:",
            Some(format!("{uri} ({from} to about {until})")),
        )
    }));
    let mut sections = vec![summary(rows)];
    sections.extend((!backups.is_empty()).then(|| table(header, backups.iter().map(row))));
    sections.extend((!missing.is_empty()).then(|| {
        session.scoped(&format!(
            "Missing, or not yet found on a new claim: {}; see `kubectl get stb -o wide`.",
            list(missing.iter().map(ResourceExt::name_any))
        ))
    }));

    // Without a backup of its own, an earlier store of this name shows only in the bucket.
    let has_predecessor = (backups.iter())
        .filter_map(|backup| backup.status.as_ref()?.cluster_uid.as_ref())
        .any(|uid| Some(uid) != store.object.metadata.uid.as_ref());
    let lead = if has_predecessor {
        "A deleted StoreCluster of this name may have its own archive: see"
    } else {
        "To list all that the bucket holds under this name, run"
    };
    sections.extend(archive.status.as_ref().map(|archive| {
        session.scoped(&format!(
            "{lead} `kubectl ballast backups {name} --from {}`.",
            of_all_namesakes(&archive.uri)
        ))
    }));
    sections.retain(|section| !section.is_empty());
    if sections.is_empty() {
        sections.push(format!("{name} has no archive and no backups"));
    }
    let data = json!({
        "archive": archive.status,
        "formerArchives": store.status.former_archives,
        "backups": backups,
    });
    Ok(Output::new(sections.join("\n\n"), data))
}

fn describe(listing: &Listing, url: &str) -> String {
    let archives = listing.archives.iter().map(archive_rows);
    let mut sections: Vec<String> = archives.map(summary).collect();
    let row = |b: &PlainBackup| {
        [
            b.uri.clone(),
            format!("{:.0}", b.time),
            human(b.bytes as i64),
        ]
    };
    if !listing.backups.is_empty() {
        sections.push(table(
            ["BACKUP", "UPLOADED", "SIZE"],
            listing.backups.iter().map(row),
        ));
    }
    if sections.is_empty() {
        sections.push(format!("there is no archive and no backup in {url}"));
    }
    sections.join("\n\n")
}

fn archive_rows(archive: &Summary) -> Vec<Row> {
    let state = match archive.advancing_for_seconds {
        0 => "stopped",
        _ => "advancing",
    };
    let mut rows = vec![
        ("Archive:", archive.uri.clone()),
        ("Store:", format!("{}, {state}", archive.store)),
        ("Size:", human(archive.bytes as i64)),
    ];
    for timeline in &archive.timelines {
        let (name, id) = (&timeline.name, &timeline.cluster_id);
        rows.push(("Timeline:", format!("{name}, cluster {id}")));
        rows.extend(timeline.intervals.iter().map(|span| {
            let revisions = format!("revisions {} to {}", span.from_revision, span.to_revision);
            (
                "Restorable:",
                format!("{} to {}, {revisions}", span.from, span.to),
            )
        }));
    }
    let (gaps, proof) = (archive.gaps.iter(), archive.last_proof.iter());
    rows.extend(gaps.map(|gap| ("Gap:", format!("{} to {}", gap.from, gap.to))));
    rows.extend(proof.map(|proof| ("Last proof:", describe_proof(&recorded_proof(proof)))));
    rows.extend(archive.keys.iter().map(|key| ("Key:", key.clone())));
    rows.extend(archive.problems.iter().map(|why| ("Problem:", why.clone())));
    let present = |(label, value)| (label, Some(value));
    rows.into_iter().map(present).collect()
}
