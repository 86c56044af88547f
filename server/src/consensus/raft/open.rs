//! Opens the WAL and the state machine, and checks that they are consistent with each other.
//!
//! etcd: server/etcdserver/bootstrap.go.

use std::sync::Arc;

use ballast_api::etcdserverpb::Member;
use ballast_storage::mvcc::Store;
use ballast_storage::schema::Table;
use ballast_storage::wal::{COPY_ADVICE, Wal, WalEntry};
use ballast_storage::{LogPosition, StorageError};
use prost::Message;

use crate::consensus::raft::entry::{KIND_MEMBERSHIP, PeerNode, single_voter_payload};
use crate::consensus::raft::failure::{StopSignal, raft_error};
use crate::consensus::raft::forward::ForwardedProposals;
use crate::consensus::raft::guards::diverged::HistoryGuard;
use crate::consensus::raft::guards::other_origin::OriginGuard;
use crate::consensus::raft::guards::{DataGuards, initial_state, rolled_back};
use crate::consensus::raft::landmarks::Landmarks;
use crate::consensus::raft::log::LogStore;
use crate::consensus::raft::log::direct::{self_vote, synced};
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::state_machine::StateMachine;
use crate::consensus::raft::{RaftOptions, StartError, origin};
use crate::runtime::tasks::blocking;
use crate::state::apply::Apply;

/// What a member has opened before it starts Raft.
pub(crate) struct Parts {
    pub(super) wal: Arc<Wal>,
    pub(super) log: LogStore,
    pub(super) view: LogView,
    pub(super) machine: StateMachine,
    pub(super) forwarded: Arc<ForwardedProposals>,
    pub(super) landmarks: Arc<Landmarks>,
    pub(super) guards: Arc<DataGuards>,
    pub(super) stop: StopSignal,
    /// The log had entries before this start.
    pub(super) has_run: bool,
}

impl Parts {
    pub(crate) fn origin_guard(&self) -> &OriginGuard {
        &self.guards.origin
    }
}

pub(crate) async fn open_parts(
    options: &RaftOptions,
    store: &Arc<Store>,
    apply: Arc<dyn Apply>,
) -> Result<Parts, StartError> {
    let opening = options.clone();
    let has_entries = store.applied().index > 0;
    let wal = blocking(move || open_wal(&opening, has_entries))
        .await
        .map_err(raft_error)??;
    rolled_back::check_at_start(&wal, options)?;
    align_log_with_snapshot(&wal, store, options).await?;
    check_log_covers_applied(&wal, store, options)?;

    let opened = Arc::clone(store);
    let origin = blocking(move || origin::open(&opened));
    let origin = origin.await.map_err(raft_error)??;

    let has_run = wal.last().index > 0;
    if options.force_alone && has_run {
        force_alone(&wal, store, options).await?;
    }
    initial_state::found(&wal, options).await?;
    let started_with_data = origin::holds_data(store)?;
    if started_with_data {
        initial_state::purge_first_entry(&wal, store, &*apply, options).await?;
    }

    let stop = StopSignal::new();
    let on_failure = stop.clone();
    store.on_failure(Box::new(move |error| on_failure.set_storage(&error)));
    let on_failure = stop.clone();
    wal.on_failure(Box::new(move |error| on_failure.set_storage(&error)));
    let log = LogStore::new(Arc::clone(&wal), Arc::clone(store), stop.clone());
    let observer = Arc::clone(&options.apply_observer);
    let forwarded = Arc::default();
    let landmarks = Landmarks::load(&options.landmarks_path, store.applied().index);
    let landmarks = Arc::new(landmarks);
    let machine = StateMachine::new(
        Arc::clone(store),
        log.clone(),
        apply,
        observer,
        Arc::clone(&forwarded),
        Arc::clone(&landmarks),
        stop.clone(),
    )?;

    let view = LogView::new(log.clone(), machine.applied());
    let (own_id, revisions) = (options.peers.identity.member_id, machine.revisions());
    let history = HistoryGuard::new(own_id, view.clone(), revisions, Arc::clone(&landmarks));
    let guards = DataGuards::new(history, &view, origin, started_with_data, options, &stop);
    Ok(Parts {
        wal,
        log,
        view,
        machine,
        forwarded,
        landmarks,
        guards: Arc::new(guards),
        stop,
        has_run,
    })
}

/// The advice for files that cannot be put back. They may be the store's only copy.
const OTHERWISE: &str = "Otherwise save its data and WAL directories. If other members still serve, \
    remove the member, empty both, and add it again; if it is the only member, restore a backup \
    into a new directory";

fn open_wal(options: &RaftOptions, has_entries: bool) -> Result<Arc<Wal>, StorageError> {
    if has_entries && !Wal::exists(&options.wal_dir)? {
        return Err(StorageError::Damaged {
            path: options.wal_dir.clone(),
            offset: 0,
            what: format!(
                "the database has applied entries, but the write-ahead log is missing. Check --wal-dir and its mount. {OTHERWISE}"
            ),
        });
    }
    // A crash may have left a partly received snapshot. Usually the file does not exist.
    let _ = std::fs::remove_file(&options.snapshot_path);
    Wal::open_on(options.wal(), &*options.runner)
}

