//! Checks that a sequence of revision records forms a consistent history.
//!
//! After the compact revision nothing may be missing: main revisions are consecutive, sub revisions
//! start at 0, and a key's versions count from 1. At or before the compact revision only visible
//! records must remain. An interrupted compaction may leave more, but they must still be
//! consistent.
//!
//! Not here: where the records come from (a database, `crate::check`; a snapshot file,
//! `crate::bolt::verify`).

use std::collections::HashMap;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;

use crate::revision::Revision;

/// The state of the check after the records seen so far.
#[derive(Debug)]
pub(crate) struct History {
    /// Records up to this revision may be missing; -1 if nothing was ever compacted.
    compact_revision: i64,
    last: Option<Revision>,
    keys: HashMap<Bytes, Newest>,
    records: u64,
}

/// A key's newest record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Newest {
    pub(crate) revision: Revision,
    pub(crate) tombstone: bool,
    pub(crate) create: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

impl History {
    pub(crate) fn new(compact_revision: i64) -> Self {
        Self {
            compact_revision,
            last: None,
            keys: HashMap::new(),
            records: 0,
        }
    }

    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// The current revision of a store with these records. An empty store is at 1, as in etcd.
    pub(crate) fn revision(&self) -> i64 {
        let last = self.last.map_or(0, |last| last.main);
        last.max(self.compact_revision).max(1)
    }

    /// The keys that currently exist, with their newest records, in no particular order.
    pub(crate) fn live(&self) -> impl Iterator<Item = (&Bytes, &Newest)> {
        self.keys.iter().filter(|(_, newest)| !newest.tombstone)
    }

    /// Checks the next record; `key` has no table prefix. An inconsistent record still becomes part
    /// of the history, so that one fault is reported only once.
    pub(crate) fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let (revision, tombstone) =
            Revision::from_bytes(key).ok_or("its key is not a revision".to_owned())?;
        self.records += 1;
        let order = self.check_order(revision);
        self.last = Some(revision);
        let kv = KeyValue::decode(value).map_err(|error| error.to_string())?;
        if value.is_empty() && !tombstone {
            // A restore with a revision bump writes this empty record; it belongs to no key.
            return order;
        }
        let newest = Newest {
            revision,
            tombstone,
            create: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
        };
        let own = check_fields(&kv, newest);
        // Copy the key: a slice would keep its whole page in memory.
        let before = self.keys.insert(Bytes::copy_from_slice(&kv.key), newest);
        let succession = match before {
            Some(before) => check_successor(before, newest),
            None if revision.main > self.compact_revision => check_first(newest),
            None => Ok(()),
        };
        order.and(own).and(succession)
    }

    fn check_order(&self, revision: Revision) -> Result<(), String> {
        let complete_from = self.compact_revision.max(1);
        let last = self
            .last
            .unwrap_or(Revision::new(i64::MIN, 0))
            .max(Revision::new(complete_from, i64::MAX));
        if self.last.is_some_and(|last| revision <= last) {
            return Err("it is out of order".to_owned());
        }
        if revision.main <= complete_from {
            return Ok(());
        }
        let follows = if revision.main == last.main {
            revision.sub == last.sub + 1
        } else {
            revision.main == last.main + 1 && revision.sub == 0
        };
        if follows {
            return Ok(());
        }
        Err(format!(
            "the records between {} and it are missing",
            last.main
        ))
    }
}

/// Checks that a record's fields agree with each other and with its revision.
fn check_fields(kv: &KeyValue, newest: Newest) -> Result<(), String> {
    let main = newest.revision.main;
    if kv.key.is_empty() {
        return Err("it has no key".to_owned());
    }
    if newest.tombstone {
        return Ok(());
    }
    if kv.mod_revision != main {
        return Err(format!("its value has mod revision {}", kv.mod_revision));
    }
    let fits = kv.version >= 1
        && (1..=main).contains(&kv.create_revision)
        && (kv.version > 1 || kv.create_revision == main);
    if !fits {
        let (create, version) = (kv.create_revision, kv.version);
        return Err(format!(
            "its value has create revision {create} and version {version}"
        ));
    }
    Ok(())
}

fn check_first(newest: Newest) -> Result<(), String> {
    if newest.tombstone {
        return Err("it deletes a key that does not exist".to_owned());
    }
    if newest.version != 1 {
        return Err(format!(
            "its value has version {}, but no earlier version exists",
            newest.version
        ));
    }
    Ok(())
}

