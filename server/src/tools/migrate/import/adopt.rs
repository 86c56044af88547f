//! Deals with etcd's files in the server's own data directory, before the server opens it.
//!
//!     only etcd's        with --adopt-etcd-data: import, rehearse, and exchange `member`
//!     those of both      set etcd's aside if they hold no key, and refuse otherwise
//!
//! Promises: until the exchange, etcd can start again on its files. By then this server holds its
//! ports and certificates, and has opened the new database and a log. After a kill, the next start
//! begins the import again or finishes the renames.
//!
//! Not here: where etcd's files go (`original.rs`).

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::{AlarmType, Member};
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::dirs;
use ballast_storage::mvcc::RestoreOptions;
use ballast_storage::wal::foreign;
use serde::Deserialize;

use super::original;
use super::{EtcdDir, Import, alarms};
use crate::config::Config;
use crate::config::data_dir::DIR_MODE;
use crate::node::{self, Resources};
use crate::runtime::tasks::blocking;
use crate::tools::offline::staging::{self, Staging};
use crate::tools::offline::target::Target;

pub(crate) use super::original::{ADOPTING, ORIGINAL};

/// The scratch folder of the rehearsal, in the folder of the log.
const REHEARSED_LOG: &str = "wal.rehearsal";

/// Finishes what an interrupted adoption has left, and sets aside etcd's files if they lie beside a
/// database of Ballast.
pub(crate) fn settle(config: &Config) -> Result<()> {
    original::keep(config)?;

    let member = config.data_dir.join("member");
    if foreign::has_etcd_files(&member) && foreign::has_own_database(&member) {
        original::set_aside(config)?;
    }
    Ok(())
}

/// Whether the data directory is etcd's, and the server is to adopt it.
pub(crate) fn is_due(config: &Config) -> bool {
    config.adopt_etcd_data && foreign::has_etcd_files(&config.data_dir.join("member"))
}

/// Makes etcd's data directory that of the server which will start with `resources`.
pub(crate) async fn adopt(config: &Config, resources: &Resources) -> Result<()> {
    let staged = stage(config, resources).await;
    let staged = staged.context("etcd's files are unchanged, so etcd can start again")?;

    // etcd's database stays locked until its folder has another name.
    let Staged { import, .. } = staged;
    if let Err(error) = import.staging.exchange() {
        original::clear_failed_exchange(&config.data_dir)?;
        return Err(error);
    }
    original::keep(config)?;

    // The notes are what `ballast import` would print. Only their warnings go to the log.
    let notes = import.notes.iter();
    for note in notes.filter_map(|line| line.strip_prefix("warning: ")) {
        tracing::warn!(note, "the adoption has warned");
    }
    tracing::info!(summary = staged.summary, "adopted the data of etcd");
    Ok(())
}

/// A complete import that has not replaced etcd's files. It is removed when it is dropped.
struct Staged {
    import: Import,
    summary: String,
    /// The folder, as it is named now, in which the server will keep its log.
    log: PathBuf,
    _etcd: EtcdDir,
}

/// Imports etcd's data, and rehearses the server's start on the result.
async fn stage(config: &Config, resources: &Resources) -> Result<Staged> {
    let own_config = config.clone();
    let staged = blocking(move || import_beside(&own_config)).await??;

    node::rehearse_data(config, resources, &staged.import.staging.join("db")).await?;

    // The database may have taken the room that the log had before the import.
    let log = staged.log.clone();
    blocking(move || rehearse_log(&log)).await??;
    Ok(staged)
}

/// Imports etcd's data beside its folder `member`.
fn import_beside(config: &Config) -> Result<Staged> {
    let dir = &config.data_dir;
    let etcd_log = original::log_dir(config);
    original::check_movable(dir)?;
    ensure!(
        foreign::has_etcd_log(&etcd_log),
        "found no log of etcd in {}: give this server the user and the --wal-dir that etcd had",
        etcd_log.display()
    );
    let etcd = EtcdDir::open(dir, Some(&etcd_log))?;
    let target = target(config, &etcd)?;

    // The store is down during the import, so a log that cannot be written is found before it.
    let staging = Staging::beside(dir, ADOPTING)?;
    let log = make_log_dir(&etcd_log, &dir.join("member"), &staging)?;
    rehearse_log(&log)?;

    tracing::info!(data_dir = %dir.display(), "adopting the data of etcd");
    let mut import = Import {
        staging,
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
         store that replaced it; only if this data is the right one, run `ballast import ETCD_DIR \
         --data-dir NEW`"
    );

    let summary = import.assign(&store, &target)?;
    Ok(Staged {
        import,
        summary,
        log,
        _etcd: etcd,
    })
}

/// Returns the folder that will have the name of `etcd_log` after the exchange. If that is within
/// `member`, its counterpart is created, because `--wal-dir` may be a link to it.
fn make_log_dir(etcd_log: &Path, member: &Path, staging: &Staging) -> Result<PathBuf> {
    let etcd_log = etcd_log.canonicalize()?;
    let Ok(within) = etcd_log.strip_prefix(member.canonicalize()?) else {
        return Ok(etcd_log);
    };

    let log = staging.path().join(within);
    dirs::make(&log, DIR_MODE)?;
    Ok(log)
}

/// Has the server create a log on the disk of the folder `log`, and removes it again.
fn rehearse_log(log: &Path) -> Result<()> {
    let scratch = log.join(REHEARSED_LOG);
    staging::remove(&scratch)?;
    let rehearsed = node::rehearse_log(&scratch);
    staging::remove(&scratch)?;
    Ok(rehearsed?)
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
