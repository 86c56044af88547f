//! Exchanges heartbeats with one member over a long-lived stream.
//!
//! Each ReadIndex round sends a heartbeat, and a separate RPC for each would cost an eighth of the
//! CPU time of linearizable reads.
//!
//! Promises: a follower answers a heartbeat without waiting for its disk, so a slow disk neither
//! unseats the leader nor delays a read.

use std::sync::Arc;

use ballast_api::ballastpeerpb as pb;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::consensus::peer::Client;
use crate::consensus::raft::entry::{TypeConfig, encode_vote, position};
use crate::consensus::raft::node::RaftNode;

type Heartbeat = AppendEntriesRequest<TypeConfig>;

/// A stream on which no heartbeat is in flight.
#[derive(Debug)]
pub(super) struct HeartbeatStream {
    requests: mpsc::Sender<pb::AppendRequest>,
    answers: Streaming<pb::AppendReply>,
}

impl HeartbeatStream {
    /// Sends one request on `open`, or on a new stream. The stream comes back only with the reply,
    /// so a late reply is never taken for that to the next heartbeat.
    pub(super) async fn exchange(
        open: Option<Self>,
        mut client: Client,
        request: pb::AppendRequest,
    ) -> Result<(Self, pb::AppendReply), Status> {
        let ended = || Status::unavailable("the peer closed the heartbeat stream");
        let mut stream = if let Some(open) = open.filter(|it| !it.requests.is_closed()) {
            open.requests.send(request).await.map_err(|_| ended())?;
            open
        } else {
            // The first request goes with the opening, because that saves a round trip.
            let (requests, out) = mpsc::channel(1);
            requests.try_send(request).map_err(|_| ended())?;
            let answers = client.heartbeat(ReceiverStream::new(out)).await?;
            let answers = answers.into_inner();
            Self { requests, answers }
        };
        let reply = stream.answers.message().await?.ok_or_else(ended)?;
        Ok((stream, reply))
    }
}

/// The latest heartbeat that was answered before openraft saw it.
#[derive(Debug, Default)]
pub(in crate::consensus::raft) struct HeartbeatRelay(watch::Sender<Option<Heartbeat>>);

impl RaftNode {
    /// Accepts a heartbeat at once if the log agrees with it. openraft would reply only once all
    /// earlier entries are synced, which no heartbeat needs.
    pub(super) async fn accept_heartbeat(&self, heartbeat: &Heartbeat) -> bool {
        let is_current = self.hear_leader(heartbeat.vote.leader_id.term).await;
        let previous = heartbeat.prev_log_id.as_ref().map(position);
        let agrees = previous.is_none_or(|at| self.wal.term_of(at.index) == Some(at.term));
        if !(is_current && agrees && heartbeat.entries.is_empty()) {
            return false;
        }
        let committed = heartbeat.leader_commit.as_ref().map(position);
        if self.wal.vote() != Some(encode_vote(&heartbeat.vote))
            || committed.is_some_and(|at| at.index > self.log.committed_index())
        {
            self.heartbeat_relay.0.send_replace(Some(heartbeat.clone()));
        }
        true
    }

    /// Tells openraft of a new leader or commit index that a heartbeat has brought.
    pub(in crate::consensus::raft) async fn relay_heartbeats(self: Arc<Self>) {
        let (mut latest, mut stopping) = (self.heartbeat_relay.0.subscribe(), self.stopping());
        latest.mark_changed();
        let relaying = async {
            while latest.changed().await.is_ok() {
                let heartbeat = latest.borrow_and_update().clone();
                if let Some(heartbeat) = heartbeat
                    && self.raft().append_entries(heartbeat).await.is_err()
                {
                    return;
                }
            }
        };
        tokio::select! {
            () = relaying => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }
}
