//! An etcd member's folder that has never run, and whose log this process extends.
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
const WRITE_BYTES: usize = 1 << 20;

pub(super) struct Standby {
    log: File,
    end: End,
    /// Holds bbolt's lock.
    database: BoltFile,
    pub(super) member_id: MemberId,
    /// The state after the last entry.
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    /// The granted TTL of each lease.
    pub(super) leases: BTreeMap<i64, i64>,
    /// That of the base. No entry changes it.
    pub(super) auth: AuthState,
}

/// A state of the folder that later entries do not change.
#[derive(Clone, Copy)]
pub(super) struct Point {
    pub(super) end: End,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) auth: AuthState,
}

impl Standby {
    pub(super) fn open(member: &Path) -> Result<Self> {
        let (path, shown) = (member.join("snap/db"), member.display());
        let file = File::open(&path).with_context(|| format!("open {}", path.display()))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("etcd runs on {shown}: give another --data-dir"),
            locked => locked.with_context(|| format!("lock {}", path.display()))?,
        }
        let database = BoltFile::from_file(file, &path)?;
        let has_run = || {
            format!(
                "etcd has run on {shown}, so it may hold writes that no other store has: keep it, \
                 and give another --data-dir"
            )
        };
        ensure!(consistent_index(&database)? == START.index, has_run());
        let tail = Tail::read(&member.join("wal"), START.index)?;
        ensure!(tail.last.term == START.term, has_run());

        let path = member.join("wal").join(FIRST_SEGMENT);
        let log = File::options().write(true).open(&path);
        let leases = database.entries(etcd::LEASE)?.into_iter();
        let mut standby = Self {
            log: log.with_context(|| format!("open {}", path.display()))?,
            end: tail.end(),
            member_id: MemberId(tail.member_id),
            revision: snapshot_file::revision_of(&database)?,
            compact_revision: snapshot_file::compact_revision_of(&database)?,
            leases: leases_of(leases)?,
            auth: auth_of(database.entries(etcd::AUTH)?),
            database,
        };
        tail.replay(|_, logged| {
            if let Logged::V3(command) = logged {
                standby.note(&InternalRaftRequest::decode(command)?);
            }
            Ok(())
        })?;
        drop(tail);
        standby.lock_log()?;
        standby.log.set_len(standby.end.offset)?;
        Ok(standby)
    }

    /// The lock lasts until this process closes any descriptor of the log.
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
        let (failed, mut frames) = ("append to etcd's log", Vec::new());
        self.log.seek(SeekFrom::Start(self.end.offset))?;
        for command in commands {
            let command = command?;
            self.note(&command);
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

    fn note(&mut self, command: &InternalRaftRequest) {
        self.revision += i64::from(command.txn.is_some());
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

    /// About the size of etcd's database once it has replayed the log.
    pub(super) fn bytes(&self) -> u64 {
        self.database.size() + self.end.offset
    }

    pub(super) fn is_long(&self) -> bool {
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

/// etcd checks the permissions of each entry when it applies it. With authentication enabled there
/// is always a user `root`, who has them all.
pub(super) fn entry(end: &mut End, auth: AuthState, mut command: InternalRaftRequest) -> Vec<u8> {
    command.header = Some(RequestHeader {
        id: end.last.index + 1,
        username: "root".to_owned(),
        auth_revision: auth.revision.max(1),
    });
    end.entry(command.encode_to_vec())
}

/// Reads the rows of the table of leases.
pub(super) fn leases_of(rows: impl Iterator<Item = (Bytes, Bytes)>) -> Result<BTreeMap<i64, i64>> {
    rows.map(|(_, value)| Ok(Lease::decode(value).map(|lease| (lease.id, lease.ttl))?))
        .collect()
}

/// Reads the rows of the table of authentication's settings. Every change to a user or a role
/// raises its revision.
pub(super) fn auth_of(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> AuthState {
    let (mut enabled, mut revision) = (false, 1);
    for (key, value) in rows {
        if key == auth::ENABLED {
            enabled = value == auth::ON;
        } else if key == auth::REVISION {
            revision = value[..].try_into().map_or(revision, u64::from_be_bytes);
        }
    }
    AuthState { enabled, revision }
}
