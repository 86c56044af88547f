//! Builds a database from a snapshot file written by etcd or Ballast.
//!
//!     key, lease, auth*                copied unchanged
//!     alarm                            kept only for members of the new cluster
//!     cluster version, compactions     copied
//!     members, removed members         replaced by the new cluster's
//!     index and term of the log        reset: the database is the state before the first entry
//!
//! A snapshot from another member of the same cluster is completed here too, and keeps its members.
//!
//! Promises: the file's page structure is checked first, and every record is decoded before it is
//! written, so a restored database opens. The database is published only after the last batch. An
//! unknown bucket or entry is refused, unless the caller of [`restore`] asks to leave it out.
//!
//! Not here: the file's SHA-256 and command-line options (`server/src/cli/snapshot/restore.rs`).
//!
//! etcd: Restore in etcdutl/snapshot/v3_snapshot.go, and its way of bumping the revision.

use std::path::Path;
use std::sync::Arc;

use ballast_api::etcdserverpb::{AlarmMember, Member};
use bytes::Bytes;
use prost::Message;

use crate::backend::current::{self, Name};
use crate::backend::{Batch, Engine, EngineKind, contents};
use crate::bolt::check::Share;
use crate::bolt::etcd::{self, MetaEntry};
use crate::bolt::{BoltFile, Bucket, StreamedLeaves, Value, check};
use crate::error::StorageError;
use crate::index_file::{self, IndexFile};
use crate::record::Entry;
use crate::revision::Revision;
use crate::schema::{Table, declared_format, meta};

/// Batches are large, because sled syncs each one.
const BATCH_BYTES: usize = 8 << 20;
/// The batch size in a running member, where other syncs queue behind each batch.
pub(super) const SMALL_BATCH_BYTES: usize = 512 << 10;
/// The engine's cache during the load holds so many batches.
const CACHED_BATCHES: u64 = 8;

/// The identity and settings of the restored member.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    pub cluster_id: u64,
    pub member_id: u64,
    /// The new cluster's initial members.
    pub members: Vec<Member>,
    pub engine: EngineKind,
    /// If not 0, raises the revision by this amount and marks all earlier revisions compacted.
    pub revision_bump: u64,
    /// Switch authentication off, as `etcdctl auth disable` does. Users and roles stay.
    pub disable_auth: bool,
    /// Leave out unknown buckets and entries, instead of refusing the snapshot.
    pub skip_unknown: bool,
}

/// A summary of what was restored and what was skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The current revision, including any bump.
    pub revision: i64,
    pub records: u64,
    pub leases: u64,
    /// The new database has authentication enabled.
    pub auth_enabled: bool,
    /// Alarms of members that the new cluster does not have.
    pub dropped_alarms: Vec<AlarmMember>,
    /// Unknown buckets and entries that were skipped, as `bucket` or `bucket/key`.
    pub unknown: Vec<String>,
}

/// Restores the snapshot into `dir`, which is created if necessary and must not hold a database.
pub fn restore(
    file: &BoltFile,
    dir: &Path,
    options: &RestoreOptions,
) -> Result<RestoreReport, StorageError> {
    restore_with_progress(file, dir, options, &mut |_| ())
}

/// Like [`restore`]. For each record that is loaded, `advance` gets its share of the file's size.
pub fn restore_with_progress(
    file: &BoltFile,
    dir: &Path,
    options: &RestoreOptions,
    advance: &mut dyn FnMut(u64),
) -> Result<RestoreReport, StorageError> {
    let share = Share::after_check(file)?;
    check_buckets(file)?;
    crate::dirs::make(dir, 0o700)?;
    if let current::Found::Database(_) = current::recover(dir)? {
        return Err(StorageError::Refused {
            path: dir.to_owned(),
            why: "it holds a database already".to_owned(),
        });
    }
    let name = Name::first(options.engine);
    let database = name.unpublished_path(dir);
    let loader = BulkLoader::open(name.kind, &database, BATCH_BYTES)?;
    let mut restore = Restore::new(file, loader, options);
    restore.buckets(&mut |key, value| advance(share.of(key, value)))?;
    let report = restore.finish(Vec::new())?;
    index_file::rename(&database, &name.path(dir));
    current::publish(dir, name)?.finish()?;
    Ok(report)
}