fn check_successor(before: Newest, newest: Newest) -> Result<(), String> {
    let fits = match (before.tombstone, newest.tombstone) {
        (true, _) => return check_first(newest),
        (false, true) => true,
        (false, false) => {
            Some(newest.version) == before.version.checked_add(1) && newest.create == before.create
        }
    };
    if fits {
        return Ok(());
    }
    Err(format!(
        "its value has create revision {} and version {}; the previous record has {} and {}",
        newest.create, newest.version, before.create, before.version
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, main: i64, create: i64, version: i64) -> (Vec<u8>, Vec<u8>) {
        let kv = KeyValue {
            key: Bytes::copy_from_slice(key.as_bytes()),
            create_revision: create,
            mod_revision: main,
            version,
            ..KeyValue::default()
        };
        (
            Revision::new(main, 0).to_bytes().to_vec(),
            kv.encode_to_vec(),
        )
    }

    fn delete(key: &str, main: i64) -> (Vec<u8>, Vec<u8>) {
        let kv = KeyValue {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..KeyValue::default()
        };
        let mut at = Revision::new(main, 0).to_bytes().to_vec();
        at.push(b't');
        (at, kv.encode_to_vec())
    }

    /// Returns the problems found, in order.
    fn check(compact_revision: i64, records: &[(Vec<u8>, Vec<u8>)]) -> Vec<String> {
        let mut history = History::new(compact_revision);
        records
            .iter()
            .filter_map(|(key, value)| history.record(key, value).err())
            .collect()
    }

    #[test]
    fn a_sound_history_has_nothing_wrong() {
        let whole = [
            put("a", 2, 2, 1),
            put("a", 3, 2, 2),
            delete("a", 4),
            put("a", 5, 5, 1),
        ];
        assert_eq!(check(-1, &whole), [""; 0]);
        // Compacted at 3: earlier records are gone.
        assert_eq!(check(3, &whole[1..]), [""; 0]);
        // A compaction at 5 was interrupted.
        assert_eq!(check(5, &whole[1..]), [""; 0]);
        assert_eq!(check(5, &whole[3..]), [""; 0]);
        assert_eq!(check(9, &[]), [""; 0]);
    }

    #[test]
    fn no_version_follows_the_greatest() {
        let records = [put("a", 3, 2, i64::MAX), put("a", 4, 2, 2)];
        assert_eq!(check(3, &records).len(), 1);
    }

    #[test]
    fn each_inconsistency_is_reported_once() {
        let bump = (Revision::new(3, 0).to_bytes().to_vec(), Vec::new());
        for (compact, records, what) in [
            (-1, vec![put("a", 3, 3, 1)], "between 1 and it are missing"),
            (
                -1,
                vec![put("a", 2, 2, 1), put("b", 4, 4, 1)],
                "between 2 and it are missing",
            ),
            (
                5,
                vec![put("a", 5, 5, 1), put("b", 4, 4, 1)],
                "out of order",
            ),
            (-1, vec![put("a", 2, 2, 2)], "no earlier version exists"),
            (
                -1,
                vec![put("a", 2, 1, 1)],
                "create revision 1 and version 1",
            ),
            (
                -1,
                vec![put("a", 2, 3, 2)],
                "create revision 3 and version 2",
            ),
            (-1, vec![delete("a", 2)], "does not exist"),
            (
                -1,
                vec![put("a", 2, 2, 1), put("a", 3, 2, 3)],
                "previous record has 2 and 1",
            ),
            (
                9,
                vec![put("a", 8, 2, 3), put("a", 9, 3, 4)],
                "previous record has 2 and 3",
            ),
            (
                -1,
                vec![
                    put("a", 2, 2, 1),
                    (put("a", 3, 2, 2).0, put("a", 4, 2, 2).1),
                ],
                "mod revision 4",
            ),
            (-1, vec![put("", 2, 2, 1)], "no key"),
            (-1, vec![(b"short".to_vec(), vec![])], "not a revision"),
            (-1, vec![(put("a", 2, 2, 1).0, vec![0xff])], "varint"),
            (
                -1,
                vec![put("a", 2, 2, 1), bump.clone(), bump],
                "out of order",
            ),
        ] {
            let found = check(compact, &records);
            assert_eq!(found.len(), 1, "{what}: {found:?}");
            assert!(found[0].contains(what), "{what}: {found:?}");
        }
    }
}
