//! Detects data from a newer release, so that the database is refused before any write.
//!
//! Each kind of data has a label: "format 3", "the table k", "the meta entry applied", "a field in
//! the table l".
//!
//! Not here: the format in CURRENT (current.rs), which is checked first.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use ballast_api::authpb::{Role, User};
use ballast_api::ballastpeerpb::MembershipRecord;
use ballast_api::etcdserverpb::{AlarmMember, Member};
use ballast_api::leasepb::Lease;
use ballast_api::mvccpb::KeyValue;
use prost::Message;

use super::{Batch, Engine, RESERVED_PREFIX};
use crate::error::StorageError;
use crate::schema::{FORMAT_VERSION, Table, meta};

/// Whether the pair is a valid message of its table with a field that this release does not know.
/// Any other defect counts as damage.
fn has_unknown_field(key: &[u8], value: &[u8]) -> bool {
    fn shortened<M: Message + Default>(bytes: &[u8]) -> Option<M> {
        M::decode(bytes)
            .ok()
            .filter(|known| known.encoded_len() < bytes.len())
    }
    if Table::Key.has(key) {
        shortened::<KeyValue>(value).is_some_and(|kv| !kv.key.is_empty())
    } else if Table::Lease.has(key) {
        shortened::<Lease>(value).is_some_and(|lease| lease.id.to_be_bytes() == key[1..])
    } else if Table::Member.has(key) {
        shortened::<Member>(value).is_some_and(|member| member.id.to_be_bytes() == key[1..])
    } else if Table::AuthUser.has(key) {
        shortened::<User>(value).is_some_and(|user| user.name == key[1..])
    } else if Table::AuthRole.has(key) {
        shortened::<Role>(value).is_some_and(|role| role.name == key[1..])
    } else if Table::Meta.has(key) {
        key[1..] == *meta::RAFT_MEMBERSHIP
            && shortened::<MembershipRecord>(value).is_some_and(|it| !it.members.is_empty())
    } else {
        Table::Alarm.has(key) && shortened::<AlarmMember>(&key[1..]).is_some()
    }
}

/// Refuses the file at `path` if this pair has a field that this release does not know.
pub(crate) fn refuse_unknown_field(
    key: &[u8],
    value: &[u8],
    path: &Path,
) -> Result<(), StorageError> {
    if has_unknown_field(key, value) {
        return Err(StorageError::newer(path, &label(key, value)));
    }
    Ok(())
}

/// The label of a pair's kind.
fn label(key: &[u8], value: &[u8]) -> String {
    match key.split_first() {
        Some((table, _)) if has_unknown_field(key, value) => {
            format!("a field in the table {}", table.escape_ascii())
        }
        Some((table, name)) if *table == Table::Meta.prefix() => match value.try_into() {
            Ok(number) if name == meta::FORMAT => format!("format {}", u64::from_le_bytes(number)),
            _ => format!("the meta entry {}", name.escape_ascii()),
        },
        _ => format!("the table {}", key[..key.len().min(1)].escape_ascii()),
    }
}

/// The labels of everything that this release or an earlier one writes.
fn known() -> BTreeSet<String> {
    let tables = Table::SMALL.into_iter().chain([Table::Key]);
    let keys = tables.map(|table| table.key(b""));
    let keys = keys.chain(meta::ALL.iter().map(|name| Table::Meta.key(name)));
    let format = Table::Meta.key(meta::FORMAT);
    let formats = (0..=FORMAT_VERSION).map(|number| label(&format, &number.to_le_bytes()));
    keys.map(|key| label(&key, b"")).chain(formats).collect()
}

/// Refuses a database with a format, table or meta entry that this release does not know. Reads the
/// meta entries and one pair of each other table.
pub(crate) fn refuse_unknown(engine: &dyn Engine, path: &Path) -> Result<(), StorageError> {
    let known = known();
    let check = |key: &[u8], value: &[u8]| match label(key, value) {
        label if known.contains(&label) => Ok(()),
        label => Err(StorageError::newer(path, &label)),
    };
    // Check the format first: it determines how to read the rest.
    let format = Table::Meta.key(meta::FORMAT);
    if let Some(value) = engine.get(&format)? {
        check(&format, &value)?;
    }
    let mut next = Vec::new();
    while let Some((key, value)) = engine.scan(&next, &[RESERVED_PREFIX], 0)?.pop() {
        check(&key, &value)?;
        next = if key[0] == Table::Meta.prefix() {
            [&key[..], &[0]].concat()
        } else {
            vec![key[0] + 1]
        };
    }
    Ok(())
}

const LIST: &str = "contents";

/// A file that lists every label written so far, for an engine that cannot open read-only. It is
/// only a hint: if it has an unknown label, a copy of the database is inspected.
#[derive(Debug)]
pub(super) struct ContentsFile {
    file: File,
    labels: BTreeSet<String>,
}

impl ContentsFile {
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let mut file = options
            .read(true)
            .append(true)
            .create(true)
            .open(dir.join(LIST))?;
        let labels = lines(&mut file)?;
        Ok(Self { file, labels })
    }

    pub(super) fn has_unknown_label(dir: &Path) -> bool {
        let labels = File::open(dir.join(LIST)).and_then(|mut file| lines(&mut file));
        labels.is_ok_and(|labels| !labels.is_subset(&known()))
    }

    /// Adds the batch's new labels. Call this before writing the batch.
    pub(super) fn add(&mut self, batch: &Batch) -> io::Result<()> {
        let mut new = String::new();
        for (key, value) in &batch.ops {
            let Some(value) = value else { continue };
            let label = label(key, value);
            if !self.labels.contains(&label) {
                new.extend([&label, "\n"]);
                self.labels.insert(label);
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        self.file.write_all(new.as_bytes())?;
        self.file.sync_data()
    }
}

fn lines(file: &mut File) -> io::Result<BTreeSet<String>> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes)
        .lines()
        .map(str::to_owned)
        .collect())
}
