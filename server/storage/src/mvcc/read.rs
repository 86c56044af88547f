//! Reads ranges of keys at a revision, and the events between revisions.
//!
//!     index (which revision of which key) --> value cache --> overlay --> engine
//!
//! Promises: a read never waits for the writer, and never silently omits a record. If a compaction
//! overtakes it, the read restarts on the newest view, or fails with `Compacted` if it asked for a
//! specific revision.
//!
//! Not here: fetching records (fetch.rs), the other options of a RangeRequest
//! (server/src/state/apply/kv.rs).
//!
//! etcd: server/storage/mvcc/kvstore_txn.go and index.go.

use std::sync::Arc;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;

use crate::committer::PendingRecord;
use crate::error::{MvccError, ReadError, StorageError};
use crate::mvcc::fetch::StoredRecord;
use crate::mvcc::key_index::{KeyIndex, Record};
use crate::mvcc::store::{Event, EventKind, Keyspace, Shared};
use crate::mvcc::tree::Tree;
use crate::mvcc::values::Values;
use crate::revision::Revision;

/// What a key of a result counts towards [`RangeOptions::bytes_max`] besides its content.
const KEY_OVERHEAD_BYTES: u64 = 64;
/// A larger range would only push other values out of the cache.
const CACHED_RANGE_BYTES_MAX: u64 = 16 << 20;

/// An immutable view of the key space at one revision. Cheap to clone; hold it only briefly.
#[derive(Clone, Debug)]
pub struct View {
    keyspace: Arc<Keyspace>,
    shared: Arc<Shared>,
}

/// Options for reading [key, end). As in etcd, an empty `end` means the key alone, and a zero byte
/// means no upper bound.
#[derive(Clone, Copy, Debug, Default)]
pub struct RangeOptions {
    /// 0 or less means the view's own revision.
    pub revision: i64,
    /// 0 means no limit.
    pub limit: usize,
    pub count_only: bool,
    /// Leaves out the values. The index has all other fields, except the leases of replaced or
    /// deleted versions. Their records are read, if the key has had a lease.
    pub keys_only: bool,
    /// If the result exceeds this size, fail with `TooLarge` before reading it. 0 means no limit.
    pub bytes_max: u64,
}

#[derive(Clone, Debug, Default)]
pub struct RangeResult {
    /// Ascending by key.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the whole range, regardless of the limit.
    pub count: i64,
    /// The view's current revision (not the one read at).
    pub revision: i64,
}

/// A key range, parsed from etcd's `key` and `range_end`.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    pub(super) start: &'a [u8],
    /// None means no upper bound.
    pub(super) end: Option<&'a [u8]>,
    pub(super) single: bool,
}

impl<'a> Span<'a> {
    pub fn new(start: &'a [u8], end: &'a [u8]) -> Self {
        match end {
            [] => Self {
                start,
                end: None,
                single: true,
            },
            [0] => Self {
                start,
                end: None,
                single: false,
            },
            end => Self {
                start,
                end: Some(end),
                single: false,
            },
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        if self.single {
            key == self.start
        } else {
            key >= self.start && self.is_before_end(key)
        }
    }

    pub(super) fn is_before_end(&self, key: &[u8]) -> bool {
        if self.single {
            key == self.start
        } else {
            self.end.is_none_or(|end| key < end)
        }
    }
}

/// Why a read did not complete.
pub(super) enum ReadStop {
    Error(ReadError),
    /// An indexed record was not found: either a compaction overtook the read, or the record is
    /// lost.
    Missing {
        record: Revision,
        at: i64,
    },
}

impl<E: Into<ReadError>> From<E> for ReadStop {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

impl View {
    pub(super) fn new(keyspace: Arc<Keyspace>, shared: Arc<Shared>) -> Self {
        Self { keyspace, shared }
    }

    pub(super) fn tree(&self) -> &Tree<KeyIndex> {
        &self.keyspace.tree
    }

    pub fn revision(&self) -> i64 {
        self.keyspace.revision
    }

    /// The oldest readable revision; -1 if nothing was ever compacted.
    pub fn compact_revision(&self) -> i64 {
        self.keyspace.compact_revision
    }

