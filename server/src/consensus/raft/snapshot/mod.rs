//! Transfers a snapshot from the leader to a follower that needs entries that were purged.
//!
//!     leader:    pin the store -> send the head (position, membership) -> send pages in chunks
//!     follower:  verify chunks, write a new database -> openraft accepts it -> publish -> restart
//!
//! A member that knows only format 0 gets the file sequentially, as a client does.
//!
//! Promises: neither side holds the file in memory, and each yields the CPU while it has clients.
//! An incomplete snapshot is discarded. The leader keeps its log during the transfer and for a
//! while after, so that the follower can continue from the snapshot.
//!
//! The restart rebuilds the index, leases and watchers from the new database. Clients reconnect,
//! to ports that stay open (`serve/connections/ports.rs`).
//!
//! etcd: server/etcdserver/api/rafthttp/snapshot_sender.go, snapshotHandler in http.go, and the
//! inflightSnapshots of the server.

mod chunk;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb as pb;
use ballast_api::ballastpeerpb::snapshot_part::Holds;
use ballast_storage::background::Throttle;
use ballast_storage::mvcc::{Form, IncomingSnapshot, PageStream, Pages, Store};
use ballast_storage::{LogPosition, StorageError};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotMetaOf;
use openraft::storage::Snapshot;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::consensus::raft::entry::{TypeConfig, Vote, decode_stored, log_id};
use crate::consensus::raft::node::RaftNode;
use crate::consensus::raft::origin;
use crate::consensus::raft::peer::wire;
use crate::consensus::raft::refusals::{self, Role};
use crate::consensus::raft::state_machine::SnapshotData;
use crate::consensus::spool::{self, RelayError};
use crate::runtime::tasks::{BackgroundThread, blocking};

/// Format 0: the file from start to end, followed by its SHA-256.
const FORMAT_SEQUENTIAL: u32 = 0;
/// Format 1 sends pages in checksummed chunks, with the two meta pages last. Format 2 compresses
/// each chunk.
const FORMAT_COMPRESSED: u32 = 2;
/// Format 3 leaves the records in the pages packed, and the follower inherits their dictionaries.
const FORMAT_PACKED: u32 = 3;
/// The newest format that this release sends and accepts; it supports all earlier ones.
pub(crate) const FORMAT: u32 = FORMAT_PACKED;
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks read ahead: from the disk on the sender, from the connection on the receiver.
const CHUNKS_AHEAD_MAX: usize = 8;
const SHA_BYTES: u64 = 32;
/// How long the log is kept after a snapshot was delivered (etcd: releaseDelayAfterSnapshot).
const LOG_RELEASE_DELAY: Duration = Duration::from_secs(30);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a follower that has received every part may take to install the snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(10);

/// The snapshots that this member is sending. They delay the purge of the log.
#[derive(Clone, Debug)]
pub(crate) struct OutgoingSnapshots {
    log_holds: Arc<AtomicUsize>,
    receivers: watch::Sender<BTreeSet<MemberId>>,
}

impl Default for OutgoingSnapshots {
    fn default() -> Self {
        Self {
            log_holds: Arc::default(),
            receivers: watch::channel(BTreeSet::new()).0,
        }
    }
}

impl OutgoingSnapshots {
    pub(crate) fn holds_log(&self) -> bool {
        self.log_holds.load(Ordering::Acquire) > 0
    }

    /// Marks `member` as receiving a snapshot until the guard is dropped.
    pub(crate) fn mark_receiver(&self, member: MemberId) -> ReceiverGuard {
        self.receivers.send_modify(|receivers| {
            receivers.insert(member);
        });
        ReceiverGuard {
            receivers: self.receivers.clone(),
            member,
        }
    }

    /// Waits until `member` is not receiving a snapshot, or until `timeout` has passed.
    pub(crate) async fn wait_until_received(&self, member: MemberId, timeout: Duration) {
        let mut receivers = self.receivers.subscribe();
        let taken = receivers.wait_for(|receivers| !receivers.contains(&member));
        let _ = tokio::time::timeout(timeout, taken).await;
    }

