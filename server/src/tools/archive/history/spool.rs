//! Keeps versions in a scratch database, which sorts them and bounds the memory that they take.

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

/// Each order has its index, so SQLite never sorts in a file of its own. Nothing is committed.
const SCHEMA: &str = "
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    CREATE TABLE waiting (revision INTEGER, event BLOB);
    CREATE INDEX waiting_order ON waiting (revision);
    CREATE TABLE state (key BLOB PRIMARY KEY, revision INTEGER, time INTEGER, event BLOB);
    CREATE INDEX state_order ON state (revision);
    CREATE TABLE restored (key BLOB PRIMARY KEY, revision INTEGER, event BLOB);
    BEGIN;";
const FAILED: &str = "cannot write a scratch file; free some space, or give --scratch-dir";
/// The scratch directory may be on a member's volume, which must never fill.
const SPARE_BYTES: u64 = 128 << 20;
/// How much is written between two looks at the free space.
const UNCHECKED_BYTES_MAX: usize = 8 << 20;

/// The events that wait for their mark, the newest version of each key, and what a restore has
/// made of the keys.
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

    pub(super) fn push(&self, event: &Event) -> Result<()> {
        let values = params![revision_of(event), self.encode(event)?];
        self.write("INSERT INTO waiting VALUES (?, ?)", values)
    }

    /// Takes the waiting events up to `revision`, in order.
    pub(super) fn take(
        &self,
        revision: i64,
        mut each: impl FnMut(Event) -> Result<()>,
    ) -> Result<()> {
        let query = "SELECT event FROM waiting WHERE revision <= ? ORDER BY revision, rowid";
        let mut query = self.database.prepare(query)?;
        let mut rows = query.query([revision])?;
        while let Some(row) = rows.next()? {
            each(event_in(row)?)?;
        }
        self.write("DELETE FROM waiting WHERE revision <= ?", [revision])
    }

    /// Applies an event to the state.
    pub(super) fn apply(&self, event: &Event, time: Option<Timestamp>) -> Result<()> {
        let key = key_of(event);
        if event.r#type() == EventType::Delete {
            return self.write("DELETE FROM state WHERE key = ?", [key]);
        }
        let time = time.map(Timestamp::as_millisecond);
        let values = params![key, revision_of(event), time, self.encode(event)?];
        self.write("REPLACE INTO state VALUES (?, ?, ?, ?)", values)
    }

    pub(super) fn state(
        &self,
        by_revision: bool,
        mut each: impl FnMut(Event, Option<Timestamp>) -> Result<()>,
    ) -> Result<()> {
        let mut query = self.database.prepare(if by_revision {
            "SELECT event, time FROM state ORDER BY revision, rowid"
        } else {
            "SELECT event, time FROM state ORDER BY key"
        })?;
        let mut rows = query.query([])?;
        while let Some(row) = rows.next()? {
            each(event_in(row)?, row.get::<_, Option<i64>>(1)?.map(clock::at))?;
        }
        Ok(())
    }

    /// Notes a version from before a restore that the restored store has.
    pub(super) fn bring_back(&self, event: &Event) -> Result<()> {
        if event.r#type() == EventType::Delete {
            return self.write("DELETE FROM restored WHERE key = ?", [key_of(event)]);
        }
        let values = params![key_of(event), revision_of(event), self.encode(event)?];
        self.write("REPLACE INTO restored VALUES (?, ?, ?)", values)
    }

    /// Notes that the restored store had the event's key, in a version that may be unknown.
    pub(super) fn spare(&self, event: &Event) -> Result<()> {
        self.write(
            "INSERT OR IGNORE INTO restored (key) VALUES (?)",
            [key_of(event)],
        )
    }

    /// Gives the state what was noted. Passes on each version that has come back, and each that is
    /// gone with `true`.
    pub(super) fn restore(&self, mut each: impl FnMut(Event, bool) -> Result<()>) -> Result<()> {
        let mut query = self.database.prepare(
            "SELECT restored.event, 0 FROM restored LEFT JOIN state USING (key)
             WHERE restored.event NOT NULL AND restored.revision IS NOT state.revision
             UNION ALL SELECT event, 1 FROM state WHERE key NOT IN (SELECT key FROM restored)",
        )?;
        let mut rows = query.query([])?;
        while let Some(row) = rows.next()? {
            each(event_in(row)?, row.get(1)?)?;
        }
        let applied = self.database.execute_batch(
            "DELETE FROM state WHERE key NOT IN (SELECT key FROM restored);
             REPLACE INTO state SELECT key, revision, NULL, event FROM restored WHERE event NOT NULL;
             DELETE FROM restored;",
        );
        applied.context(FAILED)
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
