//! Forwards a follower's proposals to the leader, and matches the results to their callers.
//!
//!     follower --Proposals--> leader          in arrival order, batched
//!     follower <--Refusal---- leader          only for proposals that will never be appended
//!     follower: applied here  -> answered     matched by the id in the request's header
//!
//! Promises: a proposal is sent once. Unless the leader refuses it, the caller gets the result when
//! it is applied here, or times out with the outcome unknown. A proposal that is still queued when
//! the connection breaks counts as refused.
//!
//! etcd: the Propose of a follower in the raft library, and the wait package of the server.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb as pb;
use ballast_api::etcdserverpb::InternalRaftRequest;
use bytes::Bytes;
use parking_lot::Mutex;
use pb::refusal::Reason;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::consensus::peer::{Client, Peers, Purpose};
use crate::state::apply::Applied;

/// Proposals queued for sending. Further callers wait.
const QUEUE_MAX: usize = 1024;
/// The limits of one message.
const BATCH_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The delay after a stream fails, before its unsent proposals are refused.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The outcome of a forwarded proposal.
#[derive(Debug)]
pub(crate) enum Outcome {
    Applied(Applied),
    Refused(Reason),
}

/// The callers that wait for a forwarded proposal, by request id.
#[derive(Debug, Default)]
pub(crate) struct ForwardedProposals {
    by_id: Mutex<HashMap<u64, oneshot::Sender<Outcome>>>,
    /// The size of `by_id`, readable without the lock.
    count: AtomicUsize,
}

/// One caller's registration. Dropping it unregisters the request.
#[derive(Debug)]
pub(crate) struct Registration {
    forwarded: Arc<ForwardedProposals>,
    id: u64,
    outcome: oneshot::Receiver<Outcome>,
}

impl ForwardedProposals {
    pub(crate) fn register(self: &Arc<Self>, id: u64) -> Registration {
        let (sender, outcome) = oneshot::channel();
        if self.by_id.lock().insert(id, sender).is_none() {
            self.count.fetch_add(1, Ordering::AcqRel);
        }
        Registration {
            forwarded: Arc::clone(self),
            id,
            outcome,
        }
    }

    fn take(&self, id: u64) -> Option<oneshot::Sender<Outcome>> {
        let found = self.by_id.lock().remove(&id)?;
        self.count.fetch_sub(1, Ordering::AcqRel);
        Some(found)
    }

    /// Hands the result of an applied request to its caller, if this member forwarded it.
    pub(crate) fn applied(&self, request: &InternalRaftRequest, applied: Applied) {
        if self.count.load(Ordering::Acquire) == 0 {
            return;
        }
        if let Some(waiter) = self.take(request_id(request)) {
            // The caller may have timed out.
            let _ = waiter.send(Outcome::Applied(applied));
        }
    }

    pub(crate) fn refuse(&self, id: u64, reason: Reason) {
        if let Some(waiter) = self.take(id) {
            let _ = waiter.send(Outcome::Refused(reason));
        }
    }
}

impl Registration {
    /// None only when the member is stopping.
    pub(crate) async fn outcome(&mut self) -> Option<Outcome> {
        (&mut self.outcome).await.ok()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.forwarded.take(self.id);
    }
}

pub(crate) fn request_id(request: &InternalRaftRequest) -> u64 {
    request
        .header
        .as_ref()
        .map_or(request.id, |header| header.id)
}

/// Keeps a proposal stream open to the current leader.
#[derive(Debug)]
pub(crate) struct Forwarder {
    peers: Arc<Peers>,
    pub(super) forwarded: Arc<ForwardedProposals>,
    stream: tokio::sync::Mutex<Option<ProposalStream>>,
}

/// An open stream of proposals to one leader.
#[derive(Debug)]
struct ProposalStream {
    leader: MemberId,
    queue: mpsc::Sender<Queued>,
}

#[derive(Debug)]
struct Queued {
    id: u64,
    request: Bytes,
}

impl Forwarder {
    pub(crate) fn new(peers: Arc<Peers>, forwarded: Arc<ForwardedProposals>) -> Self {
        Self {
            peers,
            forwarded,
            stream: tokio::sync::Mutex::default(),
        }
    }

    /// Queues a request for the leader. The caller must have registered it to get the outcome.
    pub(crate) async fn send(&self, leader: MemberId, request: &InternalRaftRequest) {
        let queued = Queued {
            id: request_id(request),
            request: request.encode_to_vec().into(),
        };
        let id = queued.id;
        let Some(queue) = self.queue_to(leader).await else {
            return self.forwarded.refuse(id, Reason::NotLeader);
        };
        if queue.send(queued).await.is_err() {
            self.forwarded.refuse(id, Reason::NotLeader);
        }
    }

    async fn queue_to(&self, leader: MemberId) -> Option<mpsc::Sender<Queued>> {
        let mut stream = self.stream.lock().await;
        if let Some(open) = &*stream
            && open.leader == leader
            && !open.queue.is_closed()
        {
            return Some(open.queue.clone());
        }
        let client = self.peers.client(leader, Purpose::Forward)?;
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        let forwarded = Arc::clone(&self.forwarded);
        let peers = Arc::clone(&self.peers);
        tokio::spawn(async move {
            run_stream(client, queued, &forwarded, &peers, leader).await;
        });
        *stream = Some(ProposalStream {
            leader,
            queue: queue.clone(),
        });
        Some(queue)
    }
}

/// Sends queued proposals until the leader closes the stream or the connection fails.
async fn run_stream(
    mut client: Client,
    queued: mpsc::Receiver<Queued>,
    forwarded: &ForwardedProposals,
    peers: &Peers,
    leader: MemberId,
) {
    let queued = Arc::new(tokio::sync::Mutex::new(queued));
    let requests = futures::stream::unfold(Arc::clone(&queued), |queued| async move {
        let proposals = next_batch(&mut *queued.lock().await).await?;
        Some((pb::Proposals { proposals }, queued))
    });
    let ended = async {
        let mut refusals = client.propose(requests).await?.into_inner();
        while let Some(refusal) = refusals.message().await? {
            forwarded.refuse(refusal.number, refusal.reason());
        }
        Ok::<_, tonic::Status>(())
    };
    if let Err(status) = ended.await {
        peers.record_failure(leader, &status);
        // Without the delay, callers would retry a refused connection in a tight loop.
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
    // The remaining proposals were never sent, so a retry is safe.
    let mut queued = queued.lock().await;
    queued.close();
    while let Some(left) = queued.recv().await {
        forwarded.refuse(left.id, Reason::NotLeader);
    }
}

async fn next_batch(queued: &mut mpsc::Receiver<Queued>) -> Option<Vec<pb::Proposal>> {
    let mut bytes = 0;
    let mut batch = Vec::new();
    let mut next = Some(queued.recv().await?);
    while let Some(proposal) = next {
        bytes += proposal.request.len();
        batch.push(pb::Proposal {
            number: proposal.id,
            request: proposal.request,
        });
        next = if batch.len() < BATCH_MAX && bytes < BATCH_BYTES_MAX {
            queued.try_recv().ok()
        } else {
            None
        };
    }
    Some(batch)
}
