//! Creates a data directory for etcd from a stopped member or a snapshot.
//!
//!     member/snap/db       keys, leases and users; the members of the new cluster
//!     member/snap/*.snap   a Raft snapshot, so that a member added later is sent the database
//!     member/wal/*.wal     the IDs, and the position of that snapshot
//!
//! The database names no storage or cluster version. etcd then takes it for one of release 3.5 and
//! upgrades it to its own, so the same directory suits every release from that one on.
//!
//! Promises: the source is only read. Log entries that its database lacks are exported too.
//!
//! etcd: Restore in etcdutl/snapshot/v3_snapshot.go.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context as _, Result};
use ballast_api::ClusterId;
use ballast_storage::bolt::etcd::{self, MetaEntry, meta_key};
use ballast_storage::bolt::{BoltFile, FileWriter};
use ballast_storage::schema::Table;
use ballast_storage::{LogPosition, Revision, dirs};
use prost::Message as _;

use super::{etcd_snap, etcd_wal, is_data_dir};
use crate::config::data_dir::DIR_MODE;
use crate::runtime::progress::Progress;
use crate::tools::offline::check::LogEnd;
use crate::tools::offline::snapshot_file;
use crate::tools::offline::staging::Staging;
use crate::tools::offline::stopped::Stopped;
use crate::tools::offline::target::Target;

/// The position of the exported state in the new cluster's log.
pub(super) const START: LogPosition = LogPosition { term: 1, index: 1 };

/// Returns a report for the user. `wal_dir` is the member's, if that is outside `source`.
pub(crate) fn export(source: &Path, wal_dir: Option<&Path>, target: &Target) -> Result<String> {
    let is_dir = is_data_dir(source, wal_dir)?;
    let staging = Staging::temporary(&target.data_dir)?;
    let mut text = String::new();
    let source = if is_dir {
        let (file, last) = snapshot_of(source, wal_dir, &staging.scratch()?)?;
        text += &format!("the log ends at term {}, index {}\n", last.term, last.index);
        if last.index == 0 {
            text += "warning: found no log; if this member ever ran, pass --source-wal-dir\n";
        }
        file
    } else {
        snapshot_file::open_verified(source)?
    };
    if let alarms @ 1.. = source.entries(etcd::ALARM)?.len() {
        text += &format!("warning: dropped {alarms} alarms of the old members\n");
    }
    let (revision, cluster_id, bytes) = write_member(&source, staging.path(), target)?;
    staging.publish()?;
    Ok(format!(
        "{text}exported revision {revision}, cluster ID {cluster_id}; \
         etcd's --quota-backend-bytes must exceed {bytes}\n"
    ))
}

/// Fills a folder such as `member`. Returns its revision, its cluster ID and its database's size.
pub(super) fn write_member(
    source: &BoltFile,
    member: &Path,
    target: &Target,
) -> Result<(i64, ClusterId, u64)> {
    let (snap, wal) = (member.join("snap"), member.join("wal"));
    dirs::make(&snap, DIR_MODE)?;
    dirs::make(&wal, DIR_MODE)?;
    let revision = snapshot_file::revision_of(source)?;
    let (checksum, bytes) = write_database(source, &snap.join("db"), target)?;
    let cluster_id = target.cluster_id(&[revision.cast_unsigned(), checksum.into()]);
    let name = format!("{:016x}-{:016x}.snap", START.term, START.index);
    write(&snap, &name, &etcd_snap::encode(target, START))?;
    let segment = etcd_wal::new_segment(cluster_id, target.member_id, target.member_ids(), START);
    write(&wal, etcd_wal::FIRST_SEGMENT, &segment)?;
    Ok((revision, cluster_id, bytes))
}

/// Replays the member's whole log on a copy of its database. Returns a snapshot of the result, and
/// the end of the log.
fn snapshot_of(
    dir: &Path,
    wal_dir: Option<&Path>,
    scratch: &Path,
) -> Result<(BoltFile, LogPosition)> {
    let member = Stopped::open(dir, wal_dir, LogEnd::Complete)?;
    let store = member.replay(&scratch.join("db"))?;
    let path = scratch.join("snapshot.db");
    let mut file = File::create(&path).with_context(|| format!("write {}", path.display()))?;
    snapshot_file::write(&store, &mut file, &path, "reading")?;
    store.close()?;
    Ok((BoltFile::open(&path)?, member.facts.last()))
}

/// Copies the data and replaces what describes the cluster. Returns a checksum of the data,
/// which is the same for all members that applied the same log, and the size.
fn write_database(source: &BoltFile, path: &Path, target: &Target) -> Result<(u32, u64)> {
    let members = target.members.iter().map(|member| {
        let key = Table::Member.key(&member.id.to_be_bytes());
        (key.into(), member.encode_to_vec().into())
    });
    let buckets = etcd::small_buckets(&members.collect(), START, -1).map_err(anyhow::Error::msg)?;
    let mut out = FileWriter::create(path)?;
    let compact_revision = snapshot_file::compact_revision_of(source)?;
    let mut checksum = 0;
    let progress = Progress::bytes("exporting", Some(source.size()));
    for (name, mut entries) in buckets {
        if name == etcd::META {
            entries.retain(|(key, _)| key != meta_key::STORAGE_VERSION);
            for (key, value) in source.entries(name)? {
                if let MetaEntry::ScheduledCompact(_) | MetaEntry::FinishedCompact(_) =
                    etcd::meta_entry(&key, &value).map_err(anyhow::Error::msg)?
                {
                    entries.push((key, value));
                }
            }
            entries.sort();
        }
        out.bucket((name, entries))?;
        if etcd::table_of(name.as_bytes()).is_some() && name != etcd::ALARM {
            for entry in source.scan(name)? {
                let (key, value) = entry?;
                // Members differ in how far their compactions have got.
                let may_be_deleted = name == etcd::KEY
                    && Revision::from_bytes(&key)
                        .is_some_and(|(at, _)| at.main <= compact_revision);
                if !may_be_deleted {
                    // A lease's record changes with each checkpoint of its remaining time.
                    let content = if name == etcd::LEASE { &key } else { &value };
                    checksum = crc32c::crc32c_append(checksum, content);
                }
                progress.advance((key.len() + value.len()) as u64);
                out.entry(key, value)?;
            }
        }
    }
    Ok((checksum, out.finish()?.metadata()?.len()))
}

fn write(dir: &Path, name: &str, contents: &[u8]) -> Result<()> {
    let path = dir.join(name);
    fs::write(&path, contents).with_context(|| format!("write {}", path.display()))?;
    dirs::sync(&path)?;
    Ok(dirs::sync(dir)?)
}
