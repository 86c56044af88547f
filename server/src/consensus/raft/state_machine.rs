//! Implements openraft's state machine: passes committed entries to `apply` in log order.
//!
//! A Raft snapshot is only a marker: the position up to which the database is flushed. Its bytes
//! are produced on demand (`snapshot/` for a member, `rpc/maintenance/snapshot.rs` for a client).
//!
//! Not here: what a request does (`apply`), deletion of WAL segments (`ballast_storage::wal`).
//!
//! etcd: the apply loop of server/etcdserver/server.go.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::Landmark;
use ballast_storage::activity::WorkingThread;
use ballast_storage::error::Cause;
use ballast_storage::mvcc::{IncomingSnapshot, InstallOptions, Store};
use ballast_storage::schema::{Table, meta};
use ballast_storage::{LogPosition, assert_in_tests};
use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StoredMembership};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::consensus::raft::entry::{
    LogId, PeerNode, Reply, Stored, TypeConfig, decode_stored, encode_stored, log_id, position,
};
use crate::consensus::raft::failure::{End, StateError, StopSignal};
use crate::consensus::raft::forward::{ForwardedProposals, request_id};
use crate::consensus::raft::landmarks::Landmarks;
use crate::consensus::raft::log::LogStore;
use crate::consensus::raft::log::placeholders::Resolver;
use crate::consensus::raft::observe::ApplyObserver;
use crate::runtime::clock;
use crate::runtime::tasks::blocking;
use crate::state::apply::{Apply, GroupMember};
use crate::verdict::revisions::{Point, Revisions};

/// Watchers are notified, and the thread's other tasks run, after this many entries or this time,
/// even if more entries are ready.
pub(super) const SETTLE_ENTRIES: u32 = 64;
const SETTLE_TIME: Duration = Duration::from_millis(5);

/// The data behind a snapshot marker.
#[derive(Clone, Debug)]
pub enum SnapshotData {
    /// This member's own database, which is read when the snapshot is sent.
    Engine,
    /// A snapshot received from the leader. Installing it takes it out.
    Received(Arc<Mutex<Option<IncomingSnapshot>>>),
}

impl SnapshotData {
    pub fn received(receiving: IncomingSnapshot) -> Self {
        Self::Received(Arc::new(Mutex::new(Some(receiving))))
    }
}

type Snapshot = SnapshotOf<TypeConfig, SnapshotData>;

/// Time for the snapshot reply to reach the leader before this process restarts.
const RESTART_DELAY: Duration = Duration::from_millis(200);

/// The handle to openraft. Clones share it.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The replica, as openraft sees it.
#[derive(Debug)]
pub struct StateMachine {
    store: Arc<Store>,
    resolver: Resolver,
    apply: Arc<dyn Apply>,
    observer: Arc<dyn ApplyObserver>,
    /// The callers that wait for proposals forwarded to the leader.
    forwarded: Arc<ForwardedProposals>,
    membership: Stored,
    current: Arc<Mutex<Option<SnapshotMetaOf<TypeConfig>>>>,
    /// Publishes the applied index.
    applied: watch::Sender<u64>,
    applying: Arc<WorkingThread>,
    revisions: Arc<Mutex<Revisions>>,
    landmarks: Arc<Landmarks>,
    last_entry: Landmark,
    stop: StopSignal,
    /// A snapshot was installed, so the state in memory is obsolete.
    superseded: bool,
}

