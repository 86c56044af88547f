//! Transfers a snapshot from the leader to a follower that needs entries that were purged.
//!
//!     leader:    pin the store -> send the head (position, membership) -> send pages in chunks
//!     follower:  verify chunks, write a new database -> openraft accepts it -> publish -> restart
//!
//! A member that knows only format 0 gets the file sequentially, as a client does.
//!
//! Promises: neither side holds the file in memory, and both yield the CPU to client requests. An
//! incomplete snapshot is discarded. The leader keeps its log during the transfer and for a while
//! after, so that the follower can continue from the snapshot.
//!
//! The restart rebuilds the index, leases and watchers from the new database. Clients reconnect.
//!
//! etcd: server/etcdserver/api/rafthttp/snapshot_sender.go, snapshotHandler in http.go, and the
//! inflightSnapshots of the server.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ballast_api::ballastpeerpb as pb;
use ballast_api::ballastpeerpb::snapshot_part::Holds;
use ballast_storage::background::Throttle;
use ballast_storage::mvcc::{IncomingSnapshot, PageStream, Pages, Store};
use ballast_storage::{LogPosition, StorageError};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotMetaOf;
use openraft::storage::Snapshot;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::raft::command::{TypeConfig, Vote, decode_stored, log_id};
use crate::raft::node::RaftNode;
use crate::raft::state_machine::Content;
use crate::raft::wire;
use crate::spool::{self, GivenUp};
use crate::tasks::{Aside, blocking};

/// Format 0: the file from start to end, followed by its SHA-256.
const FRONT_TO_BACK: u32 = 0;
/// The newest format that this release sends and accepts; it supports all earlier ones. Format 1
/// sends pages in checksummed chunks, with the two meta pages last.
pub(crate) const FORMAT: u32 = 1;
const PIECE_BYTES: usize = 256 << 10;
/// Chunks read ahead: from the disk on the sender, from the connection on the receiver.
const PIECES_AHEAD: usize = 8;
/// If the follower takes no chunk for this long, the sender releases the database pages it holds.
const ROOM_MAX: Duration = Duration::from_secs(1);
const SHA_BYTES: u64 = 32;
/// How long the log is kept after a snapshot was delivered (etcd: releaseDelayAfterSnapshot).
const KEEP_LOG: Duration = Duration::from_secs(30);
const ENDED_STEP: Duration = Duration::from_millis(100);
/// How long a follower that has received every part may take to install the snapshot.
const INSTALL_MAX: Duration = Duration::from_mins(10);

/// The snapshots that this member is sending. They delay the purge of the log.
#[derive(Clone, Debug)]
pub(crate) struct Sending {
    under_way: Arc<AtomicUsize>,
    takers: watch::Sender<BTreeSet<u64>>,
}

impl Default for Sending {
    fn default() -> Self {
        Self {
            under_way: Arc::default(),
            takers: watch::channel(BTreeSet::new()).0,
        }
    }
}

impl Sending {
    pub(crate) fn any(&self) -> bool {
        self.under_way.load(Ordering::Acquire) > 0
    }

    /// Marks `member` as receiving a snapshot until the guard is dropped.
    pub(crate) fn to(&self, member: u64) -> Taking {
        self.takers.send_modify(|takers| {
            takers.insert(member);
        });
        Taking {
            takers: self.takers.clone(),
            member,
        }
    }

    /// Waits until `member` is not receiving a snapshot, or until `at_most` has passed.
    pub(crate) async fn taken_by(&self, member: u64, at_most: Duration) {
        let mut takers = self.takers.subscribe();
        let taken = takers.wait_for(|takers| !takers.contains(&member));
        let _ = tokio::time::timeout(at_most, taken).await;
    }

    /// Waits until no snapshot holds the log.
    pub(crate) async fn ended(&self) {
        while self.any() {
            tokio::time::sleep(ENDED_STEP).await;
        }
    }

    pub(crate) fn begin(&self) -> OnItsWay {
        self.under_way.fetch_add(1, Ordering::AcqRel);
        OnItsWay(Arc::clone(&self.under_way))
    }
}

/// See [`Sending::mark_receiver`].
pub(crate) struct Taking {
    takers: watch::Sender<BTreeSet<u64>>,
    member: u64,
}

