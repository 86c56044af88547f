//! Builds a database from a snapshot file written by etcd or Ballast, or from an open store.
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

use ballast_api::etcdserverpb::{AlarmMember, Member};
use bytes::Bytes;
use prost::Message;

use crate::backend::current::{self, Name};
use crate::backend::{EngineKind, contents};
use crate::bolt::check::Share;
use crate::bolt::etcd::{self, MetaEntry};
use crate::bolt::{BoltFile, Bucket, StreamedLeaves, Value, check};
use crate::error::StorageError;
use crate::index_file;
use crate::mvcc::bulk_load::BulkLoader;
use crate::mvcc::snapshot::{Entries, Form, Item};
use crate::mvcc::store::Store;
use crate::revision::Revision;
use crate::schema::{Table, declared_format, meta};

/// A restore must fit into the memory of the smallest member.
const REDB_BATCH_BYTES: usize = 1 << 20;
/// These are large, because sled syncs each batch.
const SLED_BATCH_BYTES: usize = 8 << 20;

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
    /// If the snapshot is below this revision, the bump leads to it, whatever `revision_bump` says.
    pub revision_floor: i64,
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
    build(file.path(), dir, options, Form::Plain, |restore| {
        restore.buckets(file, &mut |key, value| advance(share.of(key, value)))
    })
}

impl Store {
    /// Gives the same data as [`restore`] of a snapshot of this store, without that file. The new
    /// database inherits the dictionaries. `advance` gets parts of about [`Self::data_bytes`].
    pub fn restore_into(
        &self,
        dir: &Path,
        options: &RestoreOptions,
        advance: &mut dyn FnMut(u64),
    ) -> Result<RestoreReport, StorageError> {
        let source = self.database_path();
        let mut entries = Entries::of_newest(&self.shared, Form::Packed)?;

        build(&source, dir, options, Form::Packed, |restore| {
            let mut bucket = "";
            while let Some(item) = entries.next_item()? {
                let loaded_before = restore.loader.bytes;
                match item {
                    Item::Bucket(name) => bucket = name,
                    Item::Entry { key, value } => restore.entry(bucket.as_bytes(), &key, value)?,
                }
                while let Some(dictionary) = entries.next_dictionary() {
                    restore.loader.inherit(&source, &dictionary)?;
                }
                advance(restore.loader.bytes - loaded_before);
            }
            Ok(())
        })
    }
}

