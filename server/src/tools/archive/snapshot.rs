//! Restores a snapshot, from a file or a bucket and in any packing, by the rules of an archive.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use ballast_api::MemberId;
use ballast_archive::bucket::Bucket;
use ballast_archive::keys::Keys;
use ballast_archive::report::{Restored, Source};
use ballast_archive::{clock, unpack};
use ballast_storage::bolt::BoltFile;
use ballast_storage::mvcc::restore_with_progress;
use jiff::Timestamp;

use super::copy::{StoreCopy, create_private};
use super::restore::{Plan, Start};
use super::scratch::{Scratch, check_room};
use crate::config::memory;
use crate::runtime::progress::Progress;
use crate::tools::offline::staging::{Staging, check_free};
use crate::tools::offline::{database, snapshot_file};

#[derive(Debug)]
pub(crate) enum Snapshot {
    File(PathBuf),
    /// With its key and its length.
    Object(Bucket, String, u64),
}

impl Snapshot {
    fn name(&self) -> String {
        match self {
            Self::File(path) => path.display().to_string(),
            Self::Object(bucket, key, _) => bucket.uri(key),
        }
    }

    /// Returns the path of the plain snapshot, which is in `scratch` unless it is the user's file.
    async fn fetch(&self, keys: &Keys, scratch: &Path) -> Result<PathBuf> {
        let (downloaded, unpacked) = (scratch.join("object"), scratch.join("snapshot.db"));
        let packed = match self {
            Self::File(path) => path,
            Self::Object(bucket, key, bytes) => {
                check_room(scratch, *bytes)?;
                let mut file = create_private(&downloaded)?;
                let progress = Progress::bytes("downloading the snapshot", Some(*bytes));
                let sink = |bytes: &[u8]| {
                    progress.advance(bytes.len() as u64);
                    file.write_all(bytes)
                };
                ensure!(bucket.download(key, sink).await?, "it has been deleted");
                &downloaded
            }
        };
        if !unpack::is_packed(packed)? {
            return Ok(packed.clone());
        }

        let (read_keys, memory_limit) = (|| Ok(keys.clone()), Some(memory::limit()));
        unpack::unpack(packed, &unpacked, &read_keys, "--identity", memory_limit)?;
        if *packed == downloaded {
            fs::remove_file(packed)?;
        }
        Ok(unpacked)
    }

    /// When it was written, as far as a file tells. Otherwise now.
    fn time(&self) -> Timestamp {
        let written = match self {
            Self::File(path) => path
                .metadata()
                .and_then(|metadata| metadata.modified())
                .ok(),
            Self::Object(..) => None,
        };
        let written = written.and_then(|time| Timestamp::try_from(time).ok());
        written.map_or_else(clock::now, |time| clock::at(time.as_millisecond()))
    }
}

/// Creates the member's data directory. Several members get only the flag that they all need.
pub(crate) async fn restore(
    snapshot: &Snapshot,
    keys: &Keys,
    checks_hash: bool,
    plan: Plan<'_>,
) -> Result<Result<Restored, String>> {
    check_free(&plan.member.data_dir)?;
    let staging = Staging::temporary(&plan.member.data_dir)?;
    let beside = staging.scratch()?;
    let scratch = Scratch::new(plan.scratch.unwrap_or(&beside))?;
    let db = staging.join("db");

    // Only an error of the file itself gets the snapshot's name as its context.
    let read = async {
        let path = snapshot.fetch(keys, scratch.path()).await?;
        let build = |file| Ok(build_database(&file, snapshot.time(), &db, plan));
        if checks_hash {
            snapshot_file::read_verified(&path, build)
        } else {
            snapshot_file::open_complete(&path).and_then(build)
        }
    };
    let built = read
        .await
        .with_context(|| format!("cannot restore {}", snapshot.name()))?;
    let restored = match built? {
        Ok(restored) => restored,
        Err(flag) => return Ok(Err(flag)),
    };

    let counted =
        StoreCopy::of(database::open(&db)?, 0, scratch)?.describe(String::new(), restored.time);
    staging.publish()?;
    Ok(Ok(Restored {
        keys: counted.keys,
        leases: counted.leases,
        users: counted.users,
        ..restored
    }))
}

/// Loads a snapshot of this `time` into `db`, or returns the flag that several members need.
fn build_database(
    file: &BoltFile,
    time: Timestamp,
    db: &Path,
    plan: Plan<'_>,
) -> Result<Result<Restored, String>> {
    let revision = snapshot_file::revision_of(file)?;
    if plan.member.members.len() > 1 && matches!(plan.start, Start::Floor { .. }) {
        return Ok(Err(plan.start.above(revision).flag()));
    }

    let mut restored = Restored {
        revision,
        source: Source::Snapshot,
        time,
        ..Restored::default()
    };
    plan.start.apply(&mut restored)?;
    let compacted = snapshot_file::compact_revision_of(file)?;
    let options = plan.options_for(&mut restored, &[compacted]);

    let progress = Progress::bytes("building the database", Some(file.size()));
    let report = restore_with_progress(file, db, &options, &mut |bytes| progress.advance(bytes))?;
    restored.auth_enabled = report.auth_enabled;
    for alarm in &report.dropped_alarms {
        let (kind, member) = (alarm.alarm().as_str_name(), MemberId(alarm.member_id));
        let warning = format!("dropped the alarm {kind} of member {member}");
        restored.warnings.push(warning);
    }
    Ok(Ok(restored))
}
