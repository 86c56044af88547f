//! Encodes the response to a large read piece by piece, as fast as the client takes it.
//!
//!     index --> outline: encoded fields and selections --> task --> one piece --> connection
//!
//! Promises: the pieces are the bytes of the whole response, all from one revision, and each ends
//! between two fields. No index is kept between two pieces. A compaction waits for them as it does
//! for an archiver. If it overtakes them, or if the client stalls, they end early, with an error.

use std::collections::VecDeque;
use std::sync::Arc;

use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::View;
use ballast_storage::{MvccError, ReadError};
use bytes::Bytes;
use futures::future::join;
use pb::response_op::Response;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::admission::budget::Share;
use super::held_body::holding;
use super::{Context, status};
use crate::runtime::threads::spawn_movable;
use crate::state::apply::selection::Selection;
use crate::transport::net::account::{Account, Charge};
use crate::transport::net::last_read::LastRead;

/// A piece ends after the key that brings it to this size. mimalloc gives so large a block a page
/// of its own, which no thread keeps after the block is freed.
const PIECE_BYTES: usize = 520 << 10;
/// One piece is read while another is written.
const UNWRITTEN_PIECES_MAX: u32 = 2;
/// What the budget counts for a response until the sizes of its values are known.
pub(super) const HELD_BYTES: u64 = 2 << 20;

/// Field numbers: of `RangeResponse`, `DeleteRangeResponse` and `TxnResponse`, and two of
/// `ResponseOp`.
pub(crate) const KVS: u32 = 2;
const PREV_KVS: u32 = 3;
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_TXN: u32 = 4;

/// A message whose keys have yet to be read.
#[derive(Debug, Default)]
pub(super) struct Outline {
    segments: VecDeque<Segment>,
    bytes: u64,
    keys: usize,
    /// The size of the largest key with its value.
    largest_bytes: usize,
}

#[derive(Debug)]
enum Segment {
    Encoded(Vec<u8>),
    /// With the number of their field.
    Keys(u32, Box<Selection>),
}

impl Outline {
    pub(super) fn of_range(response: &pb::RangeResponse, selection: Selection) -> Self {
        let mut outline = Self::of(&pb::RangeResponse {
            header: response.header,
            ..Default::default()
        });
        outline.append(Self::of_keys(KVS, selection));
        outline.append(Self::of(&pb::RangeResponse {
            header: None,
            ..response.clone()
        }));
        outline
    }

    pub(super) fn of_delete(response: &pb::DeleteRangeResponse, previous: Selection) -> Self {
        let mut outline = Self::of(response);
        outline.append(Self::of_keys(PREV_KVS, previous));
        outline
    }

    fn of_keys(field: u32, selection: Selection) -> Self {
        Self {
            bytes: selection.bytes,
            keys: selection.count,
            largest_bytes: selection.largest_bytes,
            segments: [Segment::Keys(field, Box::new(selection))].into(),
        }
    }

    /// `selections` has those of the ranges at every depth, in order.
    pub(super) fn of_txn(
        response: &pb::TxnResponse,
        selections: &mut impl Iterator<Item = Selection>,
    ) -> Self {
        let mut outline = Self::of(&pb::TxnResponse {
            header: response.header,
            succeeded: response.succeeded,
            responses: Vec::new(),
        });
        for op in &response.responses {
            let op = match &op.response {
                Some(Response::ResponseRange(range)) => {
                    let selection = selections.next().expect("each range has a selection");
                    Self::of_range(range, selection).into_field(RESPONSE_RANGE)
                }
                Some(Response::ResponseTxn(txn)) => {
                    Self::of_txn(txn, selections).into_field(RESPONSE_TXN)
                }
                _ => Self::of(op),
            };
            outline.append(op.into_field(RESPONSES));
        }
        outline
    }

    fn of(message: &impl Message) -> Self {
        Self::default().after(message.encode_to_vec())
    }

    fn into_field(self, number: u32) -> Self {
        let mut start = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut start);
        encode_varint(self.bytes, &mut start);
        self.after(start)
    }

    fn after(mut self, encoded: Vec<u8>) -> Self {
        self.bytes += encoded.len() as u64;
        self.segments.push_front(Segment::Encoded(encoded));
        self
    }

    fn append(&mut self, mut other: Self) {
        self.segments.append(&mut other.segments);
        self.bytes += other.bytes;
        self.keys += other.keys;
        self.largest_bytes = self.largest_bytes.max(other.largest_bytes);
    }

    /// The most that the unwritten pieces hold.
    pub(super) fn buffer_bytes(&self) -> u64 {
        u64::from(UNWRITTEN_PIECES_MAX) * (PIECE_BYTES + self.largest_bytes) as u64
    }

    fn oldest_revision(&self) -> Option<i64> {
        let revision = |segment: &Segment| match segment {
            Segment::Keys(_, selection) => Some(selection.at),
            Segment::Encoded(_) => None,
        };
        self.segments.iter().filter_map(revision).min()
    }

    /// Blocking.
    fn read_piece(&mut self, view: &View) -> Result<Bytes, ReadError> {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(segment) = self.segments.pop_front()
        {
            match segment {
                Segment::Encoded(encoded) => piece.extend_from_slice(&encoded),
                Segment::Keys(field, mut selection) => {
                    if selection.read(view, field, PIECE_BYTES - piece.len(), &mut piece)? {
                        self.segments.push_front(Segment::Keys(field, selection));
                    }
                }
            }
        }
        Ok(piece.into())
    }
}

