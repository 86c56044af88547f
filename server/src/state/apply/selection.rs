//! Chooses the keys of a large range from the index, so that their values can be read in pieces.
//!
//! Promises: the pieces add up to what `range.rs` answers on the same view, and their encoded size
//! is known before any is read. Only a sort by value reads all values first, and a list of keys
//! those of replaced versions, for their leases. A selection keeps no view: each piece is looked up
//! in a newer one, at the selection's revision. A key that a compaction has dropped is an error.
//!
//! etcd builds every response whole.

use std::cmp::Reverse;
use std::vec::IntoIter;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_storage::mvcc::key_index::Record;
use ballast_storage::mvcc::{Span, View, is_worth_caching};
use ballast_storage::{MvccError, ReadError};
use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};
use prost::Message;
use prost::encoding::{encoded_len_varint, message};

use super::range;

/// The keys of one range response that have yet to be read.
#[derive(Debug)]
pub(crate) struct Selection {
    /// The revision at which the keys are read.
    pub(crate) at: i64,
    pub(crate) count: usize,
    /// The size of all keys as fields of the response.
    pub(crate) bytes: u64,
    /// The size of the largest of them.
    pub(crate) largest_bytes: usize,
    /// Of an ascending range, it spans only the keys that are left.
    request: pb::RangeRequest,
    keys: Keys,
    /// Whether the values are worth keeping in the cache.
    is_cached: bool,
}

#[derive(Debug)]
enum Keys {
    /// So many more, in the order of the index.
    Ascending(usize),
    /// Sorted by a field of the index. Their `bytes` are those of the response.
    Sorted(IntoIter<Record>),
    Read(IntoIter<KeyValue>),
}

fn target(request: &pb::RangeRequest) -> SortTarget {
    SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key)
}

fn descends(request: &pb::RangeRequest) -> bool {
    request.sort_order == SortOrder::Descend as i32
}

fn is_ascending(request: &pb::RangeRequest) -> bool {
    target(request) == SortTarget::Key && !descends(request)
}

/// What a selection for this request holds until it is read. Fails with `TooLarge` if that is over
/// `values_max` of values.
pub(crate) fn held_bytes(
    view: &View,
    request: &pb::RangeRequest,
    values_max: u64,
) -> Result<u64, ReadError> {
    if request.count_only || is_ascending(request) {
        Ok(0)
    } else if target(request) == SortTarget::Value {
        match range::bytes(view, request)? {
            bytes if bytes > values_max => Err(ReadError::TooLarge { bytes }),
            bytes => Ok(bytes),
        }
    } else {
        let keys = view.usage(&request.key, &request.range_end).all;
        Ok(u64::from(keys) * size_of::<Record>() as u64)
    }
}

/// Returns the response without its keys, and those. Its header holds the revision only.
pub(crate) fn select(
    view: &View,
    request: &pb::RangeRequest,
    values_max: u64,
) -> Result<(pb::RangeResponse, Selection), ReadError> {
    let mut selection = Selection::empty(view, request)?;
    if request.count_only || target(request) == SortTarget::Value {
        let mut response = range::range_within(view, request, values_max)?;
        let kvs = std::mem::take(&mut response.kvs);
        for kv in &kvs {
            selection.add(kv.encoded_len());
        }
        selection.keys = Keys::Read(kvs.into_iter());
        return Ok((response, selection));
    }
    let counting = pb::RangeRequest {
        count_only: true,
        ..request.clone()
    };
    let mut response = range::range(view, &counting)?;
    if is_ascending(request) {
        response.more = selection.add_ascending(view, u64::MAX)?;
    } else {
        let limit = limit(request);
        let mut records = sorted(view, request, selection.at)?;
        response.more = records.len() > limit;
        records.truncate(limit);
        records.shrink_to_fit();
        for record in &records {
            selection.add(record.bytes as usize);
        }
        selection.keys = Keys::Sorted(records.into_iter());
    }

    selection.decide_caching(view, response.count);
    Ok((response, selection))
}

/// Selects the first keys of an ascending range: as many as fit into `bytes_max`, but at least one.
/// Returns them with the key that follows, if there is one. `range_keys` is the number of keys in
/// the whole list, of which this is a part.
pub(crate) fn select_part(
    view: &View,
    request: &pb::RangeRequest,
    bytes_max: u64,
    range_keys: i64,
) -> Result<(Selection, Option<Bytes>), ReadError> {
    let mut selection = Selection::empty(view, request)?;
    let has_more = selection.add_ascending(view, bytes_max)?;
    selection.decide_caching(view, range_keys);

    let next_key = has_more.then(|| selection.request.range_end.clone());
    Ok((selection, next_key))
}

fn limit(request: &pb::RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(limit) => limit,
    }
}

/// Visits the keys that pass the filters. The records' `bytes` are those of the response. If only
/// keys are wanted, the last argument of `visit` is the lease.
fn scan(
    view: &View,
    request: &pb::RangeRequest,
    at: i64,
    mut visit: impl FnMut(&[u8], Record, i64) -> bool,
) -> Result<(), ReadError> {
    let read_lease = |record: Record| Ok(view.values(&[record.revision()], at, false)?[0].lease);
    let span = Span::new(&request.key, &request.range_end);

    let mut result = Ok(());
    view.visit(span, at, |key, mut record, indexed_lease| {
        if !range::passes_filters(request, record.create, record.main) {
            return true;
        }
        if !request.keys_only {
            return visit(key, record, 0);
        }

        match indexed_lease.map_or_else(|| read_lease(record), Ok) {
            Ok(lease) => {
                let numbers = record.without_value(Bytes::new(), lease).encoded_len();
                record.bytes = (numbers + field_bytes(key.len())) as u32;
                visit(key, record, lease)
            }
            Err(error) => {
                result = Err(error);
                false
            }
        }
    });
    result
}