/// Creates a database in `dir`, has `fill` load it from `source`, and publishes it.
fn build(
    source: &Path,
    dir: &Path,
    options: &RestoreOptions,
    form: Form,
    fill: impl FnOnce(&mut Restore<'_>) -> Result<(), StorageError>,
) -> Result<RestoreReport, StorageError> {
    crate::dirs::make(dir, 0o700)?;
    if let current::Found::Database(_) = current::recover(dir)? {
        return Err(StorageError::Refused {
            path: dir.to_owned(),
            why: "it holds a database already".to_owned(),
        });
    }

    let name = Name::first(options.engine);
    let database = name.unpublished_path(dir);
    let batch_bytes = match name.kind {
        EngineKind::Redb => REDB_BATCH_BYTES,
        EngineKind::Sled => SLED_BATCH_BYTES,
    };
    let loader = BulkLoader::open(name.kind, &database, batch_bytes, form)?;
    let mut restore = Restore::new(source, loader, options);
    fill(&mut restore)?;
    let report = restore.finish(Vec::new())?;

    index_file::rename(&database, &name.path(dir));
    current::publish(dir, name)?.finish()?;
    Ok(report)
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
    let mut restore = Restore::new(file.path(), loader, &options);
    restore.keeps_members = true;
    restore.streamed = Some(streamed).filter(|streamed| streamed.count > 0);
    restore.buckets(file, &mut |_, _| ())?;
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

fn lists_members(bucket: &[u8]) -> bool {
    bucket == etcd::MEMBERS.as_bytes() || bucket == etcd::MEMBERS_REMOVED.as_bytes()
}

/// Is told the key and the value of each record that is loaded.
type OnRecord<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

struct Restore<'a> {
    /// The snapshot or database that is read, for errors.
    source: &'a Path,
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
    fn new(source: &'a Path, loader: BulkLoader, options: &'a RestoreOptions) -> Self {
        Self {
            source,
            loader,
            options,
            streamed: None,
            scheduled: -1,
            finished: -1,
            keeps_members: false,
            report: RestoreReport::default(),
        }
    }

    fn buckets(&mut self, file: &BoltFile, on_record: OnRecord<'_>) -> Result<(), StorageError> {
        let mut buckets = file.cursor(&file.root());
        while let Some((name, value)) = buckets.next()? {
            match value {
                Value::Bucket(bucket) if etcd::BUCKETS.iter().any(|known| name == known) => {
                    self.bucket(file, &name, &bucket, on_record)?;
                }
                _ => self.unknown(name.escape_ascii().to_string())?,
            }
        }
        Ok(())
    }

    fn bucket(
        &mut self,
        file: &BoltFile,
        name: &Bytes,
        bucket: &Bucket,
        on_record: OnRecord<'_>,
    ) -> Result<(), StorageError> {
        if lists_members(name) && !self.keeps_members {
            return Ok(());
        }
        let has_records = name == etcd::KEY;
        if has_records
            && let Some(streamed) = self.streamed
            && let Some(has_all) = file.has_leaves(bucket, streamed)?
        {
            let missing = || self.damaged("streamed records do not match the file's branches");
            return if has_all { Ok(()) } else { Err(missing()) };
        }

        let mut entries = file.cursor(bucket);
        while let Some((key, value)) = entries.next()? {
            let Value::Bytes(value) = value else {
                self.unknown_entry(name, &key)?;
                continue;
            };
            if has_records {
                on_record(&key, &value);
            }
            self.entry(name, &key, value)?;
        }
        Ok(())
    }

    /// Loads an entry of one of etcd's buckets.
    fn entry(&mut self, bucket: &[u8], key: &Bytes, value: Bytes) -> Result<(), StorageError> {
        match etcd::table_of(bucket) {
            Some(Table::Key) => self.loader.record(self.source, key, value),
            Some(Table::Alarm) if !self.keeps_members => self.alarm(key, value),
            Some(Table::Auth) if etcd::enables_auth(bucket, key, &value) => {
                self.report.auth_enabled = !self.options.disable_auth;
                let enabled = vec![u8::from(self.report.auth_enabled)];
                self.put(Table::Auth, key, enabled.into())
            }
            Some(table) => {
                self.report.leases += u64::from(table == Table::Lease);
                self.put(table, key, value)
            }
            None if bucket == etcd::META.as_bytes() => self.meta(key, &value),
            // The members and a downgrade belong to their cluster, so a restore drops them.
            None if (lists_members(bucket) || etcd::is_downgrade(key)) && !self.keeps_members => {
                Ok(())
            }
            None if lists_members(bucket) => self.member(bucket, key, &value),
            None if etcd::is_downgrade(key) => self.put(Table::Meta, meta::DOWNGRADE, value),
            None if etcd::is_cluster_version(key) => {
                self.put(Table::Meta, meta::CLUSTER_VERSION, value)
            }
            None => self.unknown_entry(bucket, key),
        }
    }

    fn damaged(&self, what: impl Into<String>) -> StorageError {
        StorageError::Damaged {
            path: self.source.to_owned(),
            offset: 0,
            what: what.into(),
        }
    }

    fn unknown_entry(&mut self, bucket: &[u8], key: &[u8]) -> Result<(), StorageError> {
        self.unknown(format!("{}/{}", bucket.escape_ascii(), key.escape_ascii()))
    }

    /// Refuses the snapshot, unless the caller has chosen to do without what this release does not
    /// know.
    fn unknown(&mut self, name: String) -> Result<(), StorageError> {
        if !self.options.skip_unknown {
            let what = format!("the bucket or entry {name}");
            return Err(StorageError::newer(self.source, &what));
        }
        self.report.unknown.push(name);
        Ok(())
    }

    /// Drops an alarm whose member is not in the new cluster: it would block writes for no reason.
    fn alarm(&mut self, key: &[u8], value: Bytes) -> Result<(), StorageError> {
        let alarm = AlarmMember::decode(key)
            .map_err(|error| self.damaged(format!("invalid alarm: {error}")))?;
        let members = &self.options.members;
        if members.iter().any(|member| member.id == alarm.member_id) {
            return self.put(Table::Alarm, key, value);
        }
        self.report.dropped_alarms.push(alarm);
        Ok(())
    }

    fn member(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        if bucket == etcd::MEMBERS_REMOVED.as_bytes() {
            let id = etcd::removed_id(key).map_err(|what| self.damaged(what))?;
            return self.put(Table::MemberRemoved, &id.to_be_bytes(), Bytes::new());
        }

        let member = etcd::member(value).map_err(|what| self.damaged(what))?;
        for field in etcd::unknown_member_fields(value) {
            self.unknown(format!("{}/{:x}/{field}", etcd::MEMBERS, member.id))?;
        }
        let bytes = member.encode_to_vec().into();
        self.put(Table::Member, &member.id.to_be_bytes(), bytes)
    }

    fn meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let entry = etcd::meta_entry(key, value).map_err(|what| self.damaged(what))?;
        match entry {
            MetaEntry::ScheduledCompact(revision) => self.scheduled = revision,
            MetaEntry::FinishedCompact(revision) => self.finished = revision,
            MetaEntry::Replaced => {}
            MetaEntry::Unknown => self.unknown_entry(etcd::META.as_bytes(), key)?,
        }
        Ok(())
    }

    fn put(&mut self, table: Table, key: &[u8], value: Bytes) -> Result<(), StorageError> {
        contents::refuse_unknown_field(&table.key(key), &value, self.source)?;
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
        let bump = if revision < options.revision_floor {
            options.revision_floor.abs_diff(revision)
        } else {
            options.revision_bump
        };
        if bump > 0 {
            revision = i64::try_from(bump)
                .ok()
                .and_then(|bump| revision.checked_add(bump))
                .ok_or_else(|| StorageError::Refused {
                    path: self.source.to_owned(),
                    why: format!("bumping revision {revision} would overflow"),
                })?;
            // Write an empty record as etcdutl does, so that HashKV matches an etcd restored from
            // the same file.
            let key = Bytes::copy_from_slice(&Revision::new(revision, 0).to_bytes());
            self.loader.plain_record(self.source, &key, Bytes::new())?;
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