    /// Waits until no snapshot holds the log.
    pub(crate) async fn log_released(&self) {
        while self.holds_log() {
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    pub(crate) fn hold_log(&self) -> LogHold {
        self.log_holds.fetch_add(1, Ordering::AcqRel);
        LogHold(Arc::clone(&self.log_holds))
    }
}

/// See [`OutgoingSnapshots::mark_receiver`].
pub(crate) struct ReceiverGuard {
    receivers: watch::Sender<BTreeSet<MemberId>>,
    member: MemberId,
}

impl Drop for ReceiverGuard {
    fn drop(&mut self) {
        self.receivers.send_modify(|receivers| {
            receivers.remove(&self.member);
        });
    }
}

/// Delays the purge of the log until dropped. A snapshot that keeps failing, for example on a full
/// follower disk, does not delay it between attempts.
pub(crate) struct LogHold(Arc<AtomicUsize>);

impl LogHold {
    /// Keeps the log for a while longer, so that the follower can continue from the snapshot.
    pub(crate) fn release_after_delay(self) {
        tokio::spawn(async move {
            tokio::time::sleep(LOG_RELEASE_DELAY).await;
            drop(self);
        });
    }
}

impl Drop for LogHold {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// What a snapshot says of the member that sends it.
#[derive(Debug, Default)]
pub(crate) struct Sender {
    pub(crate) vote: pb::Vote,
    pub(crate) landmarks: Vec<pb::Landmark>,
    pub(crate) origin: Option<pb::Origin>,
}

/// Streams a snapshot of the current store, for a member that supports formats up to `format_max`.
pub(crate) fn parts(
    store: Arc<Store>,
    from: Sender,
    format_max: u32,
) -> mpsc::Receiver<pb::SnapshotPart> {
    let (sender, parts) = mpsc::channel(CHUNKS_AHEAD_MAX);
    tokio::spawn(async move {
        let read = if format_max == FORMAT_SEQUENTIAL {
            read_file(store, from, &sender).await
        } else {
            read_pages(store, from, format_max.min(FORMAT), &sender).await
        };
        if let Err(error) = read {
            tracing::error!(%error, "failed to read the database for a peer snapshot; check the disk");
            // The receiver sees a truncated stream.
            crate::runtime::fatal::stop_on_storage_error(&error);
        }
    });
    parts
}

/// Drives the relay, and returns only when the transfer has failed or timed out.
pub(crate) async fn wait_for_failure(
    relayed: impl Future<Output = Result<(), RelayError>>,
) -> Status {
    match relayed.await {
        // If the follower has ended the call, the caller gets the reason from its reply.
        Ok(()) | Err(RelayError::Gone) => {
            tokio::time::sleep(INSTALL_TIMEOUT).await;
            Status::deadline_exceeded("timed out waiting for the member to install the snapshot")
        }
        Err(why) => why.into(),
    }
}

type Parts = mpsc::Sender<pb::SnapshotPart>;

fn head(
    from: Sender,
    applied: LogPosition,
    membership: Bytes,
    size: u64,
    format: u32,
) -> pb::SnapshotPart {
    let head = pb::SnapshotHead {
        vote: Some(from.vote),
        landmarks: from.landmarks,
        origin: from.origin,
        applied: Some(pb::LogPosition {
            term: applied.term,
            index: applied.index,
        }),
        membership,
        size,
        format,
    };
    pb::SnapshotPart {
        head: Some(head),
        ..pb::SnapshotPart::default()
    }
}

fn form_of_records(format: u32) -> Form {
    if format >= FORMAT_PACKED {
        Form::Packed
    } else {
        Form::Plain
    }
}

/// Sends the store in format 1 or a later one. Stops early if the receiver is dropped.
async fn read_pages(
    store: Arc<Store>,
    from: Sender,
    format: u32,
    sender: &Parts,
) -> Result<(), StorageError> {
    // Runs at normal priority, because it briefly blocks writers.
    let Ok(pages) = blocking(move || store.pages(form_of_records(format))).await else {
        return Ok(()); // the runtime is shutting down
    };
    let mut pages = pages?;
    let background = match BackgroundThread::new("snapshot") {
        Ok(background) => background,
        Err(error) => {
            tracing::error!(%error, "failed to start the thread that sends a snapshot; check the process limits");
            return Ok(());
        }
    };
    let first = head(from, pages.applied(), pages.membership(), 0, format);
    if sender.send(first).await.is_err() {
        return Ok(());
    }
    // Each round trip to the thread waits for a core twice, so it reads until the channel is full.
    while let Ok(permit) = sender.clone().reserve_owned().await {
        let read = background.run(move |throttle| {
            let read = fill(permit, &mut pages, format, throttle);
            (pages, read)
        });
        let Ok((back, read)) = read.await else { break };
        pages = back;
        if !read? {
            break;
        }
    }
    Ok(())
}

/// Sends chunks until the channel is full or closed. Returns false at the end of the snapshot.
fn fill(
    mut permit: mpsc::OwnedPermit<pb::SnapshotPart>,
    pages: &mut PageStream,
    format: u32,
    throttle: &mut Throttle,
) -> Result<bool, StorageError> {
    loop {
        throttle.pause_if(pages.must_yield());
        let (chunk, holds) = match pages.next_pages(CHUNK_BYTES)? {
            Some(Pages::Other(chunk)) => (chunk, Holds::Other),
            Some(Pages::Records(chunk)) => (chunk, Holds::Records),
            Some(Pages::Metas(chunk)) => (chunk, Holds::Metas),
            Some(Pages::Dictionary(chunk)) => (chunk, Holds::Dictionary),
            None => return Ok(false),
        };
        let chunk = match format {
            FORMAT_COMPRESSED.. => chunk::compress(&chunk),
            _ => chunk,
        };
        let sender = permit.send(pb::SnapshotPart {
            head: None,
            crc: crc32c::crc32c(&chunk),
            chunk,
            holds: holds.into(),
        });
        match sender.try_reserve_owned() {
            Ok(more) => permit = more,
            Err(_) => return Ok(true),
        }
    }
}

/// Sends the store in format 0. Stops early if the receiver is dropped.
async fn read_file(store: Arc<Store>, from: Sender, sender: &Parts) -> Result<(), StorageError> {
    let wanted = sender.clone();
    // An error means that the runtime is shutting down, and None that the receiver was dropped.
    let Ok(made) = blocking(move || store.snapshot(&|| !wanted.is_closed())).await else {
        return Ok(());
    };
    let Some(mut stream) = made? else {
        return Ok(());
    };
    let (applied, membership) = (stream.applied(), stream.membership());
    let mut part = head(from, applied, membership, stream.size(), FORMAT_SEQUENTIAL);
    while sender.send(part).await.is_ok() {
        let read = blocking(move || {
            let chunk = stream.next_chunk(CHUNK_BYTES);
            (stream, chunk)
        });
        let Ok((back, chunk)) = read.await else { break };
        stream = back;
        let Some(chunk) = chunk? else { break };
        part = pb::SnapshotPart {
            chunk,
            ..pb::SnapshotPart::default()
        };
    }
    Ok(())
}

fn receive_error(why: impl std::fmt::Display) -> Status {
    Status::aborted(format!("failed to receive the snapshot: {why}"))
}

impl RaftNode {
    /// Streams a snapshot for `ballast rebuild`, and keeps the log so that the rebuilt member can
    /// continue from it.
    pub fn snapshot_for_rebuild(
        &self,
        store: Arc<Store>,
        format_max: u32,
    ) -> impl Stream<Item = Result<pb::SnapshotPart, Status>> + Send + use<> {
        let log_hold = self.snapshots.hold_log();
        let from = Sender {
            vote: pb::Vote::default(),
            landmarks: self.transport.landmarks.get(),
            origin: self.origin(),
        };
        let parts = parts(Arc::clone(&store), from, format_max);
        let (parts, relayed) = spool::relay(store, parts);
        tokio::spawn(async move {
            match relayed.await {
                Ok(()) => log_hold.release_after_delay(),
                // The receiver sees a truncated stream.
                Err(error) => tracing::warn!(%error, "failed to send a snapshot for a rebuild"),
            }
        });
        ReceiverStream::new(parts).map(Ok)
    }

    /// Receives and installs a snapshot from the leader. The store rejects a second snapshot while
    /// it installs the first, even if the first sender has disconnected.
    pub async fn receive_snapshot<S>(
        self: &Arc<Self>,
        store: &Arc<Store>,
        from: MemberId,
        parts: S,
    ) -> Result<pb::SnapshotReply, Status>
    where
        S: Stream<Item = Result<pb::SnapshotPart, Status>> + Send,
    {
        futures::pin_mut!(parts);
        let first = parts
            .next()
            .await
            .ok_or_else(|| receive_error("it is empty"))??;
        let head = first.head.ok_or_else(|| receive_error("it has no head"))?;
        check_format(&head)?;
        let vote = wire::vote_from_pb(head.vote).map_err(receive_error)?;
        let applied = head.applied.unwrap_or_default();
        let applied = LogPosition {
            term: applied.term,
            index: applied.index,
        };
        check_sender_term(applied, &vote)?;
        self.history.check_snapshot(&head)?;
        tracing::info!(
            remote_peer_id = %from,
            incoming_snapshot_index = applied.index,
            format = head.format,
            "receiving database snapshot"
        );
        let receiving = receive(store, &self.snapshot_path, head.clone(), parts).await?;
        let last_membership = decode_stored(&head.membership).map_err(receive_error)?;
        let snapshot = Snapshot {
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: log_id(applied),
                last_membership,
            },
            snapshot: SnapshotData::received(receiving),
        };

        // The transfer takes long enough for a verdict, or for entries of another leader.
        let digest = head.origin.map(|origin| origin.digest);
        if digest.is_some() {
            self.check_origin(from, digest, Role::Other).await?;
        }
        if !self.refusals().may_lead() {
            return Err(refusals::status("its data is outvoted"));
        }

        let (store, origin) = (Arc::clone(store), head.origin);
        let stored = blocking(move || origin::expect_snapshot(&store, applied.index, origin));
        stored.await?.map_err(receive_error)?;
        let earlier_origin = self.classifier().replace_origin(origin);
        let earlier_snapshot = self.rollback.expect_snapshot(applied.index);
        let answer = self
            .raft()
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if answer.vote == vote {
            self.transport.landmarks.replace(head.landmarks).await;
        } else {
            self.rollback.forget_snapshot(earlier_snapshot);
            self.classifier().replace_origin(earlier_origin);
        }
        Ok(pb::SnapshotReply {
            vote: Some(wire::vote_to_pb(&answer.vote)),
        })
    }
}

/// Rejects a snapshot format that this release does not know.
pub(crate) fn check_format(head: &pb::SnapshotHead) -> Result<(), Status> {
    if head.format <= FORMAT {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the snapshot has format {} and this release knows {FORMAT}: a newer release made it",
        head.format
    )))
}

