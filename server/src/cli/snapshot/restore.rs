//! `ballast snapshot restore`: creates a data directory for a new cluster from a snapshot file.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use ballast_api::MemberId;
use ballast_storage::backend::EngineKind;
use ballast_storage::bolt::BoltFile;
use ballast_storage::mvcc::{RestoreOptions, RestoreReport, restore_with_progress};
use ballast_text::{counted, path, size};

use crate::cli::args::{BadArgs, TargetArgs, storage_engine};
use crate::runtime::progress::Progress;
use crate::tools::offline::snapshot_file::{
    FileError, open_complete, refuse_packed, while_hashing,
};
use crate::tools::offline::staging::{Staging, check_free};

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(in crate::cli) struct Restore {
    /// The snapshot.
    file: PathBuf,
    /// The member's WAL directory, which must not exist yet.
    #[arg(long, default_value = "")]
    wal_dir: String,
    /// Accept a file with a missing or wrong hash, such as a copy of etcd's member/snap/db.
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false")]
    skip_hash_check: bool,
    /// Add this much to the snapshot's revision. Adding the same amount in a second restore repeats
    /// revisions; docs/operate/restore.md shows how to avoid that.
    #[arg(long, default_value_t = 0)]
    bump_revision: u64,
    /// Mark all revisions before the bumped one as compacted. Required with --bump-revision, and
    /// not allowed without it.
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false")]
    mark_compacted: bool,
    /// Disable authentication in the restored data. Users and roles are kept.
    #[arg(long)]
    disable_auth: bool,
    /// Leave out bbolt buckets and entries that this release does not know, instead of refusing
    /// them.
    #[arg(long)]
    skip_unknown: bool,
    /// The engine of the database: redb or sled.
    #[arg(long, value_parser = storage_engine, default_value_t)]
    storage_engine: EngineKind,
    /// Accepted for compatibility with etcdutl; has no effect.
    #[arg(long, default_value_t = 0, value_name = "SIZE", value_parser = size::parse)]
    initial_memory_map_size: u64,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run_restore(args: &Restore) -> Result<String> {
    if (args.bump_revision > 0) != args.mark_compacted {
        let text = "--mark-compacted required if --revision-bump > 0";
        bail!(BadArgs(text.to_owned()));
    }
    let target = args.target.resolve();
    let target = target.map_err(|error| BadArgs(error.to_string()))?;
    if path::expand(&args.wal_dir).exists() {
        bail!("wal-dir {:?} exists", args.wal_dir);
    }
    let data_dir = &target.data_dir;
    check_free(data_dir)?;
    refuse_packed(&args.file)?;

    let cluster_id = target.cluster_id(&[]);
    let options = RestoreOptions {
        cluster_id: cluster_id.0,
        member_id: target.member_id.0,
        members: target.members,
        engine: args.storage_engine,
        revision_bump: args.bump_revision,
        disable_auth: args.disable_auth,
        skip_unknown: args.skip_unknown,
    };

    let load = || {
        let file = BoltFile::open(&args.file)?;
        tracing::info!(
            path = %args.file.display(),
            data_dir = %data_dir.display(),
            %cluster_id,
            "restoring snapshot"
        );
        let staging = Staging::temporary(data_dir)?;
        let progress = Progress::bytes("restoring", Some(file.size()));
        let advance = &mut |bytes| progress.advance(bytes);
        let report = restore_with_progress(&file, &staging.join("db"), &options, advance)?;
        anyhow::Ok((staging, report))
    };
    let (staging, report) = if args.skip_hash_check {
        load()
    } else {
        while_hashing(&args.file, load).map_err(|why| explain(why, &args.file))?
    }?;

    staging.publish()?;
    tracing::info!(
        path = %args.file.display(),
        data_dir = %data_dir.display(),
        revision = report.revision,
        records = report.records,
        leases = report.leases,
        "restored snapshot"
    );
    Ok(summary(&report))
}

/// Adds to etcdutl's text for a missing or wrong hash what is the matter with the file.
fn explain(failure: FileError, path: &Path) -> anyhow::Error {
    let file = path.display();
    match (failure, open_complete(path)) {
        (failure @ FileError::Storage(_), _) => failure.into(),
        (failure, Err(cause)) => cause.context(failure),
        (failure @ FileError::MissingHash, Ok(_)) => anyhow!(
            "{failure}: {file} has all of its pages, so its end is cut off, or it is a copy of \
             etcd's member/snap/db"
        ),
        (failure, Ok(_)) => anyhow!("{failure}: {file} is damaged"),
    }
}

/// Summarizes what was restored and what was dropped.
fn summary(report: &RestoreReport) -> String {
    let mut text = format!(
        "restored {} at revision {}, {}\n",
        counted(report.records, "record"),
        report.revision,
        counted(report.leases, "lease")
    );
    if report.auth_enabled {
        text.push_str(
            "note: the snapshot has authentication enabled, and its users and roles stay in force; \
             --disable-auth turns it off\n",
        );
    }
    for alarm in &report.dropped_alarms {
        let (kind, member) = (alarm.alarm().as_str_name(), MemberId(alarm.member_id));
        text.push_str(&format!("warning: dropped the alarm {kind} of member {member}, which is not in the new cluster\n"));
    }
    for unknown in &report.unknown {
        text.push_str(&format!("not restored, unknown: {unknown}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        restore: Restore,
    }

    fn restore_args(words: &[&str]) -> Restore {
        let line = ["restore", "f"].iter().chain(words);
        Line::try_parse_from(line).unwrap().restore
    }

    #[test]
    fn bump_revision_and_mark_compacted_require_each_other() {
        for words in [
            &["--bump-revision", "5"][..],
            &["--mark-compacted"],
            &["--mark-compacted=true", "--bump-revision=0"],
        ] {
            let error = run_restore(&restore_args(words)).unwrap_err();
            let text = "--mark-compacted required if --revision-bump > 0";
            assert_eq!(error.to_string(), text, "{words:?}");
        }
        assert!(!restore_args(&["--mark-compacted=false"]).mark_compacted);
    }

    #[test]
    fn the_new_cluster_is_checked_by_the_servers_rules() {
        let target = restore_args(&[]).target.resolve().unwrap();
        assert_eq!(target.data_dir, Path::new("default.etcd"));
        let words = ["--initial-cluster", "b=http://h:1"];
        let error = run_restore(&restore_args(&words)).unwrap_err().to_string();
        assert!(
            error.contains("couldn't find local name \"default\""),
            "{error}"
        );
    }
}
