//! Checks a member's data without changing it: `ballast check`.
//!
//! Promises: nothing is opened for writing. The check continues after a problem wherever the data
//! is still readable. The log is read from its oldest segment and checked by the same rules as at
//! startup (`wal/recover.rs`).
//!
//! Not here: locking (`server/src/tools/offline/check.rs`) and printing
//! (`server/src/cli/check.rs`).
//!
//! etcd: etcdutl's check, bbolt's check, tools/etcd-dump-db.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use ballast_api::etcdserverpb::{AlarmMember, Member};
use ballast_api::leasepb::Lease;
use bytes::Bytes;
use prost::Message;

use crate::LogPosition;
use crate::backend::{Engine, Tally, contents, current};
use crate::committer::decode_position;
use crate::error::{Cause, StorageError};
use crate::history::History;
use crate::schema::{FIRST_FORMAT, Table, meta};
use crate::wal::Identity;

/// Problems beyond this number are only counted.
const PROBLEMS_MAX: usize = 100;
const SCAN_CHUNK_BYTES: usize = 1 << 20;
/// The engine's cache size. Everything is read only once.
const CACHE_BYTES: u64 = 16 << 20;

/// The problems found, each with its location.
#[derive(Clone, Debug, Default)]
pub struct Problems {
    pub messages: Vec<String>,
    /// The number of further problems that are not listed.
    pub more: usize,
}

impl Problems {
    pub fn add(&mut self, what: impl Into<String>) {
        if self.messages.len() < PROBLEMS_MAX {
            self.messages.push(what.into());
        } else {
            self.more += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub fn len(&self) -> usize {
        self.messages.len() + self.more
    }
}

/// A summary of a checked database.
#[derive(Clone, Debug, Default)]
pub struct DatabaseFacts {
    pub path: PathBuf,
    /// Zero if the database does not record it.
    pub identity: Identity,
    /// The last log entry applied to the database.
    pub applied: LogPosition,
    pub revision: i64,
    /// -1 if nothing was ever compacted.
    pub compact_revision: i64,
    /// A scheduled compaction is unfinished; the next start resumes it.
    pub is_compacting: bool,
    pub records: u64,
    pub keys: u64,
    pub leases: u64,
}

/// An engine may panic on a damaged page, but also because of a bug. Returns the damage that the
/// checksums of the closed database in `dir` prove, or else `error`.
pub(crate) fn diagnose(dir: &Path, error: StorageError) -> StorageError {
    if !matches!(error, StorageError::Engine { .. }) || error.cause() != Cause::Other {
        return error;
    }
    match current::find(dir).and_then(|(kind, path)| kind.open_unchanged(&path, CACHE_BYTES)) {
        Err(found) if found.cause() == Cause::Damage => found,
        _ => error,
    }
}

/// Checks the whole database in `dir` (`member/db`).
pub fn database(dir: &Path, problems: &mut Problems) -> Result<DatabaseFacts, StorageError> {
    let (kind, path) = current::find(dir)?;
    let engine = kind.open_unchanged(&path, CACHE_BYTES)?;
    contents::refuse_unknown(&*engine, &path)?;
    let mut check = Check {
        engine: &*engine,
        facts: DatabaseFacts {
            path,
            compact_revision: -1,
            ..DatabaseFacts::default()
        },
        problems,
        leases: HashSet::new(),
        current_revision: None,
        tally: Tally::default(),
    };
    // Read the metadata first: the rules for records depend on the compact revision.
    let mut scheduled = -1;
    let mut finished = -1;
    check.each(Table::Meta, &mut |check, key, value| {
        check.meta(key, &value, &mut scheduled, &mut finished)
    })?;
    check.facts.compact_revision = scheduled.max(finished);
    check.facts.is_compacting = scheduled > finished;
    check.small()?;
    check.records()?;
    for table in [Table::Auth, Table::AuthUser, Table::AuthRole] {
        check.each(table, &mut |_, _, _| Ok(()))?;
    }
    check.tally()?;
    Ok(check.facts)
}

type RecordResult = Result<(), String>;

struct Check<'a> {
    engine: &'a dyn Engine,
    facts: DatabaseFacts,
    problems: &'a mut Problems,
    leases: HashSet<i64>,
    current_revision: Option<i64>,
    /// The tally of all pairs read. Each pair must be read exactly once.
    tally: Tally,
}

impl Check<'_> {
    /// Calls `each` for every record of a table, and reports its errors as problems of that record.
    fn each(
        &mut self,
        table: Table,
        each: &mut dyn FnMut(&mut Self, &[u8], Bytes) -> RecordResult,
    ) -> Result<(), StorageError> {
        let (start, end) = (table.prefix(), table.prefix() + 1);
        self.range(&[start], &[end], &mut |check, key, value| {
            if let Err(what) = each(check, &key[1..], value) {
                let name = name_of(table, &key[1..]);
                check.problem(&format!("{} {name}: {what}", table_name(table)));
            }
        })
    }

