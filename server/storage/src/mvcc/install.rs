//! Receives another member's snapshot and installs it as the live database.
//!
//!     1 receive   records go into an unpublished database, other pages into a file
//!     2 check     the file's branches show that all records arrived, in order
//!     3 complete  copy the other buckets into the database
//!     4 publish   CURRENT names the database: the commit point (backend/current.rs)
//!
//! Promises: all snapshots use the same file names, so only one is in progress at a time, even if
//! its caller has given up. A crash leaves the old database or the new one. After step 4 this
//! `Store` is obsolete: it creates no further database, and its owner must reopen the directory.
//! Until then it reads from the old database, which stays readable while open.
//!
//! Not here: the transfer (`server/src/consensus/raft/snapshot/`), and the log, which now ends
//! before the database (`server/src/consensus/raft/open.rs`).
//!
//! etcd: applySnapshot in server/etcdserver/server.go, which swaps the backend in place.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::LogPosition;
use crate::backend::current::Name;
use crate::backend::{EngineKind, current};
use crate::bolt::etcd::{self, meta_key};
use crate::bolt::{BoltFile, PageReceiver, Value};
use crate::committer::{decode_position, encode_position};
use crate::disk_waits;
use crate::error::StorageError;
use crate::index_file;
use crate::mvcc::bulk_load::BulkLoader;
use crate::mvcc::pages::Pages;
use crate::mvcc::restore;
use crate::mvcc::snapshot::Form;
use crate::mvcc::store::{Shared, Store};
use crate::schema::{Table, meta};
use crate::space;

/// Batches are small, because the syncs of a running member queue behind each one.
const BATCH_BYTES: usize = 512 << 10;

/// The Raft state at which a snapshot was taken.
#[derive(Clone, Debug)]
pub struct InstallOptions {
    /// The last entry that the snapshot includes.
    pub applied: LogPosition,
    /// The membership at that entry, encoded by the Raft layer.
    pub membership: Bytes,
}

/// A snapshot being received. Dropping it removes its files, except a database that
/// [`Store::install`] has published.
#[derive(Debug)]
pub struct IncomingSnapshot {
    /// None once installation has started.
    parts: Option<(PageReceiver, BulkLoader)>,
    kind: EngineKind,
    file: PathBuf,
    database: PathBuf,
    may_lower_revision: bool,
    /// Released last, after the files are removed or published.
    _permit: ReceivePermit,
}

/// The exclusive right to receive a snapshot.
#[derive(Debug)]
struct ReceivePermit(Arc<AtomicBool>);

impl ReceivePermit {
    fn take(is_receiving: &Arc<AtomicBool>) -> Option<Self> {
        let taken = is_receiving.swap(true, Ordering::AcqRel);
        (!taken).then(|| Self(Arc::clone(is_receiving)))
    }
}

impl Drop for ReceivePermit {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// The database's temporary name. The next open removes any leftover.
const RECEIVED: &str = "received";

impl Store {
    /// Starts to receive a snapshot page by page; pages without records go into `file`. Fails while
    /// another snapshot is in progress. Blocking.
    pub fn receive_pages(&self, file: &Path) -> Result<IncomingSnapshot, StorageError> {
        let options = &self.shared.options;
        let permit = ReceivePermit::take(&self.shared.is_receiving).ok_or_else(|| {
            StorageError::Refused {
                path: options.dir.clone(),
                why: "another snapshot is being received".to_owned(),
            }
        })?;
        self.shared.check_current()?;
        let kind = options.engine;
        let database = options.dir.join(format!(
            "{RECEIVED}.{}{}",
            kind.extension(),
            current::UNPUBLISHED
        ));
        current::remove(&database)?; // left over from an earlier attempt
        Ok(IncomingSnapshot {
            parts: Some((
                PageReceiver::new(file)?,
                BulkLoader::open(kind, &database, BATCH_BYTES, Form::Packed)?,
            )),
            kind,
            file: file.to_owned(),
            database,
            may_lower_revision: false,
            _permit: permit,
        })
    }

    /// The position of the last snapshot that was installed, if there was one.
    pub fn installed(&self) -> Result<Option<LogPosition>, StorageError> {
        let mut rows = self.table(Table::Meta)?.into_iter();
        let row = rows.find(|(name, _)| name == meta::INSTALLED);
        Ok(row.and_then(|(_, bytes)| decode_position(&bytes)))
    }