/// Loads a new database in batches, and writes its index file.
#[derive(Debug)]
pub(super) struct BulkLoader {
    engine: Arc<dyn Engine>,
    format: u64,
    batch: Batch,
    batch_bytes: usize,
    batch_bytes_max: usize,
    index: IndexFile,
    /// The revision of the last record.
    last: Revision,
    records: u64,
}

impl BulkLoader {
    /// Creates the database.
    pub(super) fn open(
        kind: EngineKind,
        path: &Path,
        batch_bytes_max: usize,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            engine: kind.create_for_bulk_load(path, CACHED_BATCHES * batch_bytes_max as u64)?,
            format: kind.format(),
            batch: Batch::default(),
            batch_bytes: 0,
            batch_bytes_max,
            index: IndexFile::create(path),
            last: Revision::default(),
            records: 0,
        })
    }

    fn put(&mut self, table: Table, key: &[u8], value: Bytes) -> Result<(), StorageError> {
        self.batch_bytes += key.len() + value.len();
        self.batch.put(table.key(key), value);
        if self.batch_bytes >= self.batch_bytes_max {
            let batch = std::mem::take(&mut self.batch);
            self.engine.write_unpublished(&batch)?;
            self.batch_bytes = 0;
        }
        Ok(())
    }

    /// Validates and adds a record. Records must ascend. `path` names their source in errors.
    pub(super) fn record(
        &mut self,
        path: &Path,
        key: &Bytes,
        value: Bytes,
    ) -> Result<(), StorageError> {
        let damaged = |what: String| StorageError::DamagedRecord {
            path: path.to_owned(),
            record: key.escape_ascii().to_string(),
            what,
        };
        let Some((revision, _)) = Revision::from_bytes(key) else {
            return Err(damaged("its key is not a revision".to_owned()));
        };
        if self.records > 0 && revision <= self.last {
            return Err(damaged("it is out of order".to_owned()));
        }
        self.index.add(&Entry::of(key, &value, path)?);
        self.last = revision;
        self.records += 1;
        self.put(Table::Key, key, value)
    }

    /// Syncs the database, after which it may be published.
    fn finish(mut self) -> Result<(), StorageError> {
        self.engine.write(&self.batch)?;
        self.index.flush();
        Ok(())
    }
}

/// Completes an unpublished database from a snapshot of the same cluster, keeping its members and
/// adding the meta entries in `more`. Records from streamed leaves are already loaded.
pub(super) fn complete_install(
    file: &BoltFile,
    streamed: &StreamedLeaves,
    loader: BulkLoader,
    more: Vec<(&'static [u8], Bytes)>,
) -> Result<RestoreReport, StorageError> {
    if streamed.count == 0 {
        check(file)?;
    }
    check_buckets(file)?;
    let options = RestoreOptions::default();
    let mut restore = Restore::new(file, loader, &options);
    restore.keeps_members = true;
    restore.streamed = Some(streamed).filter(|streamed| streamed.count > 0);
    restore.buckets(&mut |_, _| ())?;
    restore.finish(more)
}

fn check_buckets(file: &BoltFile) -> Result<(), StorageError> {
    for name in [etcd::KEY, etcd::META] {
        if file.bucket(name.as_bytes())?.is_none() {
            return Err(StorageError::Refused {
                path: file.path().to_owned(),
                why: format!("it has no bucket {name}, so it is not an etcd snapshot"),
            });
        }
    }
    Ok(())
}

/// Is told the key and the value of each record that is loaded.
type OnRecord<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

struct Restore<'a> {
    file: &'a BoltFile,
    loader: BulkLoader,
    options: &'a RestoreOptions,
    /// Leaves whose records are already loaded.
    streamed: Option<&'a StreamedLeaves>,
    scheduled: i64,
    finished: i64,
    /// Whether to keep the snapshot's members instead of replacing them.
    keeps_members: bool,
    report: RestoreReport,
}

