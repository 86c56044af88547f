//! Encodes the response to a large read piece by piece, as fast as the client takes it.
//!
//!     index --> outline: encoded fields and selections --> task --> one piece --> connection
//!
//! Promises: the pieces are the bytes of the whole response, all from one view, and each ends
//! between two fields. A compaction waits for them as it does for an archiver. If it overtakes
//! them, or if the client stalls, they end early, which the client must be told to retry.

use std::collections::VecDeque;

use ballast_api::etcdserverpb as pb;
use ballast_storage::{MvccError, ReadError};
use bytes::Bytes;
use pb::response_op::Response;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use tokio::sync::mpsc;
use tonic::Status;

use super::budget::Share;
use super::{Context, status};
use crate::apply::selection::Selection;
use crate::net::account::{Account, Charge};

/// A piece ends after the key that brings it to this size.
const PIECE_BYTES: usize = 256 << 10;
/// What the budget counts for a response: a piece with a large value, and the stream's send buffer.
pub(super) const HELD_BYTES: u64 = 2 << 20;

/// Field numbers: `RangeResponse.kvs`, `TxnResponse.responses`, and two of `ResponseOp`.
const KVS: u32 = 2;
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_TXN: u32 = 4;

/// A message whose keys have yet to be read.
#[derive(Debug, Default)]
pub(super) struct Outline {
    segments: VecDeque<Segment>,
    bytes: u64,
    keys: usize,
}

#[derive(Debug)]
enum Segment {
    Encoded(Vec<u8>),
    Keys(Box<Selection>),
}

impl Outline {
    pub(super) fn of_range(response: &pb::RangeResponse, selection: Selection) -> Self {
        let mut outline = Self::of(&pb::RangeResponse {
            header: response.header,
            ..Default::default()
        });
        (outline.bytes, outline.keys) = (outline.bytes + selection.bytes, selection.count);
        outline
            .segments
            .push_back(Segment::Keys(Box::new(selection)));
        outline.append(Self::of(&pb::RangeResponse {
            header: None,
            ..response.clone()
        }));
        outline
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
    }

    fn oldest_revision(&self) -> Option<i64> {
        let revision = |segment: &Segment| match segment {
            Segment::Keys(selection) => Some(selection.at),
            Segment::Encoded(_) => None,
        };
        self.segments.iter().filter_map(revision).min()
    }

    /// Blocking.
    fn read_piece(&mut self) -> Result<Bytes, ReadError> {
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(segment) = self.segments.pop_front()
        {
            match segment {
                Segment::Encoded(encoded) => piece.extend_from_slice(&encoded),
                Segment::Keys(mut selection) => {
                    let kvs = selection.read(PIECE_BYTES - piece.len())?;
                    piece.reserve_exact(message::encoded_len_repeated(KVS, &kvs));
                    message::encode_repeated(KVS, &kvs, &mut piece);
                    if !kvs.is_empty() {
                        self.segments.push_front(Segment::Keys(selection));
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
    left: u64,
    read: mpsc::Receiver<(Bytes, Charge)>,
}

impl Pieces {
    /// None after the last piece.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.left == 0 {
            return Ok(None);
        }
        let cut_off = || Status::unavailable("ballast: the response was cut off; read it again");
        let (piece, _charge) = self.read.recv().await.ok_or_else(cut_off)?;
        self.left = (self.left.checked_sub(piece.len() as u64)).ok_or_else(cut_off)?;
        Ok(Some(piece))
    }
}

impl Context {
    /// Starts the task that reads the pieces. It holds `share` until the client has taken the last.
    pub(super) fn read_in_pieces(
        &self,
        mut outline: Outline,
        share: Share,
        account: &Account,
    ) -> Result<Pieces, Status> {
        let (left, keys) = (outline.bytes, outline.keys);
        let bytes = u32::try_from(left).map_err(|_| {
            Status::resource_exhausted(format!(
                "grpc: message too large ({left} bytes); read the keys in pages, with a limit"
            ))
        })?;
        // There is none if a compaction has just passed. A missing record then ends the pieces.
        let cursor = (outline.oldest_revision()).and_then(|at| self.store.cursor(at + 1).ok());
        let (large_ranges, account) = (self.large_ranges.clone(), account.clone());
        let (pieces, read) = mpsc::channel(1);
        tokio::spawn(async move {
            let _cursor = cursor;
            while let Some(Ok(slot)) = share.wait_for_client(pieces.reserve()).await
                && !outline.segments.is_empty()
                && let Ok(_permit) = large_ranges.acquire().await
            {
                match tokio::task::block_in_place(|| outline.read_piece()) {
                    Ok(piece) => {
                        let charge = account.charge_response(piece.len());
                        slot.send((piece, charge));
                    }
                    Err(error) => return report(error),
                }
            }
        });
        Ok(Pieces {
            bytes,
            keys,
            left,
            read,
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
