//! Reads an index file: first its removals, then the records that remain.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::iter::Peekable;

use super::MAGIC;
use super::chunk::{Chunk, Kind, invalid};
use crate::record::Entry;
use crate::revision::Revision;

/// Protobuf's limit on a message.
const RECORD_BYTES_MAX: u32 = i32::MAX as u32;

/// The part of an index file, from its start, that is whole and true.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usable {
    pub(super) bytes: u64,
    /// Includes the records that were removed since.
    pub(super) records: u64,
    pub(super) removals: u64,
}

/// Yields the records of an index file that were not removed, ascending, a chunk at a time.
pub(crate) struct Listing {
    file: BufReader<File>,
    /// What has been read so far.
    read: Usable,
    end: u64,
    removed: Peekable<std::vec::IntoIter<Revision>>,
    /// The last record read, even if it was removed.
    last: Option<Revision>,
}

/// A chunk of removals that no records follow, so that a crash may have undone its batch.
struct Unconfirmed {
    offset: u64,
    removals_before: usize,
    first_key: Vec<u8>,
}

impl Listing {
    /// Examines the first `bytes` of the file, up to any torn or damaged chunk. `is_stored` tells
    /// whether the database still has an engine key.
    pub(crate) fn open(
        file: File,
        bytes: u64,
        is_stored: &dyn Fn(&[u8]) -> bool,
    ) -> io::Result<Self> {
        let mut file = BufReader::new(file);
        let mut magic = [0; MAGIC.len()];
        file.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(invalid("it has the format of another release"));
        }
        let start = MAGIC.len() as u64;
        let (mut end, mut removed, mut unconfirmed) = (start, Vec::new(), Vec::new());
        while end < bytes
            && let Ok(chunk) = Chunk::read(&mut file)
        {
            match chunk.kind {
                // These records were synced, and with them every earlier batch.
                Kind::Records => unconfirmed.clear(),
                Kind::Removals => {
                    let keys = chunk.removals()?;
                    unconfirmed.extend(keys.first().map(|key| Unconfirmed {
                        offset: end,
                        removals_before: removed.len(),
                        first_key: key.to_vec(),
                    }));
                    let revisions = keys.iter().map(|key| Revision::from_bytes(key.get(1..)?));
                    removed.extend(revisions.flatten().map(|(revision, _)| revision));
                }
            }
            end += chunk.bytes();
        }
        // A crash undoes whole batches, and the newest first.
        while let Some(undone) = unconfirmed.pop_if(|it| is_stored(&it.first_key)) {
            end = undone.offset;
            removed.truncate(undone.removals_before);
        }
        removed.sort_unstable();
        file.seek(SeekFrom::Start(start))?;
        Ok(Self {
            file,
            read: Usable {
                bytes: start,
                records: 0,
                removals: removed.len() as u64,
            },
            end,
            removed: removed.into_iter().peekable(),
            last: None,
        })
    }

    /// The remaining records of the next chunk; None at the end.
    pub(crate) fn next_entries(&mut self) -> io::Result<Option<Vec<Entry>>> {
        while self.read.bytes < self.end {
            let chunk = Chunk::read(&mut self.file)?;
            self.read.bytes += chunk.bytes();
            if chunk.kind == Kind::Records {
                let mut entries = chunk.entries()?;
                self.read.records += entries.len() as u64;
                entries
                    .iter()
                    .try_for_each(|entry| self.advance_to(entry))?;
                entries.retain(|entry| !self.is_removed(entry.head.revision()));
                return Ok(Some(entries));
            }
        }
        Ok(None)
    }

    /// Refuses what the index cannot be built from. The tally is compared only afterwards, and does
    /// not depend on the order.
    fn advance_to(&mut self, entry: &Entry) -> io::Result<()> {
        let revision = Some(entry.head.revision());
        if revision <= self.last {
            return Err(invalid("its records are out of order"));
        }
        if entry.head.bytes > RECORD_BYTES_MAX {
            return Err(invalid("a record has an impossible length"));
        }
        self.last = revision;
        Ok(())
    }

    fn is_removed(&mut self, revision: Revision) -> bool {
        while self.removed.next_if(|it| *it < revision).is_some() {}
        self.removed.peek() == Some(&revision)
    }

    /// After the last chunk: the file's usable part, and the last record that it ever listed.
    pub(crate) fn end(&self) -> (Usable, Option<Revision>) {
        (self.read, self.last)
    }
}
