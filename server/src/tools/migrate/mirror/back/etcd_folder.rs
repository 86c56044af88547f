//! Extends the log in the folder of an etcd member that has never run.
//!
//! Promises: etcd's own locks are held, so an etcd that is started on it waits or exits. A folder
//! on which etcd has run is refused. A record that a kill has torn is cut off, as etcd would do.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::{InternalRaftRequest, RequestHeader};
use ballast_api::leasepb::Lease;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_storage::schema::auth;
use bytes::Bytes;
use prost::Message as _;
use rustix::fs::{FlockOperation, fcntl_lock};

use crate::tools::migrate::etcd_db::consistent_index;
use crate::tools::migrate::etcd_wal::{End, FIRST_SEGMENT, Logged, Tail};
use crate::tools::migrate::export::START;
use crate::tools::migrate::mirror::report::AuthState;
use crate::tools::offline::snapshot_file;

/// etcd replays the whole log at its start, from memory. A log is long from this size on, or from
/// a quarter of its base if that is more.
const LOG_BYTES_MIN: u64 = 64 << 20;
/// Entries are gathered until they fill a write of this size.
const WRITE_BYTES: usize = 1 << 20;

/// A folder such as `member`: a database, which is the base and never changes, and a log. The
/// revisions and the leases are those that etcd would hold after it had replayed the log.
pub(super) struct EtcdFolder {
    log: File,
    end: End,
    /// The base. Its open file holds the lock that etcd's bbolt would take.
    database: BoltFile,
    pub(super) member_id: MemberId,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    /// The granted TTL of each lease, by its ID.
    pub(super) leases: BTreeMap<i64, i64>,
    /// The state of authentication in the base. No entry of the log changes it.
    pub(super) auth: AuthState,
}

/// The state of the folder at one moment. The log only grows, so cutting a copy of it at `end`
/// gives that state again.
#[derive(Clone, Copy)]
pub(super) struct Point {
    pub(super) end: End,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) auth: AuthState,
}

impl EtcdFolder {
    /// Locks the folder `member`, and finds the state at the end of its log.
    pub(super) fn open(member: &Path) -> Result<Self> {
        let database = lock_database(member)?;

        // An etcd that has run has applied entries to the database, or at least has logged an entry
        // of the term in which it elected itself.
        let has_run = || {
            format!(
                "etcd has run on {}, so it may hold writes that no other store has: keep it, \
                 and give another --data-dir",
                member.display()
            )
        };
        ensure!(consistent_index(&database)? == START.index, has_run());
        let tail = Tail::read(&member.join("wal"), START.index)?;
        ensure!(tail.last.term == START.term, has_run());

        // The state begins as that of the base, and each entry of the log then moves it on.
        let log_path = member.join("wal").join(FIRST_SEGMENT);
        let log = File::options().write(true).open(&log_path);
        let lease_rows = database.entries(etcd::LEASE)?.into_iter();
        let mut folder = Self {
            log: log.with_context(|| format!("open {}", log_path.display()))?,
            end: tail.end(),
            member_id: MemberId(tail.member_id),
            revision: snapshot_file::revision_of(&database)?,
            compact_revision: snapshot_file::compact_revision_of(&database)?,
            leases: leases_of(lease_rows)?,
            auth: auth_of(database.entries(etcd::AUTH)?),
            database,
        };
        tail.replay(|_, logged| {
            if let Logged::V3(command) = logged {
                folder.track(&InternalRaftRequest::decode(command)?);
            }
            Ok(())
        })?;

        // The tail closes its own descriptor of the log first, because that would release the lock.
        drop(tail);
        folder.lock_log()?;

        // Anything after the last whole record is a torn write.
        folder.log.set_len(folder.end.offset)?;
        Ok(folder)
    }

    /// Takes etcd's lock on the log, which lasts until this process closes any descriptor of it.
    pub(super) fn lock_log(&self) -> Result<()> {
        fcntl_lock(&self.log, FlockOperation::NonBlockingLockExclusive).context("lock etcd's log")
    }

