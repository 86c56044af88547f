//! Keeps versions in a scratch database, which sorts them and bounds the memory that they take.
//!
//! The database has three tables:
//!
//!     waiting    events whose time is not known yet, because their mark has not come
//!     state      the newest version of each key that exists, as far as the history has been read
//!     restored   while the first records of a restored store are read: the keys it began with

use std::cell::Cell;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use ballast_api::mvccpb::Event;
use ballast_api::mvccpb::event::EventType;
use ballast_archive::clock;
use ballast_archive::segment::revision_of;
use ballast_storage::space;
use jiff::Timestamp;
use prost::Message as _;
use rusqlite::{Connection, Row, params};

/// Each order has its index, so SQLite never sorts in a file outside the scratch directory. The
/// database is thrown away afterwards, so it has no journal, and its transaction is never
/// committed.
const SCHEMA: &str = "
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    CREATE TABLE waiting (revision INTEGER, event BLOB);
    CREATE INDEX waiting_order ON waiting (revision);
    CREATE TABLE state (key BLOB PRIMARY KEY, revision INTEGER, time INTEGER, event BLOB);
    CREATE INDEX state_order ON state (revision);
    CREATE TABLE restored (key BLOB PRIMARY KEY, revision INTEGER, event BLOB);
    BEGIN;";
const FAILED: &str =
    "cannot write a scratch file; free some space, or put --scratch-dir on another disk";
/// The scratch directory may be on a member's volume, which must never fill.
const SPARE_BYTES: u64 = 128 << 20;
/// How much is written between two looks at the free space.
const UNCHECKED_BYTES_MAX: usize = 8 << 20;

/// The order in which the state is read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Order {
    ByRevision,
    ByKey,
}

/// What a restore did to one key.
#[derive(Debug)]
pub(super) enum RestoreChange {
    /// The key has this earlier version again.
    BroughtBack(Event),
    /// The key is gone. This was its last version.
    Removed(Event),
}

#[derive(Debug)]
pub(super) struct Spool {
    database: Connection,
    dir: PathBuf,
    unchecked_bytes: Cell<usize>,
}

impl Spool {
    pub(super) fn create(dir: &Path) -> Result<Self> {
        let database = Connection::open(dir.join("versions.db")).context(FAILED)?;
        database.execute_batch(SCHEMA).context(FAILED)?;
        Ok(Self {
            database,
            dir: dir.to_owned(),
            unchecked_bytes: Cell::new(0),
        })
    }

    fn write(&self, statement: &str, values: impl rusqlite::Params) -> Result<()> {
        self.database
            .execute(statement, values)
            .map(drop)
            .context(FAILED)
    }

    /// Passes on the event in the first column of each row that `query` selects.
    fn each_event(
        &self,
        query: &str,
        values: impl rusqlite::Params,
        mut each: impl FnMut(Event) -> Result<()>,
    ) -> Result<()> {
        let mut statement = self.database.prepare(query)?;
        let mut rows = statement.query(values)?;
        while let Some(row) = rows.next()? {
            each(event_in(row)?)?;
        }
        Ok(())
    }

    /// Encodes an event that is about to be written, if the disk has room.
    fn encode(&self, event: &Event) -> Result<Vec<u8>> {
        let encoded = event.encode_to_vec();
        self.unchecked_bytes.update(|bytes| bytes + encoded.len());
        if self.unchecked_bytes.get() > UNCHECKED_BYTES_MAX {
            self.unchecked_bytes.set(0);
            space::check(&self.dir, SPARE_BYTES).context(FAILED)?;
        }
        Ok(encoded)
    }

    /// Adds an event to those that wait.
    pub(super) fn push(&self, event: &Event) -> Result<()> {
        let values = params![revision_of(event), self.encode(event)?];
        self.write("INSERT INTO waiting VALUES (?, ?)", values)
    }

    /// Passes on the waiting events up to `revision`, and removes them. The events of one revision
    /// come in the order in which they were pushed.
    pub(super) fn take(&self, revision: i64, each: impl FnMut(Event) -> Result<()>) -> Result<()> {
        let query = "SELECT event FROM waiting WHERE revision <= ? ORDER BY revision, rowid";
        self.each_event(query, [revision], each)?;
        self.write("DELETE FROM waiting WHERE revision <= ?", [revision])
    }

