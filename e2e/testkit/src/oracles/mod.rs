//! The oracles for watches and leases, which the nemesis and the simulation share.
//!
//! - `reference.rs` holds the history that the others compare with.
//! - `watch.rs` checks that each watcher got exactly its events.
//! - `leases.rs` checks that no lease ended early.
//!
//! Times are nanoseconds on the caller's clock. The field names of [`Kv`] and [`Event`] are the
//! JSON format that `e2e/go/linearize` parses.

pub mod leases;
pub mod reference;
pub mod watch;

use anyhow::{Context as _, Result};
use ballast_api::mvccpb::{self, event::EventType};
use serde::{Deserialize, Serialize};

/// A key with its value and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kv {
    pub key: String,
    pub value: String,
    pub create: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

impl Kv {
    pub fn of(kv: &mvccpb::KeyValue) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            key: text(&kv.key),
            value: text(&kv.value),
            create: kv.create_revision,
            modified: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }

    pub fn all(kvs: &[mvccpb::KeyValue]) -> Vec<Self> {
        kvs.iter().map(Self::of).collect()
    }
}

/// A watch event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub deleted: bool,
    /// For a deletion, only the key and the mod revision.
    pub kv: Kv,
    pub prev: Option<Kv>,
}

impl Event {
    pub fn of(event: &mvccpb::Event) -> Result<Self> {
        Ok(Self {
            deleted: event.r#type == EventType::Delete as i32,
            kv: Kv::of(event.kv.as_ref().context("the event has no key-value")?),
            prev: event.prev_kv.as_ref().map(Kv::of),
        })
    }

    /// The correct event of a put after `prev`.
    pub fn put(key: &str, value: &str, revision: i64, prev: Option<&Self>) -> Self {
        let prev = prev.map(|event| event.kv.clone());
        Self {
            deleted: false,
            kv: Kv {
                key: key.to_owned(),
                value: value.to_owned(),
                create: prev.as_ref().map_or(revision, |prev| prev.create),
                modified: revision,
                version: prev.as_ref().map_or(1, |prev| prev.version + 1),
                lease: 0,
            },
            prev,
        }
    }

    /// The correct event that deletes the key of `prev`.
    pub fn delete(prev: &Self, revision: i64) -> Self {
        Self {
            deleted: true,
            kv: Kv {
                key: prev.kv.key.clone(),
                modified: revision,
                ..Kv::default()
            },
            prev: Some(prev.kv.clone()),
        }
    }
}