fn sorted(view: &View, request: &pb::RangeRequest, at: i64) -> Result<Vec<Record>, ReadError> {
    let (mut records, cut) = (Vec::new(), range::store_limit(request));
    scan(view, request, at, |_, record, _| {
        records.push(record);
        records.len() != cut
    })?;
    let field: fn(&Record) -> i64 = match target(request) {
        SortTarget::Version => |record| record.version,
        SortTarget::Create => |record| record.create,
        SortTarget::Mod => |record| record.main,
        SortTarget::Key | SortTarget::Value => {
            records.reverse();
            return Ok(records);
        }
    };
    if descends(request) {
        records.sort_by_key(|record| Reverse(field(record)));
    } else {
        records.sort_by_key(field);
    }
    Ok(records)
}

/// The size of a field with a length and a tag of one byte.
pub(crate) fn field_bytes(content: usize) -> usize {
    1 + encoded_len_varint(content as u64) + content
}

impl Selection {
    fn empty(view: &View, request: &pb::RangeRequest) -> Result<Self, MvccError> {
        Ok(Self {
            at: view.read_revision(request.revision)?,
            count: 0,
            bytes: 0,
            largest_bytes: 0,
            request: request.clone(),
            keys: Keys::Ascending(0),
            is_cached: false,
        })
    }

    /// Adds keys up to the request's limit, and after the first up to `bytes_max`. Returns whether
    /// the range has more.
    fn add_ascending(&mut self, view: &View, bytes_max: u64) -> Result<bool, ReadError> {
        let (request, mut has_more) = (self.request.clone(), false);
        scan(view, &request, self.at, |key, record, _| {
            let bytes = self.bytes + field_bytes(record.bytes as usize) as u64;
            has_more = self.count == limit(&request) || (self.count > 0 && bytes > bytes_max);
            if has_more {
                // No further key may take the place of one that a compaction drops.
                self.request.range_end = Bytes::copy_from_slice(key);
            } else {
                self.add(record.bytes as usize);
            }
            !has_more
        })?;
        self.keys = Keys::Ascending(self.count);
        Ok(has_more)
    }

    fn decide_caching(&mut self, view: &View, range_keys: i64) {
        self.is_cached =
            self.at == view.revision() && is_worth_caching(self.bytes, self.count, range_keys);
    }

    fn add(&mut self, encoded_bytes: usize) {
        self.count += 1;
        self.largest_bytes = self.largest_bytes.max(encoded_bytes);
        self.bytes += field_bytes(encoded_bytes) as u64;
    }

    /// Appends the next keys to `out` as the repeated `field`, until they have reached `bytes_max`.
    /// Returns false if none were left. `view` is no older than the one on which the keys were
    /// selected. Blocking.
    pub(crate) fn read(
        &mut self,
        view: &View,
        field: u32,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, ReadError> {
        let mut bytes = 0;
        let mut has_room_after = |more: usize| {
            bytes += field_bytes(more);
            bytes < bytes_max
        };
        let (mut kvs, mut records) = (Vec::new(), Vec::new());
        match &mut self.keys {
            Keys::Ascending(0) => {}
            Keys::Ascending(left) => {
                let mut next = None;
                scan(view, &self.request, self.at, |key, record, lease| {
                    if self.request.keys_only {
                        kvs.push(record.without_value(Bytes::copy_from_slice(key), lease));
                    } else {
                        records.push(record.revision());
                    }
                    *left -= 1;
                    let goes_on = has_room_after(record.bytes as usize) && *left > 0;
                    if !goes_on {
                        next = Some([key, b"\0"].concat());
                    }
                    goes_on
                })?;

                // The range ends before its last key only if a compaction has dropped some.
                let compact_revision = view.compact_revision();
                let next = next.ok_or(MvccError::Compacted { compact_revision })?;
                self.request.key = next.into();
            }
            Keys::Sorted(sorted) => {
                for record in sorted {
                    records.push(record.revision());
                    // Keys alone are read from whole records, which may be far larger.
                    if self.request.keys_only {
                        let read = view.values(&std::mem::take(&mut records), self.at, false)?;
                        for kv in read {
                            let key = Bytes::copy_from_slice(&kv.key);
                            kvs.push(record.without_value(key, kv.lease));
                        }
                    }
                    if !has_room_after(record.bytes as usize) {
                        break;
                    }
                }
            }
            Keys::Read(read) => {
                for kv in read {
                    let has_room = has_room_after(kv.encoded_len());
                    kvs.push(kv);
                    if !has_room {
                        break;
                    }
                }
            }
        }

        out.reserve_exact(bytes);
        if records.is_empty() {
            message::encode_repeated(field, &kvs, out);
        } else if self.is_cached {
            message::encode_repeated(field, &view.values(&records, self.at, true)?, out);
        } else {
            view.encode_values(field, &records, self.at, out)?;
        }
        Ok(bytes > 0)
    }
}
