//! Gets the hash that a backup must have from another member than the one that it was taken from.

use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::{WitnessRequest, WitnessResponse};
use ballast_api::ballastpeerpb::HashRequest;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::HashKvResponse;
use rand::seq::SliceRandom as _;
use tonic::Status;

use crate::consensus::peer::Purpose;
use crate::request::Context;
use crate::serve::rpc::maintenance;

/// A member that has yet to apply the revision is asked again this often, after this pause.
const ATTEMPTS_MAX: usize = 20;
const PAUSE: Duration = Duration::from_millis(100);
/// Asks HashKV for the current revision, without finding the stored hash of a compaction.
const CURRENT: i64 = -1;

pub(super) async fn find(
    context: &Context,
    mut request: WitnessRequest,
) -> Result<WitnessResponse, Status> {
    if request.compact_revision == 0 {
        request.compact_revision = context.store.view().compact_revision();
    }
    let peers = context.raft.peers();
    let (mut others, unreachable) = (peers.ids(), peers.unreachable());
    others.retain(|id| *id != context.cluster.member_id && !unreachable.contains(id));
    others.retain(|id| !context.raft.verdict().blames(*id));
    // So that one corrupt member is not the witness of every base.
    others.shuffle(&mut rand::rng());
    for id in others {
        if let Ok(witness) = ask(context, id, request).await {
            return Ok(witness);
        }
    }
    ask(context, context.cluster.member_id, request).await
}

async fn ask(
    context: &Context,
    id: MemberId,
    request: WitnessRequest,
) -> Result<WitnessResponse, Status> {
    let fits = |hash: &HashKvResponse| {
        hash.hash_revision == request.revision && hash.compact_revision >= request.compact_revision
    };
    let mut hash = hash_kv(context, id, request.revision).await;
    for _ in 1..ATTEMPTS_MAX {
        if !hash
            .as_ref()
            .is_err_and(|status| Error::FutureRev.is(status))
        {
            break;
        }
        tokio::time::sleep(PAUSE).await;
        hash = hash_kv(context, id, request.revision).await;
    }
    let mut hash = hash?;
    // At exactly its compact revision, a member answers with the hash from before that compaction.
    if !fits(&hash) {
        hash = hash_kv(context, id, CURRENT).await?;
    }
    if !fits(&hash) {
        return Err(Error::Compacted.into());
    }
    Ok(WitnessResponse {
        member_id: id.0,
        hash: hash.hash,
        compact_revision: hash.compact_revision,
    })
}

async fn hash_kv(context: &Context, id: MemberId, revision: i64) -> Result<HashKvResponse, Status> {
    if id == context.cluster.member_id {
        return maintenance::hash_kv(context, revision).await;
    }
    let client = context.raft.peers().client(id, Purpose::Forward);
    let mut client = client.ok_or(Error::MemberNotFound)?;
    let request = HashRequest {
        revision,
        in_background: false,
    };
    Ok(client.hash_kv(request).await?.into_inner())
}