    fn range(
        &mut self,
        start: &[u8],
        end: &[u8],
        each: &mut dyn FnMut(&mut Self, &[u8], Bytes),
    ) -> Result<(), StorageError> {
        let mut next = start.to_vec();
        loop {
            let pairs = self.engine.scan(&next, end, SCAN_CHUNK_BYTES)?;
            let Some((last, _)) = pairs.last() else {
                return Ok(());
            };
            next.clear();
            next.extend_from_slice(last);
            next.push(0);
            self.tally.add_all(&pairs);
            for (key, value) in pairs {
                contents::refuse_unknown_field(&key, &value, &self.facts.path)?;
                each(self, &key, value);
            }
        }
    }

    fn problem(&mut self, what: &str) {
        let path = self.facts.path.display();
        self.problems.add(format!("{path}: {what}"));
    }

    fn meta(
        &mut self,
        key: &[u8],
        value: &Bytes,
        scheduled: &mut i64,
        finished: &mut i64,
    ) -> RecordResult {
        match key {
            meta::FORMAT => {
                let format = u64::from_le_bytes(eight_bytes(value)?);
                if format < FIRST_FORMAT {
                    return Err(format!("it is {format}, which no release wrote"));
                }
            }
            meta::APPLIED => {
                self.facts.applied =
                    decode_position(value).ok_or("invalid log position".to_owned())?;
            }
            meta::CURRENT_REVISION => self.current_revision = Some(number(value)?),
            meta::SCHEDULED_COMPACT => *scheduled = number(value)?,
            meta::FINISHED_COMPACT => *finished = number(value)?,
            meta::CLUSTER_ID => {
                self.facts.identity.cluster_id = u64::from_be_bytes(eight_bytes(value)?);
            }
            meta::MEMBER_ID => {
                self.facts.identity.member_id = u64::from_be_bytes(eight_bytes(value)?);
            }
            meta::LIVE_BYTES => drop(eight_bytes(value)?),
            meta::CLUSTER_VERSION | meta::DOWNGRADE => {
                std::str::from_utf8(value).map_err(|_| "invalid UTF-8".to_owned())?;
            }
            meta::INSTALLED => {
                decode_position(value).ok_or("invalid log position".to_owned())?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks leases, alarms and members.
    fn small(&mut self) -> Result<(), StorageError> {
        let no_value = |value: &Bytes| match value.len() {
            0 => Ok(()),
            len => Err(format!("unexpected value of {len} bytes")),
        };
        self.each(Table::Lease, &mut |check, key, value| {
            let id = number(key)?;
            let lease = Lease::decode(value).map_err(|error| error.to_string())?;
            check.leases.insert(id);
            check.facts.leases += 1;
            if lease.id != id || lease.ttl <= 0 {
                return Err(format!("its value has id {} ttl {}", lease.id, lease.ttl));
            }
            Ok(())
        })?;
        self.each(Table::Alarm, &mut |_, key, value| {
            AlarmMember::decode(key).map_err(|error| error.to_string())?;
            no_value(&value)
        })?;
        let mut own = false;
        let mut members = HashSet::new();
        self.each(Table::Member, &mut |check, key, value| {
            let id = u64::from_be_bytes(eight_bytes(key)?);
            let member = Member::decode(value).map_err(|error| error.to_string())?;
            own |= id == check.facts.identity.member_id;
            members.insert(id);
            if member.id != id {
                return Err(format!("its value has id {:x}", member.id));
            }
            Ok(())
        })?;
        self.each(Table::MemberRemoved, &mut |_, key, value| {
            let id = u64::from_be_bytes(eight_bytes(key)?);
            if members.contains(&id) {
                return Err("it is still in the member list".to_owned());
            }
            no_value(&value)
        })?;
        let member_id = self.facts.identity.member_id;
        if member_id != 0 && !own {
            self.problem(&format!(
                "the local member {member_id:x} is not in the member list"
            ));
        }
        Ok(())
    }

    fn records(&mut self) -> Result<(), StorageError> {
        let mut history = History::new(self.facts.compact_revision);
        self.each(Table::Key, &mut |_, key, value| history.record(key, &value))?;
        self.facts.records = history.records();
        self.facts.revision = history.revision();
        for (key, newest) in history.live() {
            self.facts.keys += 1;
            if newest.lease != 0 && !self.leases.contains(&newest.lease) {
                let (key, lease) = (key.escape_ascii(), newest.lease);
                self.problem(&format!(
                    "key {key}: attached to lease {lease:x}, which does not exist"
                ));
            }
        }
        if let Some(stored) = self
            .current_revision
            .filter(|stored| *stored != self.facts.revision)
        {
            let revision = self.facts.revision;
            self.problem(&format!(
                "meta currentRevision: it is {stored}, but the records end at {revision}"
            ));
        }
        Ok(())
    }

    /// Compares the pairs read with the engine's tally, if it keeps one.
    fn tally(&mut self) -> Result<(), StorageError> {
        let read = self.tally;
        if let Some(written) = self.engine.tally()?.filter(|written| *written != read) {
            self.problem(&written.describe_mismatch(read));
        }
        Ok(())
    }
}

fn eight_bytes(bytes: &[u8]) -> Result<[u8; 8], String> {
    bytes
        .try_into()
        .map_err(|_| format!("expected an 8-byte number, found {} bytes", bytes.len()))
}

fn number(bytes: &[u8]) -> Result<i64, String> {
    Ok(i64::from_be_bytes(eight_bytes(bytes)?))
}

const fn table_name(table: Table) -> &'static str {
    match table {
        Table::Key => "record",
        Table::Meta => "meta",
        Table::Lease => "lease",
        Table::Alarm => "alarm",
        Table::Member => "member",
        Table::MemberRemoved => "removed member",
        Table::Auth | Table::AuthUser | Table::AuthRole => "auth",
    }
}

fn name_of(table: Table, key: &[u8]) -> String {
    match (table, <[u8; 8]>::try_from(key)) {
        (Table::Lease | Table::Member | Table::MemberRemoved, Ok(id)) => {
            format!("{:x}", u64::from_be_bytes(id))
        }
        (Table::Key, _) => match crate::Revision::from_bytes(key) {
            Some((revision, tombstone)) => {
                let mark = if tombstone { "t" } else { "" };
                format!("{}_{}{mark}", revision.main, revision.sub)
            }
            None => key.escape_ascii().to_string(),
        },
        _ => key.escape_ascii().to_string(),
    }
}

/// Checks that the database and the log belong to the same member and that their positions agree.
pub fn log_matches_database(
    database: &DatabaseFacts,
    log: &crate::wal::LogFacts,
    problems: &mut Problems,
) {
    let (ours, theirs) = (database.identity, log.identity);
    if ours != Identity::default() && ours != theirs {
        problems.add(format!(
            "{}: the log belongs to member {:x} of cluster {:x}, the database to member {:x} of cluster {:x}",
            log.dir.display(),
            theirs.member_id,
            theirs.cluster_id,
            ours.member_id,
            ours.cluster_id
        ));
    }
    let applied = database.applied;
    let place = database.path.display();
    if applied.index < log.purged.index {
        problems.add(format!(
            "{place}: its last entry is {}, and the log begins after {}: entries are missing between them",
            applied.index, log.purged.index
        ));
    } else if applied.index > log.last.index {
        problems.add(format!(
            "{place}: its last entry is {}, and the log ends at {}",
            applied.index, log.last.index
        ));
    } else if let Some(term) = log
        .term_of(applied.index)
        .filter(|term| *term != applied.term)
    {
        problems.add(format!(
            "{place}: its last entry is {} of term {}, but in the log that entry has term {term}",
            applied.index, applied.term
        ));
    }
}
