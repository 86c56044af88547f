//! `ballast snapshot restore`: creates a data directory for a new cluster from a snapshot file.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use ballast_storage::backend::Kind;
use ballast_storage::bolt::BoltFile;
use ballast_storage::dirs;
use ballast_storage::mvcc::{RestoreOptions, RestoreReport, restore};

use super::{Failure, check_hash, io, parent};
use crate::config::{Config, flags};
use crate::{cluster, data_dir};

#[derive(Debug, clap::Args)]
pub(super) struct Restore {
    file: PathBuf,
    /// The data directory to create. Defaults to `NAME.etcd`.
    #[arg(long, default_value = "")]
    data_dir: String,
    /// The member's WAL directory, which must not exist yet.
    #[arg(long, default_value = "")]
    wal_dir: String,
    /// The members of the new cluster, as name=URL.
    #[arg(long, default_value = flags::INITIAL_CLUSTER.default)]
    initial_cluster: String,
    /// Makes the IDs of the new cluster and its members unique.
    #[arg(long, default_value = flags::INITIAL_CLUSTER_TOKEN.default)]
    initial_cluster_token: String,
    /// This member's peer URLs.
    #[arg(long, default_value = flags::INITIAL_ADVERTISE_PEER_URLS.default)]
    initial_advertise_peer_urls: String,
    /// This member's name.
    #[arg(long, default_value = flags::NAME.default)]
    name: String,
    /// Accept a file with a missing or wrong hash, such as a copy of etcd's member/snap/db.
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false")]
    skip_hash_check: bool,
    /// Increase the revision by this much, so that no client sees a revision twice.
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
    /// The engine of the database: redb or sled.
    #[arg(long, value_parser = crate::cli::storage_engine, default_value_t)]
    storage_engine: Kind,
    /// Accepted for compatibility with etcdutl; has no effect.
    #[arg(long, default_value_t = 0)]
    initial_memory_map_size: u64,
}

pub(super) fn run_restore(args: &Restore) -> Result<String, Failure> {
    if (args.bump_revision > 0) != args.mark_compacted {
        let text = "--mark-compacted required if --revision-bump > 0";
        return Err(Failure::BadArgs(text.to_owned()));
    }
    let config = server_config(args).map_err(Failure::BadArgs)?;
    let mut initial_cluster = config.initial_cluster.clone();
    // Unlike a server, a restore does not derive the list from the member's name.
    if !args.initial_cluster.is_empty() {
        initial_cluster.text.clone_from(&args.initial_cluster);
    }
    let members = initial_cluster.members().map_err(Failure::BadArgs)?;
    let wal_dir = config.wal_dir.as_deref().filter(|wal_dir| wal_dir.exists());
    if let Some(wal_dir) = wal_dir {
        return Err(Failure::WalDirExists(wal_dir.to_owned()));
    }
    let data_dir = &config.data_dir;
    if !data_dir::is_free(data_dir) {
        return Err(Failure::DataDirNotEmpty(data_dir.clone()));
    }
    check_hash(&args.file, args.skip_hash_check)?;
    let file = BoltFile::open(&args.file)?;
    let founders = cluster::founders(&members, &config.initial_cluster_token);
    let ids: Vec<u64> = founders.iter().map(|member| member.id).collect();
    let own = founders.iter().find(|member| member.name == config.name);
    let options = RestoreOptions {
        cluster_id: cluster::cluster_id(&ids),
        member_id: own.map_or(0, |member| member.id),
        members: founders,
        engine: args.storage_engine,
        revision_bump: args.bump_revision,
        disable_auth: args.disable_auth,
    };
    tracing::info!(
        path = %args.file.display(),
        data_dir = %data_dir.display(),
        cluster_id = %format!("{:x}", options.cluster_id),
        "restoring snapshot"
    );
    let report = restore_into(&file, data_dir, &options)?;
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

/// Validates the flags that restore shares with the server, by the server's rules.
fn server_config(args: &Restore) -> Result<Config, String> {
    let given = [
        (flags::NAME, &args.name),
        (flags::DATA_DIR, &args.data_dir),
        (flags::WAL_DIR, &args.wal_dir),
        (flags::INITIAL_CLUSTER, &args.initial_cluster),
        (flags::INITIAL_CLUSTER_TOKEN, &args.initial_cluster_token),
        (
            flags::INITIAL_ADVERTISE_PEER_URLS,
            &args.initial_advertise_peer_urls,
        ),
    ];
    let words: Vec<String> = given
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(flag, value)| format!("--{}={value}", flag.name))
        .collect();
    // ETCD_ variables configure servers, not restores.
    Config::load(&words, &[]).map_err(|stop| stop.to_string())
}

/// Builds in a staging directory and renames it, so that a server never finds a partial database.
fn restore_into(
    file: &BoltFile,
    data_dir: &Path,
    options: &RestoreOptions,
) -> Result<RestoreReport, Failure> {
    let is_new = !data_dir.exists();
    let staging = data_dir.join(data_dir::RESTORING);
    if staging.exists() {
        // Left by an interrupted restore.
        fs::remove_dir_all(&staging).map_err(io("remove", &staging))?;
    }
    DirBuilder::new()
        .recursive(true)
        .mode(data_dir::DIR_MODE)
        .create(&staging)
        .map_err(io("create", &staging))?;
    let built = restore(file, &staging.join("db"), options)
        .map_err(Failure::from)
        .and_then(|report| {
            dirs::sync(&staging)?;
            let member = data_dir.join("member");
            fs::rename(&staging, &member).map_err(io("rename to", &member))?;
            dirs::sync(data_dir)?;
            dirs::sync(parent(data_dir))?;
            Ok(report)
        });
    if built.is_err() {
        // Best effort: the next attempt removes any leftovers.
        let _ = fs::remove_dir_all(&staging);
        if is_new {
            let _ = fs::remove_dir(data_dir);
        }
    }
    built
}

/// Summarizes what was restored and what was dropped.
fn summary(report: &RestoreReport) -> String {
    let mut text = format!(
        "restored {} records at revision {}, {} leases\n",
        report.records, report.revision, report.leases
    );
    if report.auth_enabled {
        text.push_str(
            "note: the snapshot has authentication enabled, and its users and roles stay in force; \
             --disable-auth turns it off\n",
        );
    }
    for alarm in &report.dropped_alarms {
        let (kind, member) = (alarm.alarm().as_str_name(), alarm.member_id);
        text.push_str(&format!("warning: dropped the alarm {kind} of member {member:x}, which is not in the new cluster\n"));
    }
    for unknown in &report.unknown {
        text.push_str(&format!("not restored, unknown: {unknown}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::snapshot::{Args, Command};

    fn restore_args(words: &[&str]) -> Restore {
        let line = ["ballast snapshot", "restore", "f"].iter().chain(words);
        match Args::try_parse_from(line).unwrap().command {
            Command::Restore(restore) => restore,
            other => panic!("{other:?}"),
        }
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
        let config = server_config(&restore_args(&[])).unwrap();
        assert_eq!(config.data_dir, Path::new("default.etcd"));
        let words = ["--initial-cluster", "b=http://h:1"];
        let error = run_restore(&restore_args(&words)).unwrap_err().to_string();
        assert!(
            error.contains("couldn't find local name \"default\""),
            "{error}"
        );
    }
}