impl StateMachine {
    pub(crate) fn new(
        store: Arc<Store>,
        log: LogStore,
        apply: Arc<dyn Apply>,
        observer: Arc<dyn ApplyObserver>,
        forwarded: Arc<ForwardedProposals>,
        landmarks: Arc<Landmarks>,
        stop: StopSignal,
    ) -> Result<Self, StateError> {
        let membership = store
            .table(Table::Meta)?
            .into_iter()
            .find(|(name, _)| name == meta::RAFT_MEMBERSHIP)
            .map(|(_, bytes)| decode_stored(&bytes))
            .transpose()?
            .unwrap_or_default();

        let (at, revision) = (store.applied(), store.view().revision());
        let mut revisions = Revisions::default();
        for Landmark {
            index, revision, ..
        } in landmarks.get()
        {
            revisions.record(Point { index, revision });
        }
        let index = at.index;
        revisions.record(Point { index, revision });
        let last_entry = Landmark {
            term: at.term,
            index,
            revision,
            request_id: 0,
        };
        landmarks.record(last_entry, last_entry);

        Ok(Self {
            store,
            resolver: Resolver::new(log),
            apply,
            observer,
            forwarded,
            membership,
            current: Arc::default(),
            applied: watch::Sender::new(index),
            applying: Arc::default(),
            revisions: Arc::new(Mutex::new(revisions)),
            landmarks,
            last_entry,
            stop,
            superseded: false,
        })
    }

    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// The thread that applies entries, while one does.
    pub(crate) fn applying(&self) -> Arc<WorkingThread> {
        Arc::clone(&self.applying)
    }

    pub(crate) fn revisions(&self) -> Arc<Mutex<Revisions>> {
        Arc::clone(&self.revisions)
    }

    fn record_entry(&mut self, at: LogPosition, request_id: u64, reply: &Reply) {
        let revision = match &reply.0 {
            Some(applied) => applied.revision,
            None => self.store.view().revision(),
        };
        let index = at.index;
        self.revisions.lock().record(Point { index, revision });

        let entry = Landmark {
            term: at.term,
            index,
            revision,
            request_id,
        };
        let previous = std::mem::replace(&mut self.last_entry, entry);
        self.landmarks.record(previous, entry);
    }

    /// Waits for the committer on a blocking thread, because this one also handles heartbeats and
    /// votes.
    async fn wait_for_room(&self) -> io::Result<()> {
        // First release the watchers and reads that wait for entries already applied.
        self.apply.finish_batch();
        self.applied.send_modify(|_| ());
        let store = Arc::clone(&self.store);
        blocking(move || store.wait_for_room()).await
    }

    async fn apply_entries(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    ) -> io::Result<()> {
        if self.superseded {
            std::future::pending::<()>().await;
        }

        let mut last = None;
        let (mut unsettled, mut settled_at) = (0, clock::now());
        while let Some(next) = entries.next().await {
            let next =
                next.and_then(|(entry, responder)| Ok((self.resolver.resolve(entry)?, responder)));
            let (entry, responder) = match next {
                Ok(next) => next,
                Err(error) => {
                    self.apply.finish_batch();
                    return Err(error);
                }
            };
            if !self.store.has_room() {
                self.wait_for_room().await?;
            }

            let at = position(&entry.log_id);
            let mut request = None;
            let reply = match entry.payload {
                EntryPayload::Blank => {
                    self.apply.apply_empty(at);
                    Reply(None)
                }
                EntryPayload::Normal(command) => {
                    let mut apply = || self.apply.apply(at, &command.0);
                    let applied = self.observer.around(&command.0, &mut apply);
                    request = Some(command.0);
                    Reply(Some(applied))
                }
                EntryPayload::Membership(membership) => {
                    self.apply_membership(at, entry.log_id, membership);
                    Reply(None)
                }
            };
            assert_in_tests!(
                self.store.applied() == at,
                "apply moves the position to {at:?}"
            );

            self.record_entry(at, request.as_deref().map_or(0, request_id), &reply);
            last = Some(at.index);
            // Update the index before responding, so that the client finds it in Status. Waiters
            // are woken once per batch, below.
            self.applied.send_if_modified(|applied| {
                *applied = at.index;
                false
            });
            match (responder, request, reply) {
                (Some(responder), _, reply) => responder.send(reply),
                (None, Some(request), Reply(Some(applied))) => {
                    self.forwarded.applied(&request, applied);
                }
                _ => {}
            }

            unsettled += 1;
            if unsettled == SETTLE_ENTRIES || clock::now() > settled_at + SETTLE_TIME {
                self.apply.finish_batch();
                tokio::task::yield_now().await;
                (unsettled, settled_at) = (0, clock::now());
            }
        }

        self.apply.finish_batch();
        if let Some(last) = last {
            self.applied.send_replace(last);
        }
        if let Some(error) = self.store.failure() {
            self.stop.set_storage(&error);
            return Err(io::Error::other(error));
        }
        Ok(())
    }