    /// Reads a range. If a compaction has deleted records that this view needs, a read at the
    /// current revision moves to the newest view, and a read at a specific revision fails with
    /// `Compacted`.
    pub fn range(
        &self,
        key: &[u8],
        end: &[u8],
        options: &RangeOptions,
    ) -> Result<RangeResult, ReadError> {
        self.shared.demand.note_request();
        let mut keyspace = Arc::clone(&self.keyspace);
        loop {
            let (record, at) = match range(&keyspace, &self.shared, &[], key, end, options) {
                Ok(result) => return Ok(result),
                Err(ReadStop::Error(error)) => return Err(error),
                Err(ReadStop::Missing { record, at }) => (record, at),
            };
            let newest = self.shared.newest.load_full();
            if at >= newest.compact_revision {
                return Err(self.shared.lost(record).into());
            }
            if options.revision > 0 {
                let compact_revision = newest.compact_revision;
                return Err(MvccError::Compacted { compact_revision }.into());
            }
            keyspace = newest;
        }
    }

    /// The revision at which a range that asks for `revision` is read.
    pub fn read_revision(&self, revision: i64) -> Result<i64, MvccError> {
        revision_of(&self.keyspace, revision)
    }

    /// Calls `visit` for each key of the span that exists at `at`, ascending, until it returns
    /// false. Reads the index alone, so `visit` may lack the lease of a replaced record.
    ///
    /// Below the compact revision it leaves out the keys whose records the compaction has dropped.
    /// A cursor that has yet to read `at + 1` delays that.
    pub fn visit(
        &self,
        span: Span<'_>,
        at: i64,
        visit: impl FnMut(&[u8], Record, Option<i64>) -> bool,
    ) {
        for_each(&self.keyspace, &span, at, visit);
    }

    /// Reads records that [`Self::visit`] found at `at`. Fails with `Compacted` if a compaction has
    /// deleted some since. With `keep`, the values are cached.
    pub fn values(
        &self,
        records: &[Revision],
        at: i64,
        keep: bool,
    ) -> Result<Vec<KeyValue>, ReadError> {
        self.shared.demand.note_request();
        let found = self.shared.fetch(&[], records, keep)?;
        let values = records.iter().zip(found).map(|(record, kv)| {
            kv.map(Arc::unwrap_or_clone)
                .ok_or_else(|| self.explain_missing(*record, at))
        });
        values.collect()
    }

    /// Like [`Self::values`], but appends the records to `out` as the repeated `field` of a
    /// message, and caches none. After an error, `out` is of no use.
    pub fn encode_values(
        &self,
        field: u32,
        records: &[Revision],
        at: i64,
        out: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        self.shared.demand.note_request();
        match self.shared.encode(field, records, out)? {
            Some(missing) => Err(self.explain_missing(missing, at)),
            None => Ok(()),
        }
    }

    /// A record that was current at `at` is gone: a compaction has deleted it, or it is lost.
    fn explain_missing(&self, record: Revision, at: i64) -> ReadError {
        let compact_revision = self.shared.newest.load().compact_revision;
        if at >= compact_revision {
            self.shared.lost(record).into()
        } else {
            MvccError::Compacted { compact_revision }.into()
        }
    }

    /// The keys that exist in a span, ascending, from the index alone.
    pub fn live_keys<'a>(
        &'a self,
        span: Span<'a>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyIndex)> {
        let one = span.single.then(|| self.tree().get(span.start)).flatten();
        let one = one.filter(|index| !index.head().is_tombstone());
        let many = (!span.single).then(|| self.tree().live_from(span.start));
        let many = many.into_iter().flatten();
        one.map(|index| (span.start, index))
            .into_iter()
            .chain(many.take_while(move |(key, _)| span.is_before_end(key)))
    }

    /// The size of the largest record, history included. It walks the whole index.
    pub fn largest_record_bytes(&self) -> u64 {
        let mut largest = 0;
        for (_, index) in self.tree().from(b"") {
            index.for_each_record(|record| largest = record.bytes.max(largest));
        }
        largest.into()
    }