/// Rejects a snapshot from a later term than its sender's. A leader that was deposed as it began to
/// send may have applied its successor's entries, and openraft panics on such a snapshot.
fn check_sender_term(applied: LogPosition, vote: &Vote) -> Result<(), Status> {
    if applied.term <= vote.leader_id.term {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "the snapshot reaches term {}, but its sender is the leader of term {}",
        applied.term, vote.leader_id.term
    )))
}

type ReceivedPart = Result<pb::SnapshotPart, Status>;

/// A snapshot that is being received.
struct Incoming {
    receiving: IncomingSnapshot,
    verifier: Verifier,
}

/// The state that verifies that a snapshot is complete, by format.
enum Verifier {
    /// The file is followed by its SHA-256.
    File {
        sha: Sha256,
        /// Bytes of the file still to come.
        left: u64,
        trailer: Vec<u8>,
    },
    /// The chunk with the meta pages is the last.
    Pages { ended: bool, is_compressed: bool },
}

impl Incoming {
    /// Blocking.
    fn new(store: &Store, file: &Path, head: &pb::SnapshotHead) -> Result<Self, StorageError> {
        let (receiving, verifier) = if head.format == FORMAT_SEQUENTIAL {
            let verifier = Verifier::File {
                sha: Sha256::new(),
                left: head.size,
                trailer: Vec::new(),
            };
            (store.receive(file)?, verifier)
        } else {
            let verifier = Verifier::Pages {
                ended: false,
                is_compressed: head.format >= FORMAT_COMPRESSED,
            };
            (
                store.receive_pages(file, form_of_records(head.format))?,
                verifier,
            )
        };
        Ok(Self {
            receiving,
            verifier,
        })
    }

