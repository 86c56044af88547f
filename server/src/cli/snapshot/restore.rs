//! `ballast snapshot restore`: creates a data directory for a new cluster from a snapshot file.
//!
//! Unlike etcdutl, it raises the revision unless it is told not to, so that the restored store
//! gives no write a revision that clients have seen.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use ballast_api::MemberId;
use ballast_archive::clock;
use ballast_archive::floor::{AHEAD_BUMP_MIN, revision_floor};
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

/// What etcd's guide suggests. Hosts that restore the same snapshot must all add the same amount.
const FIXED_BUMP: u64 = AHEAD_BUMP_MIN.cast_unsigned();

#[derive(Debug, clap::Args)]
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
    /// Add this much to the snapshot's revision; 0 keeps the revision and the history. By default,
    /// a single member starts at a revision that follows the clock, and each of several members
    /// adds 1000000000.
    #[arg(long)]
    bump_revision: Option<u64>,
    /// Mark all revisions before the bumped one as compacted, which every bump does. The value
    /// false keeps the revision and the history.
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    mark_compacted: Option<bool>,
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

impl Restore {
    /// The bump that the flags ask for, or None if they leave it to the default.
    fn requested_bump(&self) -> Result<Option<u64>> {
        match (self.bump_revision, self.mark_compacted) {
            (Some(0), Some(true)) | (Some(1..), Some(false)) => {
                let text = "--mark-compacted required if --revision-bump > 0: --bump-revision and \
                            --mark-compacted contradict each other, so give only one of them";
                bail!(BadArgs(text.to_owned()))
            }
            (None, Some(false)) => Ok(Some(0)),
            (bump, _) => Ok(bump),
        }
    }
}

pub(super) fn run_restore(args: &Restore) -> Result<String> {
    let requested_bump = args.requested_bump()?;
    let target = args.target.resolve();
    let target = target.map_err(|error| BadArgs(error.to_string()))?;
    if path::expand(&args.wal_dir).exists() {
        bail!("wal-dir {:?} exists", args.wal_dir);
    }
    let data_dir = &target.data_dir;
    check_free(data_dir)?;
    refuse_packed(&args.file)?;

    // Several hosts would each read another time, and then refuse each other's data.
    let follows_clock = requested_bump.is_none() && target.members.len() == 1;
    let floor = follows_clock.then(|| revision_floor(clock::now()));

    let cluster_id = target.cluster_id(&[]);
    let options = RestoreOptions {
        cluster_id: cluster_id.0,
        member_id: target.member_id.0,
        members: target.members,
        engine: args.storage_engine,
        revision_bump: requested_bump.unwrap_or(FIXED_BUMP),
        revision_floor: floor.unwrap_or(0),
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
    fn flags_that_contradict_each_other_are_refused() {
        for words in [
            ["--bump-revision=5", "--mark-compacted=false"],
            ["--bump-revision=0", "--mark-compacted"],
        ] {
            let error = run_restore(&restore_args(&words)).unwrap_err().to_string();
            assert!(error.contains("contradict each other"), "{error}");
        }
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