    /// The put written at exactly this revision, None if compacted away.
    pub fn record(&self, revision: Revision) -> Result<Option<Arc<KeyValue>>, StorageError> {
        Ok(self.shared.fetch(&[], &[revision], false)?.pop().flatten())
    }

    /// The size of the record, if [`Self::record`] would now find it in memory.
    pub fn cached_bytes(&self, revision: Revision) -> Option<usize> {
        self.shared.values.weight_of(revision)
    }

    /// Returns the events from `start` up to this view's revision, and the revision to continue
    /// from. Stops at a revision boundary after about `bytes_max`, in which the previous values
    /// count too. Fails with `Compacted` if `start` is below the compact revision; equal is allowed
    /// (etcd#18089).
    pub fn events(&self, start: i64, bytes_max: usize) -> Result<(Vec<Event>, i64), ReadError> {
        self.shared.demand.note_request();
        let start = start.max(0);
        let compacted = |keyspace: &Keyspace| {
            let compact_revision = keyspace.compact_revision;
            (start < compact_revision).then_some(MvccError::Compacted { compact_revision })
        };
        if let Some(error) = compacted(&self.keyspace) {
            return Err(error.into());
        }
        if start > self.revision() {
            return Ok((Vec::new(), start));
        }
        if let Some(txns) = self.shared.values.recent(start, self.revision()) {
            return Ok(self.take_events(&txns, bytes_max));
        }
        let found = self.read_events(start, bytes_max)?;
        // Check again: a compaction may have deleted records during the read.
        match compacted(&self.shared.newest.load()) {
            Some(error) => Err(error.into()),
            None => Ok(found),
        }
    }

    fn take_events(&self, txns: &[(i64, Arc<[Event]>)], bytes_max: usize) -> (Vec<Event>, i64) {
        let mut out = Vec::new();
        let mut bytes = 0;
        for (revision, events) in txns {
            if bytes >= bytes_max && !out.is_empty() {
                return (out, *revision);
            }
            bytes += events.iter().map(Event::bytes_with_prev).sum::<usize>();
            out.extend(events.iter().cloned());
        }
        (out, self.revision() + 1)
    }

    fn read_events(&self, start: i64, bytes_max: usize) -> Result<(Vec<Event>, i64), ReadError> {
        let mut out: Vec<Event> = Vec::new();
        let mut bytes = 0;
        let mut last = 0;
        let mut gaps = Gaps::new(start);
        for record in self
            .shared
            .records(Revision::new(start, 0), self.revision())
        {
            let StoredRecord {
                revision,
                tombstone,
                value,
            } = record?;
            self.check_gap(gaps.see(revision))?;
            if bytes >= bytes_max && revision.main != last {
                return Ok((out, revision.main));
            }
            last = revision.main;
            bytes += value.len();
            let kv = self.shared.decode(revision, value)?;
            let prev = self
                .keyspace
                .tree
                .get(&kv.key)
                .and_then(|index| index.before(Revision::new(revision.main, 0)))
                .filter(|_| tombstone || kv.create_revision != revision.main);
            bytes += prev.map_or(0, |record| record.bytes as usize);
            out.push(if tombstone {
                let kv = KeyValue {
                    key: kv.key,
                    mod_revision: revision.main,
                    ..KeyValue::default()
                };
                Event::new(EventKind::Delete, kv, prev)
            } else {
                Event::new(EventKind::Put, kv, prev)
            });
        }
        self.check_gap(gaps.see(Revision::new(self.revision() + 1, 0)))?;
        Ok((out, self.revision() + 1))
    }

    /// A gap after the compact revision is damage: a watcher must never get an incomplete history.
    fn check_gap(&self, missing: Option<Revision>) -> Result<(), StorageError> {
        match missing {
            Some(missing) if missing.main > self.shared.newest.load().compact_revision => {
                Err(self.shared.lost(missing))
            }
            _ => Ok(()),
        }
    }
}

/// Detects gaps in an ascending sequence of revisions.
struct Gaps {
    last: Revision,
}

impl Gaps {
    /// Expects records from main revision `start`. Revision 1 is the empty store and has none.
    fn new(start: i64) -> Self {
        let last = Revision::new(start.max(2) - 1, 0);
        Self { last }
    }

