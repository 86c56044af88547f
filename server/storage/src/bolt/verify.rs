//! Verifies a snapshot file without restoring it: `ballast snapshot verify`.
//!
//!     trailing SHA-256 -> pages (like bbolt's check) -> each record -> the history as a whole
//!
//! Not here: statistics (`status.rs`), the rules for records (`history.rs`).
//!
//! etcd: etcdutl snapshot status, which checks the pages' order only.

use std::collections::HashSet;
use std::path::Path;

use ballast_api::etcdserverpb::AlarmMember;
use ballast_api::leasepb::Lease;
use bytes::Bytes;
use prost::Message;

use super::check::Share;
use super::etcd::{self, MetaEntry};
use super::{BoltFile, Trailer, verify_trailer};
use crate::check::Problems;
use crate::error::StorageError;
use crate::history::History;

/// A summary of the verified file.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// The file has its SHA-256.
    pub hashed: bool,
    pub revision: i64,
    /// -1 if nothing was ever compacted.
    pub compact_revision: i64,
    pub records: u64,
    pub keys: u64,
    pub leases: u64,
}

/// Reads the whole file. Unreadable pages are an error; invalid records are added to `problems`.
pub fn verify(path: &Path, problems: &mut Problems) -> Result<Verified, StorageError> {
    verify_with_progress(path, &verify_trailer(path)?, problems, &mut |_| ())
}

/// The rest of [`verify`], once the file's `trailer` is known. `advance` gets each record's share
/// of the file's size.
pub fn verify_with_progress(
    path: &Path,
    trailer: &Trailer,
    problems: &mut Problems,
    advance: &mut dyn FnMut(u64),
) -> Result<Verified, StorageError> {
    let mut out = Verified {
        compact_revision: -1,
        ..Verified::default()
    };
    let place = path.display();
    match trailer {
        Trailer::Good => out.hashed = true,
        Trailer::Missing => {}
        Trailer::Bad { expected, got } => problems.add(format!(
            "{place}: expected sha256 {}, got {}",
            hex::encode(expected),
            hex::encode(got)
        )),
    }
    let file = BoltFile::open(path)?;
    let share = Share::after_check(&file)?;
    let mut report = |record: &str, what: &str| problems.add(format!("{place}: {record}: {what}"));
    for name in [etcd::KEY, etcd::META] {
        if file.bucket(name.as_bytes())?.is_none() {
            report(
                name,
                "the bucket is missing, so this is not an etcd snapshot",
            );
        }
    }
    let mut leases = HashSet::new();
    each(
        &file,
        etcd::META,
        &mut |key, value| match etcd::meta_entry(key, &value) {
            Ok(MetaEntry::ScheduledCompact(revision) | MetaEntry::FinishedCompact(revision)) => {
                out.compact_revision = out.compact_revision.max(revision);
            }
            Ok(MetaEntry::Replaced | MetaEntry::Unknown) => {}
            Err(what) => report(&record(etcd::META, key), &what),
        },
    )?;
    each(&file, "lease", &mut |key, value| {
        let id = <[u8; 8]>::try_from(key).map(i64::from_be_bytes);
        match (id, Lease::decode(value)) {
            (Ok(id), Ok(lease)) if lease.id == id => drop(leases.insert(id)),
            (_, Err(error)) => report(&record("lease", key), &error.to_string()),
            _ => report(&record("lease", key), "its id does not match its key"),
        }
    })?;
    each(&file, "alarm", &mut |key, _| {
        if let Err(error) = AlarmMember::decode(key) {
            report(&record("alarm", key), &error.to_string());
        }
    })?;
    let mut history = History::new(out.compact_revision);
    each(&file, etcd::KEY, &mut |key, value| {
        advance(share.of(key, &value));
        if let Err(what) = history.record(key, &value) {
            report(&record(etcd::KEY, key), &what);
        }
    })?;
    for (key, newest) in history.live() {
        out.keys += 1;
        if newest.lease != 0 && !leases.contains(&newest.lease) {
            let what = format!("attached to lease {:x}, which does not exist", newest.lease);
            report(&format!("key {}", key.escape_ascii()), &what);
        }
    }
    out.revision = history.revision();
    out.records = history.records();
    out.leases = leases.len() as u64;
    Ok(out)
}

/// Formats a record's name for a report, such as `key 512_0t`.
fn record(bucket: &str, key: &[u8]) -> String {
    match crate::Revision::from_bytes(key) {
        Some((revision, tombstone)) => {
            let mark = if tombstone { "t" } else { "" };
            format!("{bucket} {}_{}{mark}", revision.main, revision.sub)
        }
        None => format!("{bucket} {}", key.escape_ascii()),
    }
}

fn each(
    file: &BoltFile,
    bucket: &str,
    each: &mut dyn FnMut(&[u8], Bytes),
) -> Result<(), StorageError> {
    for entry in file.scan(bucket)? {
        let (key, value) = entry?;
        each(&key, value);
    }
    Ok(())
}
