//! A snapshot from the leader to a member that is behind the log.
//!
//!     leader:  pin the store as it is -> head (position, membership), the file's pages in pieces
//!     member:  pieces into a new database, sums compared -> the library takes it -> the database is published -> the process begins anew on it
//!
//! A member of a release before gets the file front to back, as a client does.
//!
//! Promises: neither side holds the file in memory, and both leave the cores to requests; what does not arrive whole counts for nothing. While one is on its way, and a while after, the
//! leader keeps its log, so that the member can go on from where the snapshot ends.
//! Beginning anew is how everything in memory comes to be that of the new database: index, leases, watchers. Clients connect again.
//!
//! etcd: server/etcdserver/api/rafthttp/snapshot_sender.go, snapshotHandler in http.go, and the inflightSnapshots of the server.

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

/// The file front to back and its SHA-256.
const FRONT_TO_BACK: u32 = 0;
/// The newest that this release sends and takes, and it knows all before: pages, the first two last, each piece with a sum.
pub(crate) const FORMAT: u32 = 1;
/// One piece of the file.
const PIECE_BYTES: usize = 256 << 10;
/// Pieces read ahead, of the disk on one side and of the connection on the other.
const PIECES_AHEAD: usize = 8;
/// A member that takes nothing for so long is waited for without holding pages.
const ROOM_MAX: Duration = Duration::from_secs(1);
const SHA_BYTES: u64 = 32;
/// How long the log is kept for a member that has got a snapshot (etcd: releaseDelayAfterSnapshot).
const KEEP_LOG: Duration = Duration::from_secs(30);
const ENDED_STEP: Duration = Duration::from_millis(100);
/// A member that has all parts and does not say for so long that they are installed stands still.
const INSTALL_MAX: Duration = Duration::from_mins(10);

/// Snapshots on their way to others: the log is not purged meanwhile.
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

    /// This member takes one until what is answered is dropped.
    pub(crate) fn to(&self, member: u64) -> Taking {
        self.takers.send_modify(|takers| {
            takers.insert(member);
        });
        Taking {
            takers: self.takers.clone(),
            member,
        }
    }

    /// Waits until this member takes none, but no longer than that.
    pub(crate) async fn taken_by(&self, member: u64, at_most: Duration) {
        let mut takers = self.takers.subscribe();
        let taken = takers.wait_for(|takers| !takers.contains(&member));
        let _ = tokio::time::timeout(at_most, taken).await;
    }

    /// Waits until none is.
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

/// See [`Sending::to`].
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

/// Keeps the log until it is dropped. One that can never be taken, for lack of space on the other disk, holds up no purge between attempts.
pub(crate) struct OnItsWay(Arc<AtomicUsize>);

impl OnItsWay {
    /// The member goes on from there: the log is kept for a while longer.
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

/// The parts of a snapshot of the store as it is now, as they are read, for a member that knows formats up to `known`.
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
            tracing::error!(%error, "cannot make a snapshot for another member");
            // The other side finds it too short.
            crate::fatal::stop_if_damaged(&error);
        }
    });
    parts
}

/// Feeds a member with the parts, and ends when the member is given up.
pub(crate) async fn given_up(relayed: impl Future<Output = Result<(), GivenUp>>) -> Status {
    match relayed.await {
        // When the member has ended the call, its own answer says why.
        Ok(()) | Err(GivenUp::Gone) => {
            tokio::time::sleep(INSTALL_MAX).await;
            Status::deadline_exceeded("the member does not install the snapshot")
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

/// Reads until the end, or until nobody wants any more.
async fn read_pages(store: Arc<Store>, vote: pb::Vote, sender: &Parts) -> Result<(), StorageError> {
    // Not aside: for a moment writers wait for it.
    let Ok(pages) = blocking(move || store.pages()).await else {
        return Ok(()); // the runtime is ending
    };
    let mut pages = pages?;
    let aside = match Aside::new("snapshot") {
        Ok(aside) => aside,
        Err(error) => {
            tracing::error!(%error, "no thread for a snapshot for another member");
            return Ok(());
        }
    };
    let first = head(vote, pages.applied(), pages.membership(), 0, FORMAT);
    if sender.send(first).await.is_err() {
        return Ok(());
    }
    // Each way to that thread and back waits for a core twice: it goes on as long as there is room.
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

/// Reads until there is no room, or nobody wants any more. False at the end.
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

/// The same front to back.
async fn read_file(store: Arc<Store>, vote: pb::Vote, sender: &Parts) -> Result<(), StorageError> {
    let wanted = sender.clone();
    // Nobody wants it any more, or the runtime is ending.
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
    Status::aborted(format!("the snapshot did not arrive whole: {why}"))
}

impl RaftNode {
    /// The parts of a snapshot for a member that is rebuilt. The log stays meanwhile, so that the member can go on from there.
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
                // The other side finds it too short.
                Err(error) => tracing::warn!(%error, "failed to send a snapshot for a rebuild"),
            }
        });
        ReceiverStream::new(parts).map(Ok)
    }

    /// Takes a snapshot of the leader. The store refuses a second one until the first is installed, though its sender may be gone.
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

/// What a newer release sends may mean something else.
pub(crate) fn check_format(head: &pb::SnapshotHead) -> Result<(), Status> {
    if head.format <= FORMAT {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the snapshot has format {} and this release knows {FORMAT}: a newer release made it",
        head.format
    )))
}

/// A leader that lost its office while it began to send may have applied what its successor wrote. The consensus library takes that from the
/// successor only, and ends the process otherwise.
fn check_of_the_leader(applied: LogPosition, vote: &Vote) -> Result<(), Status> {
    if applied.term <= vote.leader_id.term {
        return Ok(());
    }
    Err(Status::aborted(format!(
        "the snapshot goes up to term {}, and its sender leads in term {} only",
        applied.term, vote.leader_id.term
    )))
}

type Arrived = Result<pb::SnapshotPart, Status>;

/// A snapshot as it arrives.
struct Incoming {
    receiving: IncomingSnapshot,
    whole: Whole,
}

/// What says that all has come.
enum Whole {
    /// Behind the file is its SHA-256.
    File {
        sha: Sha256,
        /// Bytes of the file that are missing.
        left: u64,
        trailer: Vec<u8>,
    },
    /// The last piece is known by its kind.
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

    /// This part, and those that have come behind it. Blocking.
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
                    return Err(broken("it is longer than it says"));
                }
                self.receiving.take(&body).map_err(broken)
            }
            Whole::Pages { ended } => {
                if *ended {
                    return Err(broken("it goes on behind its end"));
                }
                if crc32c::crc32c(&chunk) != part.crc {
                    return Err(broken("the sum of a piece is another"));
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
                    return Err(broken("its SHA-256 is another"));
                }
            }
            Whole::Pages { ended: false } => return Err(broken("its end is missing")),
            Whole::Pages { ended: true } => {}
        }
        Ok(self.receiving)
    }
}

/// Takes all parts behind the head. What is no record lies in `file` meanwhile.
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
    // Those that come are read from the connection while the ones before are written, or both sides would take turns.
    let (sender, ahead) = mpsc::channel(PIECES_AHEAD);
    let read = async move {
        loop {
            let part = tokio::select! {
                part = parts.next() => part,
                // The other loop has ended with an error.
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

    /// The head and all parts behind it, for a member that knows formats up to `known`.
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

    /// The leader sends again what it could not send to the end, while what came whole before is still being installed.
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
        // One that is given up leaves room for the next.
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
                    says.contains("did not arrive whole"),
                    "{known}, {what}: {says}"
                );
            }
        }
        assert_eq!(to.view().revision(), 1);
    }
}
