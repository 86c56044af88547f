//! Imports kine's SQLite database, whose table `kine` has one row for each revision.
//!
//!     id                          the revision
//!     created, deleted            the kind of write; a creation stores no create_revision
//!     lease                       a TTL in seconds, which kine also hands out as the lease ID
//!     compact_rev_key             not a key: prev_revision is the compact revision
//!     compact_rev_key_apiserver   kube-apiserver's key compact_rev_key, as VERSION|VALUE
//!     gap-ID                      deletes no key: it fills an ID that a failed insert skipped
//!
//! A store has a write at every revision after its compact revision, so the import compacts up to
//! the last revision without one. kine has no versions; they are counted from the remaining rows.
//!
//! kine: pkg/drivers/generic, pkg/logstructured, pkg/server/compact.go.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use ballast_api::leasepb::Lease;
use ballast_api::mvccpb::KeyValue;
use ballast_storage::Revision;
use ballast_storage::bolt::{BoltFile, KeysSnapshot};
use ballast_storage::mvcc::Store;
use ballast_text::counted;
use bytes::Bytes;
use prost::Message as _;
use rusqlite::{Connection, Row};
use rustix::process::{FlockType, fcntl_getlk};

use super::Import;
use crate::runtime::progress::Progress;
use crate::tools::offline::staging;

const COMPACT_KEY: &str = "compact_rev_key";
const API_SERVER_COMPACT_KEY: &str = "compact_rev_key_apiserver";

/// Older releases declare `name` as INTEGER, so SQLite stores a key of digits as a number.
const ROWS: &str = "
    SELECT id, CAST(name AS BLOB), created, deleted, create_revision, prev_revision, lease,
        CAST(value AS BLOB)
    FROM kine ORDER BY id";
const COUNT: &str = "SELECT COUNT(*) FROM kine";
/// The highest ID ever used, whose row a compaction may have deleted.
const LAST_ID: &str = "SELECT COALESCE(MAX(seq), 0) FROM sqlite_sequence WHERE name = 'kine'";

pub(super) fn is_sqlite(path: &Path) -> bool {
    let mut magic = [0; 16];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == *b"SQLite format 3\0"
}

pub(super) fn load(source: &Path, import: &mut Import) -> Result<Arc<Store>> {
    let scratch = import.staging.scratch()?;
    let database = open_copy(&source.canonicalize()?, &scratch.join("kine.db"))?;
    let snapshot = scratch.join("snapshot.db");
    let mut history = History {
        out: KeysSnapshot::create(&snapshot)?,
        live: HashMap::new(),
        revision: 0,
        compact_revision: 1,
    };
    let mut query = database.prepare(ROWS).context("not a database of kine")?;
    let count: i64 = database.query_row(COUNT, [], |row| row.get(0))?;
    let progress = Progress::items("reading", "rows", Some(count as u64));
    let mut rows = query.query([])?;
    while let Some(row) = rows.next()? {
        let id = row.get(0)?;
        history.add(id, row).with_context(|| format!("row {id}"))?;
        progress.advance(1);
    }
    drop(progress);
    history.skip_to(database.query_row(LAST_ID, [], |row| row.get(0))?);

    let ttls: BTreeSet<i64> = history.live.values().map(|key| key.ttl).collect();
    let lease = |ttl: &i64| Lease {
        id: *ttl,
        ttl: *ttl,
        remaining_ttl: 0,
    };
    let leases: Vec<Lease> = ttls.range(1..).map(lease).collect();
    history
        .out
        .finish(&leases, history.compact_revision, false)?;
    let (keys, from) = (history.live.len(), history.compact_revision);
    import.notes.push(format!(
        "read {}, with their history from revision {from}",
        counted(keys, "key")
    ));
    drop(history.live);
    import.load(&BoltFile::open(&snapshot)?)
}

/// Opens a copy, because SQLite writes beside a database to recover its newest transactions.
fn open_copy(source: &Path, copy: &Path) -> Result<Connection> {
    refuse_if_open(source)?;
    for suffix in ["", "-wal", "-journal"] {
        let with_suffix = |path: &Path| {
            let mut name = path.as_os_str().to_owned();
            name.push(suffix);
            PathBuf::from(name)
        };
        if with_suffix(source).try_exists()? {
            staging::copy(&with_suffix(source), &with_suffix(copy))?;
        }
    }
    refuse_if_open(source)?;
    let database = Connection::open(std::path::absolute(copy)?)?;
    let verdict: String = database.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    ensure!(verdict == "ok", "the database is damaged: {verdict}");
    Ok(database)
}

/// In WAL mode, which is kine's default, every open connection holds a read lock on the file.
fn refuse_if_open(source: &Path) -> Result<()> {
    let held = fcntl_getlk(File::open(source)?, &FlockType::WriteLock.into())?;
    ensure!(
        held.is_none(),
        "the database is in use: stop kine or k3s first"
    );
    Ok(())
}

/// Converts rows to records, in the order of their IDs.
struct History {
    out: KeysSnapshot,
    live: HashMap<Bytes, LiveKey>,
    /// The revision of the last row.
    revision: i64,
    compact_revision: i64,
}

struct LiveKey {
    create_revision: i64,
    version: i64,
    ttl: i64,
}

impl History {
    fn add(&mut self, id: i64, row: &Row<'_>) -> Result<()> {
        let number = |column: usize| {
            row.get::<_, Option<i64>>(column)
                .map(Option::unwrap_or_default)
        };
        let bytes = |column: usize| {
            row.get::<_, Option<Vec<u8>>>(column)
                .map(|it| Bytes::from(it.unwrap_or_default()))
        };
        let (mut key, mut value) = (bytes(1)?, bytes(7)?);
        let (created, deleted) = (number(2)? != 0, number(3)? != 0);
        let (create_revision, prev_revision, ttl) = (number(4)?, number(5)?, number(6)?.max(0));
        ensure!(id > 0 && !key.is_empty(), "it has no valid ID or no name");
        self.skip_to(id - 1);
        self.revision = id;
        if key == COMPACT_KEY {
            self.compact(id.max(prev_revision));
            return Ok(());
        }
        if key == API_SERVER_COMPACT_KEY {
            let separator = value.iter().position(|byte| *byte == b'|');
            value = separator.map_or("0".into(), |at| value.slice(at + 1..));
            key = COMPACT_KEY.into();
        }
        let before = self.live.remove(&key);
        if before.is_some() == created {
            // The key's previous row is gone, so watchers could not follow its history.
            self.compact(id);
        }
        let (create_revision, version) = match before {
            Some(_) if deleted => return Ok(self.out.delete(Revision::new(id, 0), key)?),
            None if deleted => return Ok(()),
            _ if created => (id, 1),
            Some(before) => (before.create_revision, before.version + 1),
            None => (create_revision.clamp(1, id), 2),
        };
        self.live.insert(
            key.clone(),
            LiveKey {
                create_revision,
                version,
                ttl,
            },
        );
        let record = KeyValue {
            key,
            create_revision,
            mod_revision: id,
            version,
            value,
            lease: ttl,
        };
        Ok(self.out.put(Revision::new(id, 0), record.encode_to_vec())?)
    }

    /// Accounts for revisions without a row, up to and including `revision`.
    fn skip_to(&mut self, revision: i64) {
        if revision > self.revision {
            self.compact(revision);
        }
    }

    fn compact(&mut self, revision: i64) {
        self.compact_revision = self.compact_revision.max(revision);
    }
}