/// An encoded message that is still being read.
#[derive(Debug)]
pub struct Pieces {
    pub(crate) bytes: u32,
    pub(super) keys: usize,
    pub(crate) last_read: LastRead,
    left: u64,
    read: mpsc::Receiver<(Bytes, Charge)>,
    /// The error if they end early.
    cut_off: Status,
}

impl Pieces {
    /// None after the last piece.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.left == 0 {
            return Ok(None);
        }
        let cut_off = || self.cut_off.clone();
        let (piece, _charge) = self.read.recv().await.ok_or_else(cut_off)?;
        self.left = (self.left.checked_sub(piece.len() as u64)).ok_or_else(cut_off)?;
        Ok(Some(piece))
    }
}

impl Context {
    /// Starts the task that reads the pieces. It holds `share` until the last is written.
    pub(super) fn read_in_pieces(
        &self,
        mut outline: Outline,
        share: Share,
        account: &Account,
        cut_off: Status,
    ) -> Result<Pieces, Status> {
        let (left, keys) = (outline.bytes, outline.keys);
        let bytes = u32::try_from(left).map_err(|_| {
            Status::resource_exhausted(format!(
                "grpc: message too large ({left} bytes); read the keys in pages, with a limit"
            ))
        })?;
        // There is none if a compaction has just passed. A missing key then ends the pieces.
        let cursor = (outline.oldest_revision()).and_then(|at| self.store.cursor(at + 1).ok());
        let (large_ranges, account) = (self.large_ranges.clone(), account.clone());
        let store = Arc::clone(&self.store);
        let (pieces, read) = mpsc::channel(UNWRITTEN_PIECES_MAX as usize);
        let last_read = LastRead::default();
        let progress = last_read.clone();
        spawn_movable(async move {
            // Each piece holds a permit until the connection has written it, or has dropped it.
            let unwritten = Arc::new(Semaphore::new(UNWRITTEN_PIECES_MAX as usize));
            while !outline.segments.is_empty() {
                let room = join(pieces.reserve(), Arc::clone(&unwritten).acquire_owned());
                let Some((Ok(slot), permit)) = share.wait_for_client(&progress, room).await else {
                    return;
                };
                match large_ranges.run(|| outline.read_piece(&store.view())).await {
                    Ok(piece) => {
                        let charge = account.charge_response(piece.len());
                        slot.send((holding(piece, permit), charge));
                    }
                    Err(error) => return report(error),
                }
            }

            // A piece that was sent after the response had ended is freed only with the channel.
            drop((cursor, pieces));
            let all_written = unwritten.acquire_many(UNWRITTEN_PIECES_MAX);
            share.wait_for_client(&progress, all_written).await;
        });
        Ok(Pieces {
            bytes,
            keys,
            last_read,
            left,
            read,
            cut_off,
        })
    }
}