impl<'a> Restore<'a> {
    fn new(file: &'a BoltFile, loader: BulkLoader, options: &'a RestoreOptions) -> Self {
        Self {
            file,
            loader,
            options,
            streamed: None,
            scheduled: -1,
            finished: -1,
            keeps_members: false,
            report: RestoreReport::default(),
        }
    }

    fn buckets(&mut self, on_record: OnRecord<'_>) -> Result<(), StorageError> {
        let mut buckets = self.file.cursor(&self.file.root());
        while let Some((name, value)) = buckets.next()? {
            let Value::Bucket(bucket) = value else {
                self.unknown(name.escape_ascii().to_string())?;
                continue;
            };
            self.bucket(&name, &bucket, on_record)?;
        }
        Ok(())
    }

    fn bucket(
        &mut self,
        name: &Bytes,
        bucket: &Bucket,
        on_record: OnRecord<'_>,
    ) -> Result<(), StorageError> {
        if name == etcd::MEMBERS || name == etcd::MEMBERS_REMOVED {
            return if self.keeps_members {
                self.members(name, bucket)
            } else {
                Ok(())
            };
        }
        let table = etcd::table_of(name);
        if table.is_none() && name != etcd::META && name != etcd::CLUSTER {
            return self.unknown(name.escape_ascii().to_string());
        }
        if table == Some(Table::Key)
            && let Some(streamed) = self.streamed
            && let Some(has_all) = self.file.has_leaves(bucket, streamed)?
        {
            let missing = || {
                self.file
                    .damaged(0, "streamed records do not match the file's branches")
            };
            return if has_all { Ok(()) } else { Err(missing()) };
        }
        let mut entries = self.file.cursor(bucket);
        while let Some((key, value)) = entries.next()? {
            let unknown = || format!("{}/{}", name.escape_ascii(), key.escape_ascii());
            let Value::Bytes(value) = value else {
                self.unknown(unknown())?;
                continue;
            };
            match table {
                Some(Table::Key) => {
                    on_record(&key, &value);
                    self.loader.record(self.file.path(), &key, value)?;
                }
                Some(Table::Alarm) if !self.keeps_members => self.alarm(&key, value)?,
                Some(Table::Auth) if etcd::enables_auth(name, &key, &value) => {
                    self.report.auth_enabled = !self.options.disable_auth;
                    let enabled = vec![u8::from(self.report.auth_enabled)];
                    self.put(Table::Auth, &key, enabled.into())?;
                }
                Some(table) => {
                    self.report.leases += u64::from(table == Table::Lease);
                    self.put(table, &key, value)?;
                }
                None if name == etcd::META => self.meta(&key, &value)?,
                None if etcd::is_cluster_version(&key) => {
                    self.put(Table::Meta, meta::CLUSTER_VERSION, value)?;
                }
                // A downgrade belongs to its cluster, so a restore drops it.
                None if etcd::is_downgrade(&key) => {
                    if self.keeps_members {
                        self.put(Table::Meta, meta::DOWNGRADE, value)?;
                    }
                }
                None => self.unknown(unknown())?,
            }
        }
        Ok(())
    }

    /// Refuses the snapshot, unless the caller has chosen to do without what this release does not
    /// know.
    fn unknown(&mut self, name: String) -> Result<(), StorageError> {
        if !self.options.skip_unknown {
            let what = format!("the bucket or entry {name}");
            return Err(StorageError::newer(self.file.path(), &what));
        }
        self.report.unknown.push(name);
        Ok(())
    }

    /// Drops an alarm whose member is not in the new cluster: it would block writes for no reason.
    fn alarm(&mut self, key: &[u8], value: Bytes) -> Result<(), StorageError> {
        let alarm = AlarmMember::decode(key)
            .map_err(|error| self.file.damaged(0, format!("invalid alarm: {error}")))?;
        let members = &self.options.members;
        if members.iter().any(|member| member.id == alarm.member_id) {
            return self.put(Table::Alarm, key, value);
        }
        self.report.dropped_alarms.push(alarm);
        Ok(())
    }

