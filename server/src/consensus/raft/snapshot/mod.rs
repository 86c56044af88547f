//! Transfers a snapshot from the leader to a follower that needs entries that were purged.
//!
//!     leader:    pin the store -> send the head (position, membership) -> send pages in chunks
//!     follower:  verify chunks, write a new database -> openraft accepts it -> publish -> restart
//!
//! Promises: neither side holds the file in memory, and each yields the CPU while it has clients.
//! An incomplete snapshot is discarded. The leader keeps its log during the transfer and for a
//! while after, so that the follower can continue from the snapshot.
//!
//! The restart rebuilds the index, leases and watchers from the new database. Clients reconnect,
//! to ports that stay open (`serve/connections/ports.rs`).
//!
//! Not here: when a snapshot is sent (`network/transport.rs`) or installed
//! (`replication/install.rs`).
//!
//! etcd: server/etcdserver/api/rafthttp/snapshot_sender.go, snapshotHandler in http.go, and the
//! inflightSnapshots of the server.

mod chunk;

use std::cmp;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb as pb;
use ballast_api::ballastpeerpb::snapshot_part::Holds;
use ballast_storage::background::Throttle;
use ballast_storage::mvcc::{IncomingSnapshot, PageStream, Pages, Store};
use ballast_storage::{LogPosition, StorageError};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use crate::consensus::spool::RelayError;
use crate::runtime::tasks::{BackgroundThread, blocking};

/// The one transfer format that this release sends and accepts (`SnapshotPart` in peer.proto).
pub(crate) const FORMAT: u32 = 3;
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks read ahead: from the disk on the sender, from the connection on the receiver.
const CHUNKS_AHEAD_MAX: usize = 8;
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

/// Streams a snapshot of the current store.
pub(crate) fn parts(store: Arc<Store>, from: Sender) -> mpsc::Receiver<pb::SnapshotPart> {
    let (sender, parts) = mpsc::channel(CHUNKS_AHEAD_MAX);
    tokio::spawn(async move {
        if let Err(error) = read_pages(store, from, &sender).await {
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

fn head(from: Sender, applied: LogPosition, membership: Bytes) -> pb::SnapshotPart {
    let head = pb::SnapshotHead {
        vote: Some(from.vote),
        landmarks: from.landmarks,
        origin: from.origin,
        applied: Some(pb::LogPosition {
            term: applied.term,
            index: applied.index,
        }),
        membership,
        format: FORMAT,
    };
    pb::SnapshotPart {
        head: Some(head),
        ..pb::SnapshotPart::default()
    }
}

/// Stops early if the receiver is dropped.
async fn read_pages(
    store: Arc<Store>,
    from: Sender,
    sender: &mpsc::Sender<pb::SnapshotPart>,
) -> Result<(), StorageError> {
    // Runs at normal priority, because it briefly blocks writers.
    let Ok(pages) = blocking(move || store.pages()).await else {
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
    let first = head(from, pages.applied(), pages.membership());
    if sender.send(first).await.is_err() {
        return Ok(());
    }
    // Each round trip to the thread waits for a core twice, so it reads until the channel is full.
    while let Ok(permit) = sender.clone().reserve_owned().await {
        let read = background.run(move |throttle| {
            let read = fill(permit, &mut pages, throttle);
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
        let chunk = chunk::compress(&chunk);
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

pub(super) fn receive_error(why: impl std::fmt::Display) -> Status {
    Status::aborted(format!("failed to receive the snapshot: {why}"))
}

/// Rejects a snapshot in another format than this release's.
pub(crate) fn check_format(format: u32) -> Result<(), Status> {
    let advice = match format.cmp(&FORMAT) {
        cmp::Ordering::Equal => return Ok(()),
        cmp::Ordering::Less => "its sender is too old; upgrade it",
        cmp::Ordering::Greater => "a newer release made it",
    };
    Err(Status::failed_precondition(format!(
        "the snapshot has format {format} and this release knows {FORMAT}: {advice}"
    )))
}

/// Rejects a receiver that knows formats only up to `format_max`, and so not this release's.
pub(crate) fn check_receiver_format(format_max: u32) -> Result<(), Status> {
    if format_max >= FORMAT {
        return Ok(());
    }
    Err(Status::failed_precondition(
        "the receiver's release is too old for this member's snapshots; upgrade it",
    ))
}

type ReceivedPart = Result<pb::SnapshotPart, Status>;

/// A snapshot that is being received.
struct Incoming {
    receiving: IncomingSnapshot,
    /// The chunk with the meta pages has arrived, which is the last.
    has_ended: bool,
}

impl Incoming {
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
        if self.has_ended {
            return Err(receive_error("data follows the last chunk"));
        }
        if crc32c::crc32c(&part.chunk) != part.crc {
            return Err(receive_error("chunk checksum mismatch"));
        }

        let chunk = chunk::decompress(&part.chunk).map_err(receive_error)?;
        let pages = match part.holds() {
            Holds::Other => Pages::Other(chunk),
            Holds::Records => Pages::Records(chunk),
            Holds::Dictionary => Pages::Dictionary(chunk),
            Holds::Metas => {
                self.has_ended = true;
                Pages::Metas(chunk)
            }
        };
        self.receiving.take_pages(&pages).map_err(receive_error)
    }

    fn finish(self) -> Result<IncomingSnapshot, Status> {
        if !self.has_ended {
            return Err(receive_error("the last chunk is missing"));
        }
        Ok(self.receiving)
    }
}

/// Receives the parts that follow the head. Pages that hold no records are kept in `file`.
pub(crate) async fn receive<S>(
    store: &Arc<Store>,
    file: &Path,
    parts: S,
) -> Result<IncomingSnapshot, Status>
where
    S: Stream<Item = Result<pb::SnapshotPart, Status>> + Send,
{
    futures::pin_mut!(parts);
    let background = BackgroundThread::new("install").map_err(receive_error)?;
    let (receiver, file) = (Arc::clone(store), file.to_owned());
    let begun = background.run(move |_| receiver.receive_pages(&file)).await;
    let receiving = begun
        .map_err(receive_error)?
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let mut incoming = Incoming {
        receiving,
        has_ended: false,
    };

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