    /// Writes `first` and the parts already queued after it. Blocking.
    fn write_queued(
        &mut self,
        first: ReceivedPart,
        ahead: &mut mpsc::Receiver<ReceivedPart>,
        store: &Store,
        throttle: &mut Throttle,
    ) -> Result<(), Status> {
        let mut next = Some(first);
        while let Some(part) = next {
            throttle.pause_if(store.must_yield());
            self.write(&part?)?;
            next = ahead.try_recv().ok();
        }
        Ok(())
    }

    /// Blocking.
    fn write(&mut self, part: &pb::SnapshotPart) -> Result<(), Status> {
        let mut chunk = part.chunk.clone();
        match &mut self.verifier {
            Verifier::File { sha, left, trailer } => {
                let missing = usize::try_from(*left).unwrap_or(usize::MAX);
                let body = chunk.split_to(chunk.len().min(missing));
                *left -= body.len() as u64;
                sha.update(&body);
                trailer.extend_from_slice(&chunk);
                if trailer.len() as u64 > SHA_BYTES {
                    return Err(receive_error("it is longer than its declared size"));
                }
                self.receiving.take(&body).map_err(receive_error)
            }
            Verifier::Pages {
                ended,
                is_compressed,
            } => {
                if *ended {
                    return Err(receive_error("data follows the last chunk"));
                }
                if crc32c::crc32c(&chunk) != part.crc {
                    return Err(receive_error("chunk checksum mismatch"));
                }
                if *is_compressed {
                    chunk = chunk::decompress(&chunk).map_err(receive_error)?;
                }
                let pages = match part.holds() {
                    Holds::Other => Pages::Other(chunk),
                    Holds::Records => Pages::Records(chunk),
                    Holds::Dictionary => Pages::Dictionary(chunk),
                    Holds::Metas => {
                        *ended = true;
                        Pages::Metas(chunk)
                    }
                };
                self.receiving.take_pages(&pages).map_err(receive_error)
            }
        }
    }

