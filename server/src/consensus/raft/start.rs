//! Starts Raft on this member: builds each room from the handles that it needs, and runs its tasks.
//!
//! etcd: server/etcdserver/raft.go.

use std::sync::Arc;

use ballast_storage::mvcc::Store;
use tokio_util::sync::CancellationToken;

use crate::consensus::raft::acks::HeartbeatAcks;
use crate::consensus::raft::election::Elections;
use crate::consensus::raft::election::loyalty::Loyalty;
use crate::consensus::raft::election::vote::VoteDelay;
use crate::consensus::raft::failure::raft_error;
use crate::consensus::raft::forward::Forwarder;
use crate::consensus::raft::guards::disk::{DiskGuard, DiskWatch};
use crate::consensus::raft::guards::files::FileGuard;
use crate::consensus::raft::guards::{copy, inbound, stalled};
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::lifetime::Lifetime;
use crate::consensus::raft::members::MemberChanges;
use crate::consensus::raft::network::transport::Transport;
use crate::consensus::raft::open::{Parts, open_parts};
use crate::consensus::raft::read::Reads;
use crate::consensus::raft::read::lease::LeaseReads;
use crate::consensus::raft::replication::Replication;
use crate::consensus::raft::replication::install::Installer;
use crate::consensus::raft::replication::propose::Proposer;
use crate::consensus::raft::replication::purge::{Purger, Retention};
use crate::consensus::raft::replication::receive::Follower;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::state_machine::Raft;
use crate::consensus::raft::timeouts::{PROMISE_MAX, lease_duration};
use crate::consensus::raft::transfer::Transfers;
use crate::consensus::raft::{RaftNode, RaftOptions, StartError, role};
use crate::state::apply::Apply;

impl RaftNode {
    /// Opens the log, initializes a new cluster from the founders if needed, and starts Raft.
    /// Returns once the log is recovered, without waiting for a leader.
    pub async fn start(
        options: RaftOptions,
        store: Arc<Store>,
        apply: Arc<dyn Apply>,
    ) -> Result<Arc<Self>, StartError> {
        let parts = open_parts(&options, &store, apply).await?;
        Self::start_on(parts, options, store).await
    }

