//! Deals with etcd's files in the server's own data directory, before the server opens it.
//!
//!     only etcd's        with --adopt-etcd-data: import, then exchange `member` for the result
//!     those of both      set etcd's aside if they hold no key, and refuse otherwise
//!
//! Promises: nothing of etcd's is deleted or changed: it moves to `member.etcd`. After a kill, the
//! next start begins the import again or finishes the renames.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::{AlarmType, InternalRaftRequest, Member};
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::dirs;
use ballast_storage::mvcc::RestoreOptions;
use ballast_storage::wal::foreign;
use prost::Message as _;
use serde::Deserialize;

use super::{EtcdDir, Import, alarms};
use crate::config::Config;
use crate::config::data_dir::DIR_MODE;
use crate::tools::migrate::etcd_db::{consistent_index, open_locked};
use crate::tools::migrate::etcd_wal::{Logged, Tail};
use crate::tools::offline::staging::{self, Staging};
use crate::tools::offline::target::Target;

/// The name under which etcd's folder `member` is kept.
pub(crate) const ORIGINAL: &str = "member.etcd";
/// The staging directory, exchanged with etcd's `member` when it is complete.
const ADOPTING: &str = "member.adopting";

/// Adopts etcd's files or sets them aside, if the data directory has any.
pub(crate) fn prepare(config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let member = dir.join("member");

    // An earlier start may have been killed just after its exchange.
    keep_original(config)?;

    if !foreign::has_etcd_files(&member) {
        Ok(())
    } else if foreign::has_own_database(&member) {
        set_aside(config)
    } else if config.adopt_etcd_data {
        adopt(config).with_context(|| format!("--adopt-etcd-data: {}", dir.display()))?;
        keep_original(config)
    } else {
        // The server refuses the directory when it opens it, and says what to do.
        Ok(())
    }
}

/// Imports etcd's data beside its folder `member`, and then exchanges the two folders.
fn adopt(config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let etcd = EtcdDir::open(dir, config.wal_dir.as_deref())?;
    let target = target(config, &etcd)?;

    tracing::info!(data_dir = %dir.display(), "adopting the data of etcd");
    let mut import = Import {
        staging: Staging::beside(dir, ADOPTING)?,
        options: RestoreOptions {
            engine: config.storage_engine,
            ..RestoreOptions::default()
        },
        notes: Vec::new(),
    };
    let store = etcd.load(&mut import)?;

    // An import drops the alarms, so damaged or replaced data would serve again without anyone
    // having chosen that. The check follows the load, because the alarm may be only in etcd's log.
    let has_corrupt_alarm = alarms(&store)?
        .iter()
        .any(|alarm| alarm.alarm() == AlarmType::Corrupt);
    ensure!(
        !has_corrupt_alarm,
        "etcd has a CORRUPT alarm, so its data is damaged or a cut-over has replaced it. Start the \
         store that replaced it; only if this data is the right one, run `ballast import`"
    );

    let summary = import.assign(&store, &target)?;
    import.staging.exchange()?;

    // The notes are what `ballast import` would print. Only their warnings go to the log.
    let notes = import.notes.iter();
    for note in notes.filter_map(|line| line.strip_prefix("warning: ")) {
        tracing::warn!(note, "the adoption has warned");
    }
    tracing::info!(summary, "adopted the data of etcd");
    Ok(())
}

/// The member that the adopted data is for, and its cluster. All members keep their IDs.
///
/// A cluster of several that has run is refused. Its members may hold different data, and would
/// change one at a time, so that Ballast and etcd would have to serve together.
fn target(config: &Config, etcd: &EtcdDir) -> Result<Target> {
    let own_id = etcd.tail.member_id;
    let is_single_member = etcd.members.iter().eq([&own_id]);

    let members = if is_single_member {
        // No other member has to agree, so the name and the URLs come from the server's flags.
        let urls = config.initial_cluster.advertised.iter();
        vec![Member {
            id: own_id,
            name: config.name.clone(),
            peer_ur_ls: urls.map(ToString::to_string).collect(),
            ..Member::default()
        }]
    } else {
        members_of_restore(etcd)?
    };

    Ok(Target {
        data_dir: config.data_dir.clone(),
        member_id: MemberId(own_id),
        members,
    })
}