    fn finish(self) -> Result<IncomingSnapshot, Status> {
        match self.verifier {
            Verifier::File { sha, left, trailer } => {
                if left > 0 || trailer.len() as u64 != SHA_BYTES {
                    return Err(receive_error(format!("{left} bytes are missing")));
                }
                if sha.finalize()[..] != trailer[..] {
                    return Err(receive_error("SHA-256 mismatch"));
                }
            }
            Verifier::Pages { ended: false, .. } => {
                return Err(receive_error("the last chunk is missing"));
            }
            Verifier::Pages { ended: true, .. } => {}
        }
        Ok(self.receiving)
    }
}

/// Receives the parts that follow the head. Pages that hold no records are kept in `file`.
pub(crate) async fn receive<S>(
    store: &Arc<Store>,
    file: &Path,
    head: pb::SnapshotHead,
    parts: S,
) -> Result<IncomingSnapshot, Status>
where
    S: Stream<Item = Result<pb::SnapshotPart, Status>> + Send,
{
    futures::pin_mut!(parts);
    let background = BackgroundThread::new("install").map_err(receive_error)?;
    let (receiver, file) = (Arc::clone(store), file.to_owned());
    let begun = background
        .run(move |_| Incoming::new(&receiver, &file, &head))
        .await;
    let mut incoming = begun
        .map_err(receive_error)?
        .map_err(|error| Status::unavailable(error.to_string()))?;
    // Read from the connection while earlier parts are written, so that network and disk overlap.
    let (sender, ahead) = mpsc::channel(CHUNKS_AHEAD_MAX);
    let read = async move {
        loop {
            let part = tokio::select! {
                part = parts.next() => part,
                // The write loop has failed.
                () = sender.closed() => return,
            };
            let Some(part) = part else { return };
            if sender.send(part).await.is_err() {
                return;
            }
        }
    };
    let write = async {
        let mut ahead = ahead;
        while let Some(part) = ahead.recv().await {
            let store = Arc::clone(store);
            let taken = background.run(move |throttle| {
                let taken = incoming.write_queued(part, &mut ahead, &store, throttle);
                (incoming, ahead, taken)
            });
            let taken = taken.await.map_err(receive_error)?;
            (incoming, ahead) = (taken.0, taken.1);
            taken.2?;
        }
        Ok::<_, Status>(incoming)
    };
    let ((), written) = futures::join!(read, write);
    written?.finish()
}

#[cfg(test)]
mod tests;
