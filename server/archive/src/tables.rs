//! Rebuilds a store's leases, users and roles from the changes that marks carry.

use std::collections::BTreeMap;

use ballast_api::ballast::v1::TableChanges;
use bytes::Bytes;

use crate::sha256::Sha256;

/// The tables at one index of the log. A row is known by its table's prefix and its key.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    pub index: u64,
    pub rows: BTreeMap<(u8, Bytes), Bytes>,
}

impl Tables {
    /// Moves to the index of `changes`, unless the tables are past it. After an error they are
    /// unusable.
    pub fn apply(&mut self, changes: &TableChanges) -> Result<(), String> {
        if changes.index < self.index {
            return Ok(());
        }
        if changes.whole {
            self.rows.clear();
        } else if changes.since_index > self.index {
            let (from, to) = (self.index, changes.since_index);
            return Err(format!(
                "the changes of leases and users from index {from} to {to} are missing"
            ));
        }
        for row in &changes.rows {
            // Copied, so that a row does not keep its whole chunk alive.
            let key = (row.table as u8, Bytes::copy_from_slice(&row.key));
            if row.deleted {
                self.rows.remove(&key);
            } else {
                self.rows.insert(key, Bytes::copy_from_slice(&row.value));
            }
        }
        self.index = changes.index;
        if changes.checksum.is_empty() || changes.checksum == self.checksum() {
            return Ok(());
        }
        let index = self.index;
        Err(format!(
            "the leases and users at index {index} differ from the store's"
        ))
    }

    pub fn checksum(&self) -> Bytes {
        let rows = self.rows.iter();
        checksum(rows.map(|((table, key), value)| (*table, &key[..], &value[..])))
    }

    /// The keys and values of one table.
    pub fn table(&self, table: u8) -> impl Iterator<Item = (Bytes, Bytes)> {
        let rows = self.rows.range((table, Bytes::new())..);
        rows.take_while(move |((of, _), _)| *of == table)
            .map(|((_, key), value)| (key.clone(), value.clone()))
    }
}

/// The checksum of rows that ascend by table and key.
pub fn checksum<'a>(rows: impl Iterator<Item = (u8, &'a [u8], &'a [u8])>) -> Bytes {
    let mut sum = Sha256::default();
    for (table, key, value) in rows {
        sum.update([table]);
        for part in [key, value] {
            sum.update((part.len() as u64).to_be_bytes());
            sum.update(part);
        }
    }
    Bytes::copy_from_slice(&sum.finish())
}
