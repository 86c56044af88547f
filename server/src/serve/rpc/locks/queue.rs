//! Queues the contenders for a lock or an election: one key each, ordered by create revision.
//!
//!     name/<lease>  <--watches--  name/<lease>  <--watches--  name/<lease>
//!     holder                      waiter                      waiter
//!
//! Promises: the keys are those of etcd's client libraries, so both kinds of client exclude each
//! other. Requests go through the KV and Lease handlers as the caller's, with all their checks. A
//! release wakes one waiter. A call that fails or is cancelled removes its key.
//!
//! etcd: client/v3/concurrency, run on an in-process client.

use std::sync::Arc;

use ballast_api::LeaseId;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use tonic::{Code, Status};

use crate::request::Context;
use crate::serve::rpc::kv::KvService;
use crate::serve::rpc::lease::LeaseService;
use crate::state::watch::{KeyRange, LocalWatch, WatchEnd};
use crate::transport::caller::Caller;
use crate::transport::net::account::Charge;

/// The TTL of the lease that a request without one is given, as in etcd.
const DEFAULT_TTL_SECS: i64 = 60;
/// A waiting call holds its name in the request, in both ends of the range and in its key.
const NAME_COPIES: usize = 4;

/// One caller's access to the queue of one name.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    pub(super) context: Arc<Context>,
    pub(super) caller: Caller,
    pub(super) keys: KeyRange,
    _charge: Arc<Charge>,
}

/// A contender's key. It is deleted on drop unless the contender has reached the front.
#[derive(Debug)]
pub(super) struct Contender {
    pub(super) key: Bytes,
    pub(super) lease: LeaseId,
    pub(super) create_revision: i64,
    /// The header of the write that queued the contender.
    pub(super) joined: pb::ResponseHeader,
    joined_at_front: bool,
    delete_on_drop: bool,
    queue: Queue,
}

impl Queue {
    pub(super) fn new(context: &Arc<Context>, caller: Caller, name: &[u8]) -> Self {
        // '0' follows '/'.
        let [key, end] = [b"/", b"0"].map(|last| [name, last].concat().into());
        Self {
            context: Arc::clone(context),
            _charge: Arc::new(caller.account.charge(NAME_COPIES * name.len())),
            caller,
            keys: KeyRange { key, end },
        }
    }

    /// Adds a contender. A lease that is already queued keeps its position.
    pub(super) async fn join(
        self,
        lease: Option<LeaseId>,
        value: Bytes,
    ) -> Result<Contender, Status> {
        // A proposal outlives a cancelled call. The task then drops the contender that it created.
        let joined = tokio::spawn(self.write_key(lease, value)).await;
        joined.map_err(|_| Error::Stopped)?
    }

    async fn write_key(self, lease: Option<LeaseId>, value: Bytes) -> Result<Contender, Status> {
        let lease = self.lease_or_default(lease).await?;
        let sign = if lease.0 < 0 { "-" } else { "" };
        let suffix = format!("{sign}{:x}", lease.0.unsigned_abs());
        let key = Bytes::from([&self.keys.key, suffix.as_bytes()].concat());
        // The put is unconditional: its new mod revision protects the key from the cleanup of an
        // earlier, cancelled call with the same lease.
        let put = pb::PutRequest {
            key: key.clone(),
            value,
            lease: lease.0,
            prev_kv: true,
            ..Default::default()
        };
        let first = pb::RangeRequest {
            keys_only: true,
            ..self.by_age(SortOrder::Ascend, 1)
        };
        let txn = pb::TxnRequest {
            success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(first))],
            ..Default::default()
        };
        let written = self.txn(txn).await?;
        let response = |at: usize| written.responses.get(at)?.response.as_ref();
        let (
            Some(joined),
            Some(OpResponse::ResponsePut(put)),
            Some(OpResponse::ResponseRange(first)),
        ) = (written.header, response(0), response(1))
        else {
            return Err(Status::internal("ballast: incomplete transaction response"));
        };
        let earlier = put.prev_kv.as_ref().map(|kv| kv.create_revision);
        let joined_at_front = first.kvs.iter().any(|kv| kv.key == key);
        Ok(Contender {
            key,
            lease,
            create_revision: earlier.unwrap_or(joined.revision),
            joined,
            joined_at_front,
            // Cancelling a repeated call must not release a lock that is already held.
            delete_on_drop: earlier.is_none() || !joined_at_front,
            queue: self,
        })
    }

    /// Returns `lease`, or grants one.
    pub(super) async fn lease_or_default(&self, lease: Option<LeaseId>) -> Result<LeaseId, Status> {
        if let Some(lease) = lease {
            return Ok(lease);
        }
        let request = pb::LeaseGrantRequest {
            ttl: DEFAULT_TTL_SECS,
            id: 0,
        };
        let context = Arc::clone(&self.context);
        let granted = LeaseService { context }.grant(&self.caller, request).await;
        Ok(LeaseId(granted.map_err(etcd_code)?.id))
    }

    /// The key at the front at `revision`, or now for 0.
    pub(super) async fn front(
        &self,
        revision: i64,
    ) -> Result<(pb::ResponseHeader, Option<KeyValue>), Status> {
        // This member has applied a given revision, so only a current read needs the leader.
        let request = pb::RangeRequest {
            revision,
            serializable: revision != 0,
            ..self.by_age(SortOrder::Ascend, 1)
        };
        let mut found = self.range(request).await?;
        Ok((found.header.unwrap_or_default(), found.kvs.pop()))
    }

    pub(super) async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        let response = self.kv().txn(&self.caller, request).await;
        response.map_err(etcd_code)?.into_whole().await
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let response = self.kv().range(&self.caller, request).await;
        response.map_err(etcd_code)?.into_whole().await
    }

    fn kv(&self) -> KvService {
        KvService {
            context: Arc::clone(&self.context),
        }
    }

    fn by_age(&self, order: SortOrder, limit: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.keys.key.clone(),
            range_end: self.keys.end.clone(),
            sort_target: SortTarget::Create.into(),
            sort_order: order.into(),
            limit,
            ..Default::default()
        }
    }
}