/// Appends a membership entry that makes this member the only voter, as if the last leader had sent
/// it. All entries are kept, because this member cannot know which were acknowledged to a client.
/// etcd drops those not known to be committed.
async fn force_alone(wal: &Wal, store: &Store, options: &RaftOptions) -> Result<(), StorageError> {
    let own = store
        .table(Table::Member)?
        .into_iter()
        .find(|(id, _)| id[..] == options.member_id.0.to_be_bytes())
        .and_then(|(_, bytes)| Member::decode(bytes).ok());
    let node = PeerNode::at(own.map_or_default(|member| member.peer_ur_ls));
    let last = wal.last();
    let term = wal
        .vote()
        .map_or(last.term, |vote| vote.term.max(last.term));
    let entry = WalEntry {
        position: LogPosition {
            term,
            index: last.index + 1,
        },
        kind: KIND_MEMBERSHIP,
        payload: single_voter_payload(options.member_id, node),
    };
    tracing::warn!(
        local_member_id = %options.member_id,
        index = entry.position.index,
        "forcing a new cluster with this member only; remove --force-new-cluster before the next start"
    );
    synced(options, "append a membership to", |done| {
        wal.append(vec![entry], done);
    })
    .await
}

/// Opens the log store and the state machine without starting Raft, for openraft's storage suite.
pub async fn open_storage(
    options: &RaftOptions,
    store: &Arc<Store>,
    apply: Arc<dyn Apply>,
) -> Result<(LogStore, StateMachine), StartError> {
    let without_first_entry = RaftOptions {
        founders: None,
        ..options.clone()
    };
    let parts = open_parts(&without_first_entry, store, apply).await?;
    Ok((parts.log, parts.machine))
}

/// Makes the log continue after an installed snapshot, if it ends before the snapshot's index or
/// has a different entry there. The latter happens after `ballast rebuild` on a former leader with
/// entries that were never replicated.
async fn align_log_with_snapshot(
    wal: &Wal,
    store: &Store,
    options: &RaftOptions,
) -> Result<(), StorageError> {
    let last = wal.last();
    let Some(installed) = store.installed()? else {
        return Ok(());
    };
    let differs = wal
        .term_of(installed.index)
        .is_some_and(|term| term != installed.term);
    if !differs && installed.index <= last.index {
        return Ok(());
    }

    // A member of another history may even have committed its entry. The rebuild has given it up.
    if differs {
        let last_kept = installed.index - 1;
        synced(options, "truncate", |done| {
            wal.abandon_after(last_kept, done);
        })
        .await?;
    }

    // A rebuilt member may have missed elections, and must not lead in a term that already had a
    // leader.
    if wal.vote().is_none_or(|vote| vote.term < installed.term) {
        let vote = self_vote(installed.term, options);
        synced(options, "save a vote in", |done| wal.save_vote(vote, done)).await?;
    }

    tracing::info!(
        snapshot_index = installed.index,
        last_index = last.index,
        "resetting the write-ahead log to the installed snapshot"
    );
    synced(options, "purge", |done| wal.purge(installed, done)).await
}

/// Checks that the applied index lies within the log. An entry is synced in the log before it
/// reaches the database, and is in the database before it is purged. A gap means that one of the
/// two lost its tail, or that they do not belong together.
fn check_log_covers_applied(
    wal: &Wal,
    store: &Store,
    options: &RaftOptions,
) -> Result<(), StorageError> {
    let (last, applied) = (wal.last(), store.applied());
    if applied.index > last.index && !options.unsafe_no_fsync {
        return Err(StorageError::Damaged {
            path: options.wal_dir.clone(),
            offset: 0,
            what: format!(
                "the log ends at index {}, but the database has applied index {}: the end of the log is missing; {COPY_ADVICE}",
                last.index, applied.index
            ),
        });
    }
    // This is no damage, for which a supervisor would discard what may be the only copy.
    if applied.index <= last.index && applied.term > last.term {
        return Err(StorageError::Refused {
            path: store.database_path(),
            why: format!(
                "the database does not fit the log: its entry {} has term {}, and the log ends in term {}. Put back the database and the log of \
                 one copy. {OTHERWISE}",
                applied.index, applied.term, last.term
            ),
        });
    }
    // sled treats a corrupt record in its own log as a torn tail, and rolls back to it.
    let purged = wal.purged();
    if applied.index < purged.index {
        return Err(StorageError::Damaged {
            path: store.database_path(),
            offset: 0,
            what: format!(
                "the database has applied index {}, but the log begins after index {}: the end of the database is missing. Put \
                 back a complete copy. {OTHERWISE}",
                applied.index, purged.index
            ),
        });
    }
    Ok(())
}