    /// Returns the first revision that is missing before this one, if any.
    fn see(&mut self, revision: Revision) -> Option<Revision> {
        let last = std::mem::replace(&mut self.last, revision);
        let next = if revision.main > last.main {
            Revision::new(last.main + 1, 0)
        } else {
            last.next()
        };
        (revision != next).then_some(next)
    }
}

/// Resolves and validates the requested revision.
fn revision_of(keyspace: &Keyspace, asked: i64) -> Result<i64, MvccError> {
    if asked > keyspace.revision {
        return Err(MvccError::FutureRevision {
            current: keyspace.revision,
        });
    }
    if asked <= 0 {
        return Ok(keyspace.revision);
    }
    if asked < keyspace.compact_revision {
        return Err(MvccError::Compacted {
            compact_revision: keyspace.compact_revision,
        });
    }
    Ok(asked)
}

/// Reads a range of `keyspace`. `local` are records of a transaction that is not published yet.
pub(super) fn range(
    keyspace: &Keyspace,
    shared: &Shared,
    local: &[PendingRecord],
    key: &[u8],
    end: &[u8],
    options: &RangeOptions,
) -> Result<RangeResult, ReadStop> {
    let at = revision_of(keyspace, options.revision)?;
    let span = Span::new(key, end);
    let revision = keyspace.revision;
    // The recent changes do not include an open transaction's writes.
    let recent = local.is_empty().then_some(&shared.values);
    if options.count_only {
        return Ok(RangeResult {
            kvs: Vec::new(),
            count: count(keyspace, recent, &span, at),
            revision,
        });
    }
    let mut found = Vec::new();
    let mut kvs = Vec::new();
    let mut all = true;
    let mut seen = 0;
    let mut bytes = 0;
    let is_too_large = |bytes| options.bytes_max > 0 && bytes > options.bytes_max;
    let mut lacking_lease = Vec::new();
    for_each(keyspace, &span, at, |key, record, lease| {
        if options.limit > 0 && seen == options.limit {
            all = false;
            return false;
        }
        seen += 1;
        let content = if options.keys_only {
            key.len() as u64
        } else {
            u64::from(record.bytes)
        };
        bytes += KEY_OVERHEAD_BYTES + content;
        if is_too_large(bytes) {
            // The scan goes on only to report the size.
        } else if options.keys_only {
            if lease.is_none() {
                lacking_lease.push((kvs.len(), record.revision()));
            }
            kvs.push(record.without_value(Bytes::copy_from_slice(key), lease.unwrap_or_default()));
        } else {
            found.push(record.revision());
        }
        true
    });
    if is_too_large(bytes) {
        return Err(ReadError::TooLarge { bytes }.into());
    }
    let count = if all {
        seen as i64
    } else {
        count(keyspace, recent, &span, at)
    };
    if !options.keys_only {
        let keep = at == keyspace.revision && is_worth_caching(bytes, seen, count);
        kvs.reserve_exact(found.len());
        for (&record, kv) in found.iter().zip(shared.fetch(local, &found, keep)?) {
            let kv = kv.ok_or(ReadStop::Missing { record, at })?;
            kvs.push(KeyValue::clone(&kv));
        }
    }

    // These are read one at a time, because their values do not count towards `bytes_max`.
    for (position, record) in lacking_lease {
        let kv = shared.fetch(local, &[record], false)?.pop().flatten();
        kvs[position].lease = kv.ok_or(ReadStop::Missing { record, at })?.lease;
    }
    Ok(RangeResult {
        kvs,
        count,
        revision,
    })
}

/// Whether to cache the values of a page, which is the start of a range of `range_keys` keys. The
/// keys beyond the page are taken to be as large as those within it.
pub fn is_worth_caching(page_bytes: u64, page_keys: usize, range_keys: i64) -> bool {
    let mean_bytes = page_bytes / page_keys.max(1) as u64;
    mean_bytes * range_keys.unsigned_abs() <= CACHED_RANGE_BYTES_MAX
}

/// Calls `visit` for each key of the span that exists at `at`, ascending, until it returns false.
/// Its last argument is the lease, if the index knows it.
fn for_each(
    keyspace: &Keyspace,
    span: &Span<'_>,
    at: i64,
    mut visit: impl FnMut(&[u8], Record, Option<i64>) -> bool,
) {
    if span.single {
        if let Some(index) = keyspace.tree.get(span.start)
            && let Some(record) = index.at(at)
        {
            visit(span.start, record, index.lease_at(at));
        }
        return;
    }

    let current = at >= keyspace.revision;
    let entries = if current {
        keyspace.tree.live_from(span.start)
    } else {
        keyspace.tree.from(span.start)
    };
    for (key, index) in entries {
        if !span.is_before_end(key) {
            return;
        }
        let (record, lease) = if current {
            (Some(*index.head()), Some(index.lease()))
        } else {
            (index.at(at), index.lease_at(at))
        };
        if record.is_some_and(|record| !visit(key, record, lease)) {
            return;
        }
    }
}

fn count(keyspace: &Keyspace, recent: Option<&Values>, span: &Span<'_>, at: i64) -> i64 {
    if span.single {
        return i64::from(
            keyspace
                .tree
                .get(span.start)
                .and_then(|index| index.at(at))
                .is_some(),
        );
    }
    if at < keyspace.revision {
        // Paginated lists read at their first page's revision. Derive the count from recent changes
        // to avoid a scan per page.
        let growth =
            |recent: &Values| recent.growth(at, keyspace.revision, |key| span.contains(key));
        if let Some(growth) = recent.and_then(growth) {
            return count_now(keyspace, span) - growth;
        }
        let mut count = 0;
        for_each(keyspace, span, at, |_, _, _| {
            count += 1;
            true
        });
        return count;
    }
    count_now(keyspace, span)
}

fn count_now(keyspace: &Keyspace, span: &Span<'_>) -> i64 {
    let before_end = span.end.map_or(keyspace.tree.live_len(), |end| {
        keyspace.tree.live_before(end)
    });
    before_end.saturating_sub(keyspace.tree.live_before(span.start)) as i64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::testing::{next, open};

    #[test]
    fn a_small_page_is_cached_only_if_its_whole_range_is_small() {
        const VALUE_BYTES: u64 = 2_000;
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let mut txn = store.begin(next(&store));
        for number in 0..=CACHED_RANGE_BYTES_MAX / VALUE_BYTES {
            let (key, value) = (format!("{number:05}"), vec![7; VALUE_BYTES as usize]);
            txn.put(key.into(), value.into(), 0).unwrap();
        }
        txn.commit();
        store.close().unwrap();

        // The store is reopened, so that its cache is empty.
        let store = open(dir.path());
        let cached_after_page_until = |end: &[u8]| {
            let options = RangeOptions {
                limit: 10,
                ..RangeOptions::default()
            };
            store.view().range(b"0", end, &options).unwrap();
            store.value_cache_bytes()
        };
        assert_eq!(cached_after_page_until(b"1"), 0);
        assert!(cached_after_page_until(b"001") >= 10 * VALUE_BYTES);
    }

    #[test]
    fn a_hole_in_the_records_is_seen_and_named() {
        let see = |start, revisions: &[(i64, i64)]| {
            let mut gaps = Gaps::new(start);
            let revisions = revisions.iter();
            let mut holes = revisions.filter_map(|&(main, sub)| gaps.see(Revision::new(main, sub)));
            (holes.next(), holes.next())
        };
        let hole = |main, sub| (Some(Revision::new(main, sub)), None);
        let whole = [(2, 0), (3, 0), (3, 1), (3, 2), (4, 0)];
        assert_eq!(see(0, &whole), (None, None));
        assert_eq!(see(2, &whole), (None, None));
        assert_eq!(see(3, &whole[1..]), (None, None));
        assert_eq!(see(2, &whole[1..]), hole(2, 0));
        assert_eq!(see(2, &[(2, 0), (4, 0)]), hole(3, 0));
        assert_eq!(see(2, &[(2, 0), (3, 0), (3, 2), (4, 0)]), hole(3, 1));
        assert_eq!(see(2, &[(2, 0), (3, 1), (4, 0)]), hole(3, 0));
    }
}