fn report(error: ReadError) {
    if let ReadError::Mvcc(MvccError::Compacted { compact_revision }) = error {
        tracing::info!(
            compact_revision,
            "a compaction overtook a large response; the client must read it again"
        );
    } else {
        // Stops the member if its data is damaged.
        drop(status::from_read(error));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ballast_storage::LogPosition;
    use ballast_storage::backend::EngineKind;
    use ballast_storage::mvcc::{Compaction, Pace, Store, StoreOptions, WriteTxn};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::state::apply::range;
    use crate::state::apply::selection::select;

    const REVISIONS: i64 = 120;

    fn key(random: &mut StdRng) -> Bytes {
        let number: usize = random.random_range(0..40);
        format!("{number:02}{}", "k".repeat(number % 3 * 100)).into()
    }

    fn request(random: &mut StdRng) -> pb::RangeRequest {
        let mut revision = |one_in| {
            i64::from(random.random_ratio(1, one_in)) * random.random_range(1..=REVISIONS / 2)
        };
        let [revision, min_mod, max_mod, min_create, max_create] =
            [2, 6, 6, 6, 6].map(&mut revision);
        pb::RangeRequest {
            key: key(random),
            range_end: [key(random), "".into(), "\0".into(), "\0".into()]
                [random.random_range(0..4)]
            .clone(),
            limit: random.random_range(-1..12),
            revision,
            sort_order: random.random_range(0..3),
            sort_target: random.random_range(0..5),
            keys_only: random.random_ratio(1, 3),
            count_only: random.random_ratio(1, 10),
            min_mod_revision: min_mod,
            max_mod_revision: max_mod,
            min_create_revision: min_create,
            max_create_revision: max_create,
            serializable: false,
        }
    }

    fn open(dir: &tempfile::TempDir) -> Arc<Store> {
        let store = Store::open(StoreOptions {
            dir: dir.path().join("db"),
            engine: EngineKind::Redb,
            value_cache_bytes: 1 << 20,
            engine_cache_bytes: 1 << 20,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::ZERO,
            batch_interval: Duration::ZERO,
            batch_limit: 1000,
        });
        let store = store.unwrap();
        store.set_log_synced(u64::MAX);
        store
    }

    fn begin(store: &Store) -> WriteTxn<'_> {
        let index = store.applied().index + 1;
        store.begin(LogPosition { term: 1, index })
    }

    fn write(store: &Store, revisions: i64, random: &mut StdRng) {
        for _ in 0..revisions {
            let mut txn = begin(store);
            if random.random_ratio(1, 5) {
                txn.delete_range(&key(random), b"").unwrap();
            }
            let value = vec![random.random_range(0..3); random.random_range(0..300)];
            let lease = random.random_range(0..2);
            txn.put(key(random), value.into(), lease).unwrap();
            drop(txn.commit());
        }
    }

    fn compact(store: &Store) -> Compaction {
        let mut txn = begin(store);
        let compaction = txn.compact(store.view().revision()).unwrap();
        drop(txn.commit());
        compaction
    }

    /// Selects on `view`, and reads small pieces from the newest state of `store`.
    fn read_later(
        store: &Store,
        view: &View,
        request: &pb::RangeRequest,
        random: &mut StdRng,
    ) -> Result<pb::RangeResponse, ReadError> {
        let (mut response, mut selection) = select(view, request, 0)?;
        let bytes = response.encoded_len() as u64 + selection.bytes;
        let mut pieces = Vec::new();
        while selection.read(&store.view(), KVS, random.random_range(1..900), &mut pieces)? {}
        response.merge(&pieces[..]).unwrap();

        let measured = (response.encoded_len() as u64, response.kvs.len());
        assert_eq!((bytes, selection.count), measured, "{request:?}");
        Ok(response)
    }

    #[test]
    fn the_pieces_of_any_range_add_up_to_the_whole_response() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut random) = (open(&dir), StdRng::seed_from_u64(1));
        write(&store, REVISIONS, &mut random);
        let view = store.view();
        for _ in 0..5000 {
            let request = request(&mut random);
            let response = read_later(&store, &view, &request, &mut random).unwrap();
            assert_eq!(
                response,
                range::range(&*view, &request).unwrap(),
                "{request:?}"
            );

            let (without_keys, selection) = select(&view, &request, 0).unwrap();
            let encoded = Outline::of_range(&without_keys, selection).read_piece(&view);
            assert_eq!(encoded.unwrap(), response.encode_to_vec(), "{request:?}");
        }
    }

    #[test]
    fn pieces_keep_their_revision_beside_writes_and_maintenance_or_end_with_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut random) = (open(&dir), StdRng::seed_from_u64(2));
        write(&store, REVISIONS, &mut random);
        let view = store.view();
        let with_answer = |request| (range::range(&*view, &request).unwrap(), request);
        let requests = std::iter::repeat_with(|| request(&mut random));
        let expected: Vec<_> = requests.take(1000).map(with_answer).collect();

        // These are few writes, so that the compaction leaves some of the ranges whole.
        write(&store, REVISIONS / 4, &mut random);
        store.defragment(Pace::Urgent).unwrap();
        for (whole, request) in &expected {
            let read = read_later(&store, &view, request, &mut random);
            assert_eq!(read.unwrap(), *whole, "{request:?}");
        }

        compact(&store).wait().unwrap();
        let (mut complete, mut overtaken) = (0, 0);
        for (whole, request) in &expected {
            // A sort by value is read at once, and then moves on to the newest revision.
            if request.sort_target == pb::range_request::SortTarget::Value as i32 {
                continue;
            }
            match read_later(&store, &view, request, &mut random) {
                Err(ReadError::Mvcc(MvccError::Compacted { .. })) => overtaken += 1,
                read => {
                    assert_eq!(read.unwrap(), *whole, "{request:?}");
                    complete += usize::from(!whole.kvs.is_empty());
                }
            }
        }
        assert!(complete > 10 && overtaken > 10, "{complete}, {overtaken}");
    }
}