/// The members of a restored cluster that never ran, which all hold the same data. Fails for any
/// other cluster.
fn members_of_restore(etcd: &EtcdDir) -> Result<Vec<Member>> {
    // The log has the last word on who is a member, but the names and URLs are in the database.
    let mut listed = listed_members(&etcd.database)?;
    listed.retain(|member| etcd.members.contains(&member.id));
    let are_all_listed = listed.len() == etcd.members.len();

    // A restore writes the first term, and every election a later one.
    let never_ran = etcd.tail.last.term == 1;
    ensure!(
        never_ran && are_all_listed && etcd.members.contains(&etcd.tail.member_id),
        "this is a member of an etcd cluster of {}, and only a single member or a restore that \
         never ran is adopted. Start etcd again, and move the cluster with `ballast mirror`",
        etcd.members.len()
    );
    Ok(listed)
}

/// Reads the members that etcd's database lists, each as a row of JSON.
fn listed_members(database: &BoltFile) -> Result<Vec<Member>> {
    #[derive(Deserialize)]
    struct Listed {
        id: u64,
        #[serde(default)]
        name: String,
        #[serde(rename = "peerURLs")]
        peer_urls: Vec<String>,
    }

    let rows = database.entries(etcd::MEMBERS)?.into_iter();
    rows.map(|(_, json)| {
        let listed: Listed = serde_json::from_slice(&json).context("read etcd's members")?;
        Ok(Member {
            id: listed.id,
            name: listed.name,
            peer_ur_ls: listed.peer_urls,
            ..Member::default()
        })
    })
    .collect()
}

/// Gives etcd's folder its lasting name, if an exchange has left it under that of the staging
/// directory.
fn keep_original(config: &Config) -> Result<()> {
    let exchanged = config.data_dir.join(ADOPTING);
    if !foreign::has_etcd_files(&exchanged) {
        return Ok(());
    }

    // The folder is renamed last, because its name tells the next start that work remains.
    keep_separate_log(config)?;
    let kept = staging::unused(&config.data_dir.join(ORIGINAL));
    staging::rename(&exchanged, &kept)?;
    tracing::info!(path = %kept.display(), "kept the data of etcd");
    Ok(())
}

/// Frees `--wal-dir` for Ballast's log, if etcd's is there.
fn keep_separate_log(config: &Config) -> Result<()> {
    match config.wal_dir.as_deref() {
        Some(dir) if foreign::has_etcd_log(dir) => {
            staging::rename(dir, &staging::unused(&dir.with_added_extension("etcd")))
        }
        _ => Ok(()),
    }
}

/// Moves etcd's files out of a folder `member` that also holds Ballast's database. That happens if
/// etcd was started on the directory of an earlier release, which did not keep it out.
fn set_aside(config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let member = dir.join("member");
    let database = open_locked(dir)?;
    let log = config.wal_dir.clone().unwrap_or(member.join("wal"));

    // That etcd began empty. If clients have written to it, only a person can choose a store.
    ensure!(
        !holds_keys(&database, &log)?,
        "etcd was started on {0}, and clients have written to it, so it holds the data of two \
         stores. Copy the directory first. To go on with ballast's data, move {0}/member/snap and \
         {1} elsewhere; to go on with etcd's, move {0}/member/db elsewhere and run `ballast import`",
        dir.display(),
        log.display()
    );

    // The database in `snap` moves last, because a start after a kill needs it to get here again.
    let kept = staging::unused(&dir.join(ORIGINAL));
    dirs::make(&kept, DIR_MODE)?;
    keep_separate_log(config)?;
    if foreign::has_etcd_log(&member.join("wal")) {
        staging::rename(&member.join("wal"), &kept.join("wal"))?;
    }
    staging::rename(&member.join("snap"), &kept.join("snap"))?;
    tracing::warn!(
        path = %kept.display(),
        "etcd was started on this directory; set its files aside, which hold no key"
    );
    Ok(())
}

/// Whether etcd's database has a key, or its log a later command that could have written one.
fn holds_keys(database: &BoltFile, log: &Path) -> Result<bool> {
    let mut found = database.scan(etcd::KEY)?.next().transpose()?.is_some();
    if foreign::has_etcd_log(log) {
        Tail::read(log, consistent_index(database)?)?.replay(|_, logged| {
            if let Logged::V3(command) = logged {
                let request = InternalRaftRequest::decode(command)?;
                found |= request.put.is_some() || request.txn.is_some();
            }
            Ok(())
        })?;
    }
    Ok(found)
}