impl Contender {
    /// Waits until all earlier contenders have left, and returns the header of the request that
    /// proved it. Returns `None` as soon as this contender's own key is gone.
    pub(super) async fn reach_front(&mut self) -> Result<Option<pb::ResponseHeader>, Status> {
        let header = if self.joined_at_front {
            Some(self.joined)
        } else {
            self.wait().await?
        };
        self.delete_on_drop = false;
        Ok(header)
    }

    async fn wait(&self) -> Result<Option<pb::ResponseHeader>, Status> {
        let own_and_previous = pb::RangeRequest {
            max_create_revision: self.create_revision,
            keys_only: true,
            ..self.queue.by_age(SortOrder::Descend, 2)
        };
        loop {
            let found = self.queue.range(own_and_previous.clone()).await?;
            let header = found.header.unwrap_or_default();
            let keys = match &found.kvs[..] {
                [own] if own.key == self.key && own.mod_revision == self.joined.revision => {
                    return Ok(Some(header));
                }
                [own] if own.key == self.key => return self.rewrite_key().await,
                [own, previous] if own.key == self.key => [only(own), only(previous)],
                _ => return Ok(None),
            };
            let mut watch = LocalWatch::after(&self.queue.context.hub, header.revision, &keys);
            if matches!(watch.next().await, Err(WatchEnd::Stopped)) {
                return Err(Error::Stopped.into());
            }
        }
    }

    /// Protects the key from the cleanup of a later call with the same lease, which may still fail.
    async fn rewrite_key(&self) -> Result<Option<pb::ResponseHeader>, Status> {
        let put = Op::RequestPut(pb::PutRequest {
            key: self.key.clone(),
            ignore_value: true,
            ignore_lease: true,
            ..Default::default()
        });
        let is_queued = created_at(self.key.clone(), self.create_revision);
        let written = self.queue.txn(conditional(is_queued, put)).await?;
        Ok(written.header.filter(|_| written.succeeded))
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        let (true, Ok(runtime)) = (self.delete_on_drop, tokio::runtime::Handle::try_current())
        else {
            return;
        };
        let (context, lease) = (Arc::clone(&self.queue.context), self.lease);
        let unchanged = pb::Compare {
            key: self.key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(self.joined.revision)),
            ..Default::default()
        };
        let txn = conditional(unchanged, Op::RequestDeleteRange(delete(self.key.clone())));
        // Proposed as the server, because the call may have failed for an expired token.
        runtime.spawn(async move {
            if let Err(status) = context.propose(txn).await {
                tracing::warn!(
                    lease = format!("{:x}", lease.0),
                    error = status.message(),
                    "failed to remove the key of an abandoned lock or campaign"
                );
            }
        });
    }
}

/// The range of this key alone.
pub(super) fn only(kv: &KeyValue) -> KeyRange {
    KeyRange {
        key: kv.key.clone(),
        end: Bytes::new(),
    }
}

pub(super) fn delete(key: Bytes) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key,
        ..Default::default()
    }
}

pub(super) fn created_at(key: Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        key,
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

pub(super) fn conditional(condition: pb::Compare, request: Op) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![condition],
        success: vec![op(request)],
        failure: Vec::new(),
    }
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

/// In etcd these services report the store's errors with code Unknown. Denials keep their code
/// here, so that they are counted and audited like any other.
pub(super) fn etcd_code(status: Status) -> Status {
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated | Code::DeadlineExceeded => status,
        _ if Error::UserEmpty.is(&status) || Error::AuthOldRevision.is(&status) => status,
        _ => Status::unknown(status.message()),
    }
}