    fn members(&mut self, name: &Bytes, bucket: &Bucket) -> Result<(), StorageError> {
        let mut entries = self.file.cursor(bucket);
        while let Some((key, value)) = entries.next()? {
            let Value::Bytes(value) = value else {
                let unknown = format!("{}/{}", name.escape_ascii(), key.escape_ascii());
                self.unknown(unknown)?;
                continue;
            };
            if name == etcd::MEMBERS {
                let member = etcd::member(&value).map_err(|what| self.file.damaged(0, what))?;
                for field in etcd::unknown_member_fields(&value) {
                    self.unknown(format!("{}/{:x}/{field}", etcd::MEMBERS, member.id))?;
                }
                let bytes = member.encode_to_vec().into();
                self.put(Table::Member, &member.id.to_be_bytes(), bytes)?;
            } else {
                let id = etcd::removed_id(&key).map_err(|what| self.file.damaged(0, what))?;
                self.put(Table::MemberRemoved, &id.to_be_bytes(), Bytes::new())?;
            }
        }
        Ok(())
    }

    fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let entry = etcd::meta_entry(key, value).map_err(|what| self.file.damaged(0, what))?;
        match entry {
            MetaEntry::ScheduledCompact(revision) => self.scheduled = revision,
            MetaEntry::FinishedCompact(revision) => self.finished = revision,
            MetaEntry::Replaced => {}
            MetaEntry::Unknown => {
                let unknown = format!("{}/{}", etcd::META, key.escape_ascii());
                self.unknown(unknown)?;
            }
        }
        Ok(())
    }

    fn put(&mut self, table: Table, key: &[u8], value: Bytes) -> Result<(), StorageError> {
        contents::refuse_unknown_field(&table.key(key), &value, self.file.path())?;
        self.loader.put(table, key, value)
    }

    fn finish(mut self, more: Vec<(&'static [u8], Bytes)>) -> Result<RestoreReport, StorageError> {
        let options = self.options;
        self.report.records = self.loader.records;
        // An empty store is at revision 1, and a compaction may have deleted the newest record
        // (etcd#17780).
        let mut revision = self
            .loader
            .last
            .main
            .max(self.scheduled)
            .max(self.finished)
            .max(1);
        if options.revision_bump > 0 {
            revision = i64::try_from(options.revision_bump)
                .ok()
                .and_then(|bump| revision.checked_add(bump))
                .ok_or_else(|| StorageError::Refused {
                    path: self.file.path().to_owned(),
                    why: format!("bumping revision {revision} would overflow"),
                })?;
            // Write an empty record as etcdutl does, so that HashKV matches an etcd restored from
            // the same file.
            let key = Bytes::copy_from_slice(&Revision::new(revision, 0).to_bytes());
            self.loader.record(self.file.path(), &key, Bytes::new())?;
            self.scheduled = revision;
        }
        let be = |number: i64| Bytes::copy_from_slice(&number.to_be_bytes());
        if self.scheduled >= 0 {
            self.put(Table::Meta, meta::SCHEDULED_COMPACT, be(self.scheduled))?;
        }
        if self.finished >= 0 {
            self.put(Table::Meta, meta::FINISHED_COMPACT, be(self.finished))?;
        }
        self.put(Table::Meta, meta::CURRENT_REVISION, be(revision))?;
        let id = |id: u64| Bytes::copy_from_slice(&id.to_be_bytes());
        if !self.keeps_members {
            self.put(Table::Meta, meta::CLUSTER_ID, id(options.cluster_id))?;
            self.put(Table::Meta, meta::MEMBER_ID, id(options.member_id))?;
        }
        for (name, value) in more {
            self.put(Table::Meta, name, value)?;
        }
        for member in &options.members {
            let bytes = member.encode_to_vec().into();
            self.put(Table::Member, &member.id.to_be_bytes(), bytes)?;
        }
        let format = declared_format(self.loader.format, self.report.auth_enabled);
        self.put(Table::Meta, meta::FORMAT, format)?;
        self.loader.finish()?;
        self.report.revision = revision;
        Ok(self.report)
    }
}