    /// Applies an event to the state.
    pub(super) fn apply(&self, event: &Event, time: Option<Timestamp>) -> Result<()> {
        let key = key_of(event);
        if event.r#type() == EventType::Delete {
            return self.write("DELETE FROM state WHERE key = ?", [key]);
        }

        let time_ms = time.map(Timestamp::as_millisecond);
        let values = params![key, revision_of(event), time_ms, self.encode(event)?];
        self.write("REPLACE INTO state VALUES (?, ?, ?, ?)", values)
    }

    /// Passes on each version of the state, with its time if that is known.
    pub(super) fn state(
        &self,
        order: Order,
        mut each: impl FnMut(Event, Option<Timestamp>) -> Result<()>,
    ) -> Result<()> {
        let mut statement = self.database.prepare(match order {
            Order::ByRevision => "SELECT event, time FROM state ORDER BY revision, rowid",
            Order::ByKey => "SELECT event, time FROM state ORDER BY key",
        })?;

        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let event = event_in(row)?;
            let time_ms: Option<i64> = row.get(1)?;
            each(event, time_ms.map(clock::at))?;
        }
        Ok(())
    }

    /// Notes a record that a restored store has from before its restore.
    ///
    /// Records must come oldest first. What is left of each key is then the version with which the
    /// restored store began.
    pub(super) fn note_restored_record(&self, event: &Event) -> Result<()> {
        let key = key_of(event);
        if event.r#type() == EventType::Delete {
            return self.write("DELETE FROM restored WHERE key = ?", [key]);
        }

        let values = params![key, revision_of(event), self.encode(event)?];
        self.write("REPLACE INTO restored VALUES (?, ?, ?)", values)
    }

    /// Notes that a restored store began with the event's key, so that the key does not count as
    /// removed. The row has no event unless [`Self::note_restored_record`] has given it one.
    pub(super) fn note_restored_key(&self, event: &Event) -> Result<()> {
        let statement = "INSERT OR IGNORE INTO restored (key) VALUES (?)";
        self.write(statement, [key_of(event)])
    }

    /// Passes on what a restore changed, and makes the state that of the restored store.
    ///
    /// A restore writes no events for what it undoes. Its changes are found by comparing `state`,
    /// where the old store ended, with `restored`, where the new one began:
    ///
    /// | in `restored`, the key | change                       | in `state` afterwards |
    /// |------------------------|------------------------------|-----------------------|
    /// | has another version    | that version is brought back | that version          |
    /// | has the same version   | none                         | that version          |
    /// | has an unknown version | none is known                | as before             |
    /// | is absent              | the key is removed           | nothing               |
    pub(super) fn restore(&self, mut each: impl FnMut(RestoreChange) -> Result<()>) -> Result<()> {
        // The left join and `IS NOT` also find a key that the old store had deleted.
        let brought_back = "
            SELECT restored.event FROM restored LEFT JOIN state USING (key)
            WHERE restored.event NOT NULL AND restored.revision IS NOT state.revision";
        self.each_event(brought_back, [], |event| {
            each(RestoreChange::BroughtBack(event))
        })?;

        let removed = "SELECT event FROM state WHERE key NOT IN (SELECT key FROM restored)";
        self.each_event(removed, [], |event| each(RestoreChange::Removed(event)))?;

        // A later restore is compared with this store's state, and needs `restored` to be empty.
        let adopt = "
            DELETE FROM state WHERE key NOT IN (SELECT key FROM restored);
            REPLACE INTO state SELECT key, revision, NULL, event FROM restored WHERE event NOT NULL;
            DELETE FROM restored;";
        self.database.execute_batch(adopt).context(FAILED)
    }

    pub(super) fn clear_state(&self) -> Result<()> {
        self.write("DELETE FROM state", [])
    }
}

fn key_of(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

fn event_in(row: &Row<'_>) -> Result<Event> {
    Ok(Event::decode(row.get_ref(0)?.as_blob()?)?)
}