impl Drop for Taking {
    fn drop(&mut self) {
        self.takers.send_modify(|takers| {
            takers.remove(&self.member);
        });
    }
}

/// Delays the purge of the log until dropped. A snapshot that keeps failing, for example on a full
/// follower disk, does not delay it between attempts.
pub(crate) struct OnItsWay(Arc<AtomicUsize>);

impl OnItsWay {
    /// Keeps the log for a while longer, so that the follower can continue from the snapshot.
    pub(crate) fn arrived(self) {
        tokio::spawn(async move {
            tokio::time::sleep(KEEP_LOG).await;
            drop(self);
        });
    }
}

impl Drop for OnItsWay {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Streams a snapshot of the current store, for a member that supports formats up to `known`.
pub(crate) fn parts(
    store: Arc<Store>,
    vote: pb::Vote,
    known: u32,
) -> mpsc::Receiver<pb::SnapshotPart> {
    let (sender, parts) = mpsc::channel(PIECES_AHEAD);
    tokio::spawn(async move {
        let read = if known == FRONT_TO_BACK {
            read_file(store, vote, &sender).await
        } else {
            read_pages(store, vote, &sender).await
        };
        if let Err(error) = read {
            tracing::error!(%error, "failed to read the database for a peer snapshot; check the disk");
            // The receiver sees a truncated stream.
            crate::fatal::stop_if_damaged(&error);
        }
    });
    parts
}

/// Drives the relay, and returns only when the transfer has failed or timed out.
pub(crate) async fn given_up(relayed: impl Future<Output = Result<(), GivenUp>>) -> Status {
    match relayed.await {
        // If the follower has ended the call, the caller gets the reason from its reply.
        Ok(()) | Err(GivenUp::Gone) => {
            tokio::time::sleep(INSTALL_MAX).await;
            Status::deadline_exceeded("timed out waiting for the member to install the snapshot")
        }
        Err(why) => why.into(),
    }
}

type Parts = mpsc::Sender<pb::SnapshotPart>;

fn head(
    vote: pb::Vote,
    applied: LogPosition,
    membership: Bytes,
    size: u64,
    format: u32,
) -> pb::SnapshotPart {
    let head = pb::SnapshotHead {
        vote: Some(vote),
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

/// Sends the store in format 1. Stops early if the receiver is dropped.
async fn read_pages(store: Arc<Store>, vote: pb::Vote, sender: &Parts) -> Result<(), StorageError> {
    // Runs at normal priority, because it briefly blocks writers.
    let Ok(pages) = blocking(move || store.pages()).await else {
        return Ok(()); // the runtime is shutting down
    };
    let mut pages = pages?;
    let aside = match Aside::new("snapshot") {
        Ok(aside) => aside,
        Err(error) => {
            tracing::error!(%error, "failed to start the thread that sends a snapshot; check the process limits");
            return Ok(());
        }
    };
    let first = head(vote, pages.applied(), pages.membership(), 0, FORMAT);
    if sender.send(first).await.is_err() {
        return Ok(());
    }
    // Each round trip to the thread waits for a core twice, so it reads until the channel is full.
    loop {
        let room = sender.clone().reserve_owned();
        tokio::pin!(room);
        let room = if let Ok(room) = tokio::time::timeout(ROOM_MAX, &mut room).await {
            room
        } else {
            pages.pause();
            room.await
        };
        let Ok(room) = room else { break };
        let read = aside.run(move |throttle| {
            let read = fill(room, &mut pages, throttle);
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
    mut room: mpsc::OwnedPermit<pb::SnapshotPart>,
    pages: &mut PageStream,
    throttle: &mut Throttle,
) -> Result<bool, StorageError> {
    loop {
        throttle.pause();
        let (chunk, holds) = match pages.next_pages(PIECE_BYTES)? {
            Some(Pages::Other(chunk)) => (chunk, Holds::Other),
            Some(Pages::Records(chunk)) => (chunk, Holds::Records),
            Some(Pages::Metas(chunk)) => (chunk, Holds::Metas),
            None => return Ok(false),
        };
        let sender = room.send(pb::SnapshotPart {
            head: None,
            crc: crc32c::crc32c(&chunk),
            chunk,
            holds: holds.into(),
        });
        match sender.try_reserve_owned() {
            Ok(more) => room = more,
            Err(_) => return Ok(true),
        }
    }
}

/// Sends the store in format 0. Stops early if the receiver is dropped.
async fn read_file(store: Arc<Store>, vote: pb::Vote, sender: &Parts) -> Result<(), StorageError> {
    let wanted = sender.clone();
    // An error means that the runtime is shutting down, and None that the receiver was dropped.
    let Ok(made) = blocking(move || store.snapshot(&|| !wanted.is_closed())).await else {
        return Ok(());
    };
    let Some(mut stream) = made? else {
        return Ok(());
    };
    let (applied, membership) = (stream.applied(), stream.membership());
    let mut part = head(vote, applied, membership, stream.size(), FRONT_TO_BACK);
    while sender.send(part).await.is_ok() {
        let read = blocking(move || {
            let chunk = stream.next_chunk(PIECE_BYTES);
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

fn broken(why: impl std::fmt::Display) -> Status {
    Status::aborted(format!("failed to receive the snapshot: {why}"))
}

impl RaftNode {
    /// Streams a snapshot for `ballast rebuild`, and keeps the log so that the rebuilt member can
    /// continue from it.
    pub fn snapshot_for_rebuild(
        &self,
        store: Arc<Store>,
        known: u32,
    ) -> impl Stream<Item = Result<pb::SnapshotPart, Status>> + Send + use<> {
        let on_its_way = self.sending.begin();
        let parts = parts(Arc::clone(&store), pb::Vote::default(), known);
        let (parts, relayed) = spool::relay(store, parts);
        tokio::spawn(async move {
            match relayed.await {
                Ok(()) => on_its_way.arrived(),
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
        from: u64,
        parts: S,
    ) -> Result<pb::SnapshotReply, Status>
    where
        S: Stream<Item = Result<pb::SnapshotPart, Status>> + Send,
    {
        futures::pin_mut!(parts);
        let first = parts.next().await.ok_or_else(|| broken("it is empty"))??;
        let head = first.head.ok_or_else(|| broken("it has no head"))?;
        check_format(&head)?;
        let vote = wire::vote_in(head.vote).map_err(broken)?;
        let applied = head.applied.unwrap_or_default();
        let applied = LogPosition {
            term: applied.term,
            index: applied.index,
        };
        check_of_the_leader(applied, &vote)?;
        self.check_snapshot(&head)?;
        tracing::info!(
            remote_peer_id = %format!("{from:x}"),
            incoming_snapshot_index = applied.index,
            format = head.format,
            "receiving database snapshot"
        );
        let receiving = receive(store, &self.snapshot_path, head.clone(), parts).await?;
        let last_membership = decode_stored(&head.membership).map_err(broken)?;
        let snapshot = Snapshot {
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: log_id(applied),
                last_membership,
            },
            snapshot: Content::received(receiving),
        };
        let answer = self
            .raft()
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(pb::SnapshotReply {
            vote: Some(wire::vote_out(&answer.vote)),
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
fn check_of_the_leader(applied: LogPosition, vote: &Vote) -> Result<(), Status> {
    if applied.term <= vote.leader_id.term {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "the snapshot reaches term {}, but its sender is the leader of term {}",
        applied.term, vote.leader_id.term
    )))
}

type Arrived = Result<pb::SnapshotPart, Status>;

/// A snapshot that is being received.
struct Incoming {
    receiving: IncomingSnapshot,
    whole: Whole,
}

/// The state that verifies that a snapshot is complete, by format.
enum Whole {
    /// The file is followed by its SHA-256.
    File {
        sha: Sha256,
        /// Bytes of the file still to come.
        left: u64,
        trailer: Vec<u8>,
    },
    /// The chunk with the meta pages is the last.
    Pages { ended: bool },
}

impl Incoming {
    /// Blocking.
    fn new(store: &Store, file: &Path, head: &pb::SnapshotHead) -> Result<Self, StorageError> {
        let (receiving, whole) = if head.format == FRONT_TO_BACK {
            let whole = Whole::File {
                sha: Sha256::new(),
                left: head.size,
                trailer: Vec::new(),
            };
            (store.receive(file)?, whole)
        } else {
            let whole = Whole::Pages { ended: false };
            (store.receive_pages(file)?, whole)
        };
        Ok(Self { receiving, whole })
    }

    /// Writes `first` and the parts already queued after it. Blocking.
    fn take_all(
        &mut self,
        first: Arrived,
        ahead: &mut mpsc::Receiver<Arrived>,
        throttle: &mut Throttle,
    ) -> Result<(), Status> {
        let mut next = Some(first);
        while let Some(part) = next {
            throttle.pause();
            self.take(&part?)?;
            next = ahead.try_recv().ok();
        }
        Ok(())
    }

    /// Blocking.
    fn take(&mut self, part: &pb::SnapshotPart) -> Result<(), Status> {
        let mut chunk = part.chunk.clone();
        match &mut self.whole {
            Whole::File { sha, left, trailer } => {
                let missing = usize::try_from(*left).unwrap_or(usize::MAX);
                let body = chunk.split_to(chunk.len().min(missing));
                *left -= body.len() as u64;
                sha.update(&body);
                trailer.extend_from_slice(&chunk);
                if trailer.len() as u64 > SHA_BYTES {
                    return Err(broken("it is longer than its declared size"));
                }
                self.receiving.take(&body).map_err(broken)
            }
            Whole::Pages { ended } => {
                if *ended {
                    return Err(broken("data follows the last chunk"));
                }
                if crc32c::crc32c(&chunk) != part.crc {
                    return Err(broken("chunk checksum mismatch"));
                }
                let pages = match part.holds() {
                    Holds::Other => Pages::Other(chunk),
                    Holds::Records => Pages::Records(chunk),
                    Holds::Metas => {
                        *ended = true;
                        Pages::Metas(chunk)
                    }
                };
                self.receiving.take_pages(&pages).map_err(broken)
            }
        }
    }

    fn finish(self) -> Result<IncomingSnapshot, Status> {
        match self.whole {
            Whole::File { sha, left, trailer } => {
                if left > 0 || trailer.len() as u64 != SHA_BYTES {
                    return Err(broken(format!("{left} bytes are missing")));
                }
                if sha.finalize()[..] != trailer[..] {
                    return Err(broken("SHA-256 mismatch"));
                }
            }
            Whole::Pages { ended: false } => return Err(broken("the last chunk is missing")),
            Whole::Pages { ended: true } => {}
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
    let aside = Aside::new("install").map_err(broken)?;
    let (store, file) = (Arc::clone(store), file.to_owned());
    let begun = aside
        .run(move |_| Incoming::new(&store, &file, &head))
        .await;
    let mut incoming = begun
        .map_err(broken)?
        .map_err(|error| Status::unavailable(error.to_string()))?;
    // Read from the connection while earlier parts are written, so that network and disk overlap.
    let (sender, ahead) = mpsc::channel(PIECES_AHEAD);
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
            let taken = aside.run(move |throttle| {
                let taken = incoming.take_all(part, &mut ahead, throttle);
                (incoming, ahead, taken)
            });
            let taken = taken.await.map_err(broken)?;
            (incoming, ahead) = (taken.0, taken.1);
            taken.2?;
        }
        Ok::<_, Status>(incoming)
    };
    let ((), written) = futures::join!(read, write);
    written?.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ballast_storage::mvcc::InstallOptions;

    use crate::raft::tests::store;

    const VALUES: u64 = 500;

    fn filled(dir: &Path) -> Arc<Store> {
        let store = store(dir);
        for index in 1..=VALUES {
            store.set_log_synced(index);
            let mut txn = store.begin(LogPosition { term: 1, index });
            let key = format!("key-{}", index % 300);
            txn.put(key.into(), vec![7; 2_000].into(), 0).unwrap();
            txn.commit();
        }
        store
    }

    /// The head and the other parts, for a member that supports formats up to `known`.
    async fn sent(store: &Arc<Store>, known: u32) -> (pb::SnapshotHead, Vec<pb::SnapshotPart>) {
        let mut receiver = parts(Arc::clone(store), pb::Vote::default(), known);
        let head = receiver.recv().await.unwrap().head.unwrap();
        let mut all = Vec::new();
        while let Some(part) = receiver.recv().await {
            all.push(part);
        }
        (head, all)
    }

    async fn take(
        to: &Arc<Store>,
        dir: &Path,
        (head, parts): (pb::SnapshotHead, Vec<pb::SnapshotPart>),
    ) -> Result<IncomingSnapshot, Status> {
        let parts = futures::stream::iter(parts.into_iter().map(Ok));
        receive(to, &dir.join("snapshot.received"), head, parts).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_gets_the_newest_format_that_it_knows_and_the_same_store_by_each() {
        let dir = tempfile::tempdir().unwrap();
        let leader = filled(&dir.path().join("leader"));
        for (known, format) in [(0, 0), (1, 1), (9, 1)] {
            let behind = dir.path().join(format!("behind-{known}"));
            let to = store(&behind);
            let sent = sent(&leader, known).await;
            assert_eq!(sent.0.format, format);
            assert_eq!(sent.0.size > 0, format == FRONT_TO_BACK);
            let options = InstallOptions {
                applied: leader.applied(),
                membership: Bytes::new(),
            };
            let received = take(&to, &behind, sent).await.unwrap();
            to.install(received, &options).unwrap();
            to.close().unwrap();
            drop(to);
            let hash = |store: &Store| store.hash_kv(0).unwrap().hash;
            assert_eq!(hash(&store(&behind)), hash(&leader));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_snapshot_that_arrives_keeps_the_log_for_longer() {
        let sending = Sending::default();
        for _ in 0..3 {
            let lost = sending.begin();
            assert!(sending.any());
            drop(lost);
            assert!(!sending.any());
        }
        let begun = tokio::time::Instant::now();
        sending.begin().arrived();
        sending.ended().await;
        assert!(begun.elapsed() >= KEEP_LOG);
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_a_member_goes_on_once_it_takes_no_snapshot() {
        let sending = Sending::default();
        let begun = tokio::time::Instant::now();
        let at_most = Duration::from_secs(5);
        let taking = sending.to(7);
        sending.taken_by(8, at_most).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        sending.taken_by(7, at_most).await;
        assert_eq!(begun.elapsed(), at_most);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(taking);
        });
        sending.taken_by(7, at_most).await;
        assert_eq!(begun.elapsed(), at_most + Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_takes_nothing_or_never_installs_is_given_up() {
        let begun = tokio::time::Instant::now();
        given_up(async { Err(GivenUp::Stalled) }).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        given_up(async { Ok(()) }).await;
        assert_eq!(begun.elapsed(), INSTALL_MAX);
    }

    /// The leader may retry after a broken connection while the first copy is being installed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_that_is_sent_again_leaves_the_one_before_alone() {
        let dir = tempfile::tempdir().unwrap();
        let leader = filled(&dir.path().join("leader"));
        let behind = dir.path().join("behind");
        let to = store(&behind);
        let whole = sent(&leader, 1).await;
        let options = InstallOptions {
            applied: leader.applied(),
            membership: Bytes::new(),
        };
        let first = take(&to, &behind, whole.clone()).await.unwrap();
        let says =
            |again: Result<IncomingSnapshot, Status>| again.unwrap_err().message().to_owned();
        let again = take(&to, &behind, whole.clone()).await;
        assert!(says(again).contains("another snapshot is being received"));
        to.install(first, &options).unwrap();
        let again = take(&to, &behind, whole.clone()).await;
        assert!(says(again).contains("the database has been replaced"));
        to.close().unwrap();
        drop(to);
        let to = store(&behind);
        assert_eq!(to.hash_kv(0).unwrap().hash, leader.hash_kv(0).unwrap().hash);
        // Dropping a received snapshot allows the next one.
        drop(take(&to, &behind, whole.clone()).await.unwrap());
        take(&to, &behind, whole).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_does_not_arrive_as_it_was_sent_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let leader = filled(&dir.path().join("leader"));
        let behind = dir.path().join("behind");
        let to = store(&behind);
        for known in [0, 1] {
            let whole = sent(&leader, known).await;
            let mut flipped = whole.clone();
            let mut chunk = flipped.1[1].chunk.to_vec();
            chunk[5_000] ^= 4;
            flipped.1[1].chunk = chunk.into();
            let mut cut = whole.clone();
            cut.1.pop();
            let mut longer = whole.clone();
            longer.1.push(whole.1[0].clone());
            for (what, sent) in [("flipped", flipped), ("cut", cut), ("longer", longer)] {
                let refused = take(&to, &behind, sent).await;
                let status = refused.expect_err(what);
                let says = status.message();
                assert!(
                    says.contains("failed to receive the snapshot"),
                    "{known}, {what}: {says}"
                );
            }
        }
        assert_eq!(to.view().revision(), 1);
    }
}