    /// The second half of [`Self::start`], for a caller that first examines the opened log.
    // Long because it shows in one place what each room gets.
    #[expect(
        clippy::default_trait_access,
        reason = "a room's state is its own business"
    )]
    pub(crate) async fn start_on(
        parts: Parts,
        options: RaftOptions,
        store: Arc<Store>,
    ) -> Result<Arc<Self>, StartError> {
        let (log, guards, stop) = (parts.view, parts.guards, parts.stop);
        let (peers, timeouts) = (&options.peers, options.timeouts());
        let (acks, stopping) = (HeartbeatAcks::default(), CancellationToken::new());
        if let Some(origin) = guards.origin.get() {
            peers.announce_origin(origin.digest);
        }

        // openraft, on its network, log and state machine.
        let transport = Arc::new(Transport {
            peers: Arc::clone(peers),
            store: Arc::clone(&store),
            log: log.clone(),
            revisions: parts.machine.revisions(),
            landmarks: Arc::clone(&parts.landmarks),
            origin: Arc::clone(&guards.origin),
            heartbeat_acks: acks.clone(),
            started_with_data: guards.initial.started_with_data,
            election: timeouts.election,
            stop: stop.clone(),
            snapshots: Default::default(),
            log_cutoff: Default::default(),
            heartbeats_allowed: Default::default(),
            append_streams: Default::default(),
            acknowledged: Default::default(),
        });
        let config = Arc::new(options.config().validate().map_err(raft_error)?);
        let (network, applying) = (Arc::clone(&transport), parts.machine.applying());
        let raft = Raft::new(
            options.member_id.0,
            config,
            network,
            parts.log.clone(),
            parts.machine,
        );
        let raft = raft.await.map_err(raft_error)?;
        let role_changes = role::signal_changes(&raft);

        // The handles that rooms share.
        let lifetime = Lifetime {
            raft: raft.clone(),
            wal: Arc::clone(&parts.wal),
            stop: stop.clone(),
            stopping: stopping.clone(),
        };
        let roster = Roster::new(raft.clone(), log.clone(), Arc::clone(peers));
        let leadership = Arc::new(Leadership::new(
            raft.clone(),
            log.clone(),
            roster.clone(),
            acks.clone(),
            timeouts,
            stopping.clone(),
        ));
        let transfers = Transfers::new(
            raft.clone(),
            roster.clone(),
            Arc::clone(&leadership),
            timeouts,
        );
        tokio::spawn(lifetime.clone().stop_with_openraft(role_changes.clone()));
        lifetime.spawn(Arc::clone(&leadership).follow_openraft(role_changes.clone()));

        // The guards that watch a running member.
        let files = FileGuard::new(Arc::clone(&parts.wal), Arc::clone(&store), roster.clone());
        let disk = Arc::new(DiskGuard::new(log.clone(), Arc::new(files)));
        let disk_watch = DiskWatch {
            disk: Arc::clone(&disk),
            writes: parts.log,
            store: Arc::clone(&store),
            applying,
            roster: roster.clone(),
            transfers: transfers.clone(),
            timeouts,
        };
        lifetime.spawn(disk_watch.run());
        lifetime.spawn(Arc::clone(&disk.files).watch());
        lifetime.spawn(inbound::watch(roster.clone(), transfers.clone()));
        lifetime.spawn(stalled::watch(
            roster.clone(),
            Arc::clone(&leadership),
            transfers.clone(),
            timeouts.election,
        ));
        lifetime.spawn(copy::watch_for_original(roster.clone(), stop.clone()));

        let loyalty = Arc::new(Loyalty::new(log.clone(), Arc::clone(&leadership), timeouts));
        let elections = Arc::new(Elections {
            raft: raft.clone(),
            log: log.clone(),
            roster: roster.clone(),
            leadership: Arc::clone(&leadership),
            transport: Arc::clone(&transport),
            timeouts,
            history: Arc::clone(&guards.history),
            initial: Arc::clone(&guards.initial),
            loyalty: Arc::clone(&loyalty),
            vote_delay: VoteDelay::new(parts.has_run, PROMISE_MAX),
            round: Default::default(),
        });
        tokio::spawn(Arc::clone(&elections).keep_pace(role_changes, stopping.clone()));

        let lease = lease_duration(timeouts.promise);
        let reads = Arc::new(Reads {
            raft: raft.clone(),
            log: log.clone(),
            roster: roster.clone(),
            leadership: Arc::clone(&leadership),
            acks,
            request_timeout: timeouts.request,
            stopping: stopping.clone(),
            barrier: Default::default(),
            lease: LeaseReads::new(options.lease_reads.then_some(lease)),
        });
        tokio::spawn(Arc::clone(&reads).run());

        let replication = Replication {
            proposer: Arc::new(Proposer {
                raft: raft.clone(),
                log: log.clone(),
                leadership: Arc::clone(&leadership),
                disk: Arc::clone(&disk),
                forwarder: Forwarder::new(Arc::clone(peers), parts.forwarded),
                member_id: options.member_id,
                request_timeout: timeouts.request,
                stop: stop.clone(),
                stopping: stopping.clone(),
            }),
            follower: Arc::new(Follower {
                raft: raft.clone(),
                log: log.clone(),
                loyalty,
                guards: Arc::clone(&guards),
                member_id: options.member_id,
                promise: timeouts.promise,
                stop,
                stopping,
                unrelayed: Default::default(),
            }),
            installer: Installer {
                raft: raft.clone(),
                guards: Arc::clone(&guards),
                landmarks: Arc::clone(&parts.landmarks),
                path: options.snapshot_path.clone(),
            },
            purger: Arc::new(Purger {
                raft: raft.clone(),
                wal: parts.wal,
                snapshots: transport.snapshots.clone(),
                log_cutoff: transport.log_cutoff.clone(),
                retention: Retention::of(&options),
                election_timeout: timeouts.election,
            }),
            transport,
        };
        lifetime.spawn(Arc::clone(&replication.follower).relay_heartbeats());
        lifetime.spawn(Arc::clone(&replication.purger).purge_regularly(store, log.applied()));
        lifetime.spawn(async move { parts.landmarks.store_changes().await });

        let members = Arc::new(MemberChanges {
            raft,
            log: log.clone(),
            roster: roster.clone(),
            leadership: Arc::clone(&leadership),
            timeouts,
            lock: Default::default(),
        });
        lifetime.spawn(Arc::clone(&members).promote_pending_voters());

        elections.stand_if_only_voter().await.map_err(raft_error)?;
        Ok(Arc::new(Self {
            elections,
            reads,
            replication,
            members,
            guards,
            disk,
            log,
            roster,
            leadership,
            transfers,
            lifetime,
        }))
    }
}