    /// Appends the commands, commits them and syncs the log, unless there are none.
    pub(super) fn append(
        &mut self,
        commands: impl Iterator<Item = Result<InternalRaftRequest>>,
    ) -> Result<()> {
        let mut commands = commands.peekable();
        if commands.peek().is_none() {
            return Ok(());
        }

        // The commands may be more than fits in memory, so they are written as they come.
        let failed = "append to etcd's log";
        let mut frames = Vec::new();
        self.log.seek(SeekFrom::Start(self.end.offset))?;
        for command in commands {
            let command = command?;
            self.track(&command);
            frames.extend(entry(&mut self.end, self.auth, command));
            if frames.len() >= WRITE_BYTES {
                self.log.write_all(&frames).context(failed)?;
                frames.clear();
            }
        }

        frames.extend(self.end.commit());
        self.log.write_all(&frames).context(failed)?;
        self.log.sync_data().context(failed)
    }

    /// Changes the folder's state as etcd will when it applies `command`.
    fn track(&mut self, command: &InternalRaftRequest) {
        // The follower writes one transaction for each revision, and no other command makes one.
        if command.txn.is_some() {
            self.revision += 1;
        }
        if let Some(compaction) = &command.compaction {
            self.compact_revision = compaction.revision;
        }
        if let Some(grant) = &command.lease_grant {
            self.leases.insert(grant.id, grant.ttl);
        }
        if let Some(revoke) = &command.lease_revoke {
            self.leases.remove(&revoke.id);
        }
    }

    /// Estimates the size of etcd's database once it has replayed the log.
    pub(super) fn bytes(&self) -> u64 {
        self.database.size() + self.end.offset
    }

    /// Whether the log is so long that a new base should replace it.
    pub(super) fn is_log_long(&self) -> bool {
        self.end.offset >= LOG_BYTES_MIN.max(self.database.size() / 4)
    }

    pub(super) fn point(&self) -> Point {
        Point {
            end: self.end,
            revision: self.revision,
            compact_revision: self.compact_revision,
            auth: self.auth,
        }
    }
}

/// Opens the database with the lock that a running etcd holds.
fn lock_database(member: &Path) -> Result<BoltFile> {
    let path = member.join("snap/db");
    let file = File::open(&path).with_context(|| format!("open {}", path.display()))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            bail!("etcd runs on {}: give another --data-dir", member.display())
        }
        locked => locked.with_context(|| format!("lock {}", path.display()))?,
    }
    Ok(BoltFile::from_file(file, &path)?)
}

/// Encodes `command` as the log's next entry, and moves `end` past it.
///
/// The entry is made in the name of `root`, because etcd checks its permissions when it applies it.
/// With authentication enabled that user always exists, and has them all.
pub(super) fn entry(end: &mut End, auth: AuthState, mut command: InternalRaftRequest) -> Vec<u8> {
    command.header = Some(RequestHeader {
        id: end.last.index + 1,
        username: "root".to_owned(),
        auth_revision: auth.revision.max(1),
    });
    end.entry(command.encode_to_vec())
}

/// Reads the granted TTL of each lease from the rows of the table of leases.
pub(super) fn leases_of(rows: impl Iterator<Item = (Bytes, Bytes)>) -> Result<BTreeMap<i64, i64>> {
    rows.map(|(_, value)| {
        let lease = Lease::decode(value)?;
        Ok((lease.id, lease.ttl))
    })
    .collect()
}

/// Reads the rows of the table of authentication's settings. Every change to a user or a role
/// raises the revision in that table, so the result shows such a change too.
pub(super) fn auth_of(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> AuthState {
    let mut enabled = false;
    let mut revision = 1;
    for (key, value) in rows {
        if key == auth::ENABLED {
            enabled = value == auth::ON;
        } else if key == auth::REVISION {
            revision = value[..].try_into().map_or(revision, u64::from_be_bytes);
        }
    }
    AuthState { enabled, revision }
}