    fn apply_membership(&mut self, at: LogPosition, id: LogId, membership: Membership) {
        self.membership = StoredMembership::new(Some(id), membership);
        let members = group_members(self.membership.membership());
        self.apply
            .apply_membership(at, &members, encode_stored(&self.membership));
    }
}

/// Converts a membership into the types that `apply` uses.
pub(crate) fn group_members(membership: &Membership) -> Vec<GroupMember> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    membership
        .nodes()
        .map(|(id, node)| GroupMember {
            id: MemberId(*id),
            peer_urls: node.urls.clone(),
            is_learner: !node.votes && !voters.contains(id),
        })
        .collect()
}

type Membership = openraft::Membership<u64, PeerNode>;

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Stored), io::Error> {
        Ok((log_id(self.store.applied()), self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // Each poll may be on another thread.
        let thread = Arc::clone(&self.applying);
        let mut applying = pin!(self.apply_entries(entries));
        poll_fn(|cx| {
            let _working = thread.enter();
            applying.as_mut().poll(cx)
        })
        .await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: Arc::clone(&self.store),
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: log_id(self.store.applied()),
                last_membership: self.membership.clone(),
            },
            current: Arc::clone(&self.current),
            stop: self.stop.clone(),
        }
    }

    /// Makes the snapshot the current database. No more entries are applied after that, and the
    /// process restarts to open it.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let SnapshotData::Received(received) = snapshot else {
            return Err(io::Error::other(
                "cannot install a snapshot of this member's own engine",
            ));
        };
        let received = received.lock().take();
        let received =
            received.ok_or_else(|| io::Error::other("the snapshot has already been installed"))?;
        let store = Arc::clone(&self.store);
        let options = InstallOptions {
            applied: meta.last_log_id.as_ref().map_or_default(position),
            membership: encode_stored(&meta.last_membership),
        };
        crate::telemetry::metrics::SNAPSHOTS_APPLYING.inc();
        let installed = blocking(move || store.install(received, &options)).await;
        crate::telemetry::metrics::SNAPSHOTS_APPLYING.dec();
        installed?.map_err(|error| {
            match error.cause() {
                // The damage may be in the received file, and not in this member's data.
                Cause::Damage => self.stop.set(&error),
                _ => self.stop.set_storage(&error),
            }
            io::Error::other(error)
        })?;
        self.superseded = true;
        let stop = self.stop.clone();
        tokio::spawn(async move {
            tokio::time::sleep(RESTART_DELAY).await;
            stop.end(End::RestartRequired);
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.current.lock().clone().map(|meta| Snapshot {
            meta,
            snapshot: SnapshotData::Engine,
        }))
    }
}

/// Builds a snapshot marker by flushing the database up to the position in `meta`.
#[derive(Debug)]
pub struct SnapshotBuilder {
    store: Arc<Store>,
    meta: SnapshotMetaOf<TypeConfig>,
    current: Arc<Mutex<Option<SnapshotMetaOf<TypeConfig>>>>,
    stop: StopSignal,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (sender, flushed) = oneshot::channel();
        self.store.on_flushed(Box::new(move |result| {
            // The receiver is gone when openraft is shutting down.
            let _ = sender.send(result);
        }));
        let flushed = flushed.await.map_err(io::Error::other)?;
        let durable = flushed.map_err(|error| {
            self.stop.set_storage(&error);
            io::Error::other(error)
        })?;
        // The log is purged up to the marker, so the marker must not be ahead of the database.
        if log_id(durable) < self.meta.last_log_id {
            return Err(io::Error::other(
                "the database was not flushed up to the applied index",
            ));
        }
        *self.current.lock() = Some(self.meta.clone());
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: SnapshotData::Engine,
        })
    }
}
