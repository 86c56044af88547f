//! Encodes pending entries as one engine batch, together with their log position.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use prost::Message;

use super::Pending;
use crate::LogPosition;
use crate::backend::Batch;
use crate::revision::Revision;
use crate::schema::{Table, meta};

/// Appends a record's engine key to `out`.
pub fn put_record_key(out: &mut BytesMut, revision: Revision, tombstone: bool) {
    out.put_u8(Table::Key.prefix());
    out.put_slice(&revision.to_bytes());
    if tombstone {
        out.put_u8(b't');
    }
}

pub(super) fn batch_of(entries: &[Arc<Pending>]) -> Batch {
    // One buffer for all encoded records: slices of it are cheaper than an allocation each.
    let records = entries.iter().flat_map(|entry| &entry.records);
    let capacity = records
        .clone()
        .map(|r| r.kv.key.len() + r.kv.value.len() + 64)
        .sum();
    let mut buffer = BytesMut::with_capacity(capacity);
    let mut batch = Batch::default();
    let ops: usize = entries.iter().map(|entry| entry.op_count()).sum();
    // Three more record the position.
    batch.ops.reserve_exact(ops + 3);
    for entry in entries {
        for record in &entry.records {
            put_record_key(&mut buffer, record.revision, record.tombstone);
            let key = buffer.split().freeze();
            record
                .kv
                .encode(&mut buffer)
                .expect("a BytesMut grows as needed");
            batch.ops.push((key, Some(buffer.split().freeze())));
        }
        batch.ops.extend(entry.ops.iter().cloned());
    }
    let last = entries.last().expect("a batch has an entry");
    batch.put(
        Table::Meta.key(meta::APPLIED),
        encode_position(last.position),
    );
    batch.put(
        Table::Meta.key(meta::CURRENT_REVISION),
        last.revision.to_be_bytes().to_vec(),
    );
    batch.put(
        Table::Meta.key(meta::LIVE_BYTES),
        last.live_bytes.to_be_bytes().to_vec(),
    );
    batch
}

/// Encodes the value of [`meta::APPLIED`]: index, then term.
pub fn encode_position(position: LogPosition) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    out.extend_from_slice(&position.index.to_be_bytes());
    out.extend_from_slice(&position.term.to_be_bytes());
    out
}

/// The inverse of [`encode_position`]; None if the length is wrong.
pub fn decode_position(bytes: &[u8]) -> Option<LogPosition> {
    let bytes: &[u8; 16] = bytes.try_into().ok()?;
    let (index, term) = bytes.split_at(8);
    Some(LogPosition {
        index: u64::from_be_bytes(index.try_into().ok()?),
        term: u64::from_be_bytes(term.try_into().ok()?),
    })
}