    /// Makes the snapshot the live database. Blocking.
    pub fn install(
        &self,
        mut received: IncomingSnapshot,
        options: &InstallOptions,
    ) -> Result<(), StorageError> {
        let shared = &self.shared;
        let _one_at_a_time = shared.defragmenting.lock();
        shared.check_current()?;
        let started = crate::clock::now();

        let Some((receiver, loader)) = received.parts.take() else {
            return Ok(());
        };
        let (file, streamed) = receiver.finish()?;
        check_position(&file, options.applied)?;

        // The data is the sender's, but the identity stays this member's.
        let own = |name: &[u8]| shared.small.lock().get(&Table::Meta.key(name)[..]).cloned();
        let mut more = vec![
            (meta::APPLIED, encode_position(options.applied).into()),
            (meta::INSTALLED, encode_position(options.applied).into()),
            (meta::RAFT_MEMBERSHIP, options.membership.clone()),
        ];
        for name in [meta::CLUSTER_ID, meta::MEMBER_ID] {
            more.extend(own(name).map(|id| (name, id)));
        }
        let report = restore::complete_install(&file, &streamed, loader, more)?;
        let dir = &shared.options.dir;
        if !received.may_lower_revision {
            check_revision(dir, report.revision, shared.newest.load().revision)?;
        }

        // The log may be purged up to the snapshot only once CURRENT durably names it.
        let old = *shared.database.lock();
        let next = old.next(received.kind);
        current::remove_database(dir, next)?; // left over from an earlier attempt
        let unpublished = next.unpublished_path(dir);
        std::fs::rename(&received.database, &unpublished)
            .map_err(|e| StorageError::io("rename", &unpublished, e))?;
        index_file::rename(&received.database, &next.path(dir));
        if let Err(error) = shared.publish(next) {
            shared.remove_unpublished(next);
            return Err(error);
        }
        shared.superseded.store(true, Ordering::Release);
        shared
            .installed_index
            .store(options.applied.index, Ordering::Release);

        tracing::info!(
            applied = options.applied.index,
            revision = report.revision,
            records = report.records,
            database = %next,
            took = ?started.elapsed(),
            "installed a snapshot of another member"
        );
        Ok(())
    }
}

impl Shared {
    /// Fails if this store's database has been replaced as the live one.
    pub(super) fn check_current(&self) -> Result<(), StorageError> {
        if self.superseded.load(Ordering::Acquire) {
            return Err(StorageError::Stopped {
                first: "the database has been replaced".to_owned(),
            });
        }
        Ok(())
    }

    /// Makes a complete, unpublished database the live one. An error after CURRENT is replaced
    /// stops the store: a power cut may leave either database live, so neither may change until the
    /// next open.
    pub(super) fn publish(&self, name: Name) -> Result<(), StorageError> {
        let published = current::publish(&self.options.dir, name)?;
        published.finish().map_err(|error| {
            self.superseded.store(true, Ordering::Release);
            self.committer.stop(error)
        })
    }

    /// Removes a database after a failure, unless it may have become the live one.
    pub(super) fn remove_unpublished(&self, name: Name) {
        if self.superseded.load(Ordering::Acquire) {
            return;
        }
        if let Err(error) = current::remove_database(&self.options.dir, name) {
            tracing::warn!(%error, database = %name, "failed to remove an unfinished database; the next start removes it");
        }
    }
}

impl IncomingSnapshot {
    /// For a store that is known to be wrong, whose revision may have overtaken the right one.
    pub fn allow_lower_revision(&mut self) {
        self.may_lower_revision = true;
    }

    /// Adds the next pages. Blocking.
    pub fn take_pages(&mut self, pages: &Pages) -> Result<(), StorageError> {
        self.check_space()?;
        let Some((receiver, loader)) = &mut self.parts else {
            return Ok(());
        };
        match pages {
            Pages::Other(bytes) => receiver.take(bytes),
            Pages::Records(bytes) => {
                let path = &self.file;
                receiver.write_records(bytes, &mut |key, value| loader.record(path, key, value))
            }
            Pages::Metas(bytes) => receiver.write_metas(bytes),
            Pages::Dictionary(bytes) => loader.inherit(&self.file, bytes),
        }
    }

    /// Fails the transfer before the disk fills up, so that the member keeps running.
    fn check_space(&self) -> Result<(), StorageError> {
        let dir = self.database.parent();
        dir.map_or(Ok(()), |dir| space::check(dir, 0))
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        disk_waits::run(|| {
            // Close the files before removing them.
            self.parts = None;
            let index = current::index_path(&self.database);
            for path in [&self.file, &self.database, &index] {
                if let Err(error) = current::remove(path) {
                    tracing::warn!(%error, "failed to remove a received snapshot file; the next start removes it");
                }
            }
        });
    }
}

/// Checks that the snapshot does not take the store back. Its sender is further in the log, so a
/// lower revision means that the sender lacks writes which this store has.
fn check_revision(dir: &Path, received: i64, own: i64) -> Result<(), StorageError> {
    if received >= own {
        return Ok(());
    }
    Err(StorageError::Refused {
        path: dir.to_owned(),
        why: format!(
            "the leader's snapshot has revision {received}, and this member has revision {own}: the leader lacks writes, and this directory may hold their only copy; keep it, and see \"Data mismatch\" in docs/disaster-recovery.md"
        ),
    })
}

/// Checks that the file is at the position its sender claims. Entries in between would be lost for
/// good.
fn check_position(file: &BoltFile, applied: LogPosition) -> Result<(), StorageError> {
    let mut found = LogPosition::default();
    if let Some(bucket) = file.bucket(etcd::META.as_bytes())? {
        let mut entries = file.cursor(&bucket);
        while let Some((key, value)) = entries.next()? {
            let Value::Bytes(value) = value else { continue };
            let Ok(number) = <[u8; 8]>::try_from(&value[..]) else {
                continue;
            };
            let number = u64::from_be_bytes(number);
            if key == meta_key::CONSISTENT_INDEX {
                found.index = number;
            } else if key == meta_key::TERM {
                found.term = number;
            }
        }
    }
    if found == applied {
        return Ok(());
    }
    Err(StorageError::Refused {
        path: file.path().to_owned(),
        why: format!(
            "the snapshot is at index {} of term {}, but the sender announced index {} of term {}",
            found.index, found.term, applied.index, applied.term
        ),
    })
}
