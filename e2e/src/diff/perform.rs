//! Sends one operation to a server and normalizes the response into text for comparison.
//!
//! Promises: the text omits cluster and member ids, Raft terms and indexes, sizes, ports, a lease's
//! remaining time, the value of Hash, the bytes of a snapshot (whose checksum is verified), and how
//! a stream is split into messages. It includes everything else, and errors with code and message.
//! `Unavailable` is a failure of the run and is not compared.
//!
//! Not here: watches (`watch`) and the expected responses (`model`).

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;
use pb::response_op::Response as Inner;
use sha2::Digest as _;
use tokio_stream::StreamExt as _;
use tonic::{Response, Status};

use super::empty_end::{EmptyEnd, Kv};
use super::op::Op;
use super::watch::{self, Plan};
use crate::servers::store_server::Client;
use crate::wait;

/// After this time a short lease may have expired, so its revocation may fail.
const SHORT_LEASE_LIFETIME: Duration = Duration::from_millis(1_500);
/// How long to wait for a background compaction.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const SHA256_BYTES: usize = 32;

/// A normalized response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub text: String,
    /// The gRPC error code, or empty on success.
    pub code: String,
}

impl Answer {
    pub fn refused(status: &Status) -> Self {
        Self {
            text: format!("{:?}: {}", status.code(), status.message()),
            code: format!("{:?}", status.code()),
        }
    }

    pub fn text(text: String) -> Self {
        Self {
            text,
            code: String::new(),
        }
    }

    /// Whether this is `expected`, except that some keys without a value have no lease. etcd 3.7
    /// leaves the lease out of a range with `keys_only`.
    pub fn lacks_only_leases_of(&self, expected: &Self) -> bool {
        const BEFORE_LEASE: &str = r#"value: b"", lease: "#;
        let found: Vec<&str> = self.text.split(BEFORE_LEASE).collect();
        let expected: Vec<&str> = expected.text.split(BEFORE_LEASE).collect();

        // Each part but the first begins with a lease.
        let matches = |(found, expected): (&&str, &&str)| {
            let after_lease =
                expected.trim_start_matches(|letter| matches!(letter, '-' | '0'..='9'));
            found == expected || found.strip_prefix('0') == Some(after_lease)
        };
        found.len() == expected.len() && found.iter().zip(&expected).all(matches)
    }
}

/// A response that can clear the fields in which correct servers may differ.
pub trait Comparable: Debug {
    fn normalize(&mut self);
}

pub fn answered<T: Comparable>(mut response: T) -> Answer {
    response.normalize();
    Answer::text(format!("{response:?}"))
}

fn answer<T: Comparable>(result: Result<Response<T>, Status>) -> Result<Answer> {
    match result {
        Ok(response) => Ok(answered(response.into_inner())),
        Err(status) => refusal(&status),
    }
}

fn refusal(status: &Status) -> Result<Answer> {
    if status.code() == tonic::Code::Unavailable {
        bail!("unavailable: {}", status.message());
    }
    Ok(Answer::refused(status))
}

/// Sends one operation. For a watch, `plan` says which responses to wait for.
pub async fn perform(client: &Client, op: &Op, plan: &Plan) -> Result<Answer> {
    let Client {
        mut kv,
        mut lease,
        mut maintenance,
        mut cluster,
        ..
    } = client.clone();
    match op.clone() {
        Op::Range(request) => answer(kv.range(request).await),
        Op::RangeStream(request) => match kv.range_stream(request).await {
            Ok(stream) => range_stream(stream.into_inner()).await,
            Err(status) => refusal(&status),
        },
        Op::Put(request) => answer(kv.put(request).await),
        Op::Delete(request) => answer(kv.delete_range(request).await),
        Op::Txn(request) => answer(kv.txn(request).await),
        Op::EmptyEnd(request) => with_empty_end(client, request).await,
        Op::Compact(request) => {
            let answer = answer(kv.compact(request).await)?;
            if answer.code.is_empty() && !request.physical {
                wait_compacted(client, request.revision).await?;
            }
            Ok(answer)
        }
        Op::Grant(request) => answer(lease.lease_grant(request).await),
        Op::ShortLease(request) => short_lease(client, request).await,
        Op::Revoke(request) => answer(lease.lease_revoke(request).await),
        Op::KeepAlive(ids) => keep_alive(client, ids).await,
        Op::TimeToLive(request) => answer(lease.lease_time_to_live(request).await),
        Op::Leases => answer(lease.lease_leases(pb::LeaseLeasesRequest {}).await),
        Op::HashKv(request) => answer(maintenance.hash_kv(request).await),
        Op::Hash => answer(maintenance.hash(pb::HashRequest {}).await),
        Op::Status => answer(maintenance.status(pb::StatusRequest {}).await),
        Op::Alarms(request) => answer(maintenance.alarm(request).await),
        Op::Snapshot => snapshot(client).await,
        Op::Defragment => answer(maintenance.defragment(pb::DefragmentRequest {}).await),
        Op::Members(request) => answer(cluster.member_list(request).await),
        Op::Downgrade(version) => answer(
            maintenance
                .downgrade(pb::DowngradeRequest {
                    action: DowngradeAction::Validate.into(),
                    version,
                })
                .await,
        ),
        Op::Watch(steps) => watch::perform(client, &steps, plan).await,
        Op::Restart { .. } => bail!("a restart is not a request"),
    }
}

async fn with_empty_end(client: &Client, request: EmptyEnd) -> Result<Answer> {
    let kv = Kv::over(client.channel.clone()).await?;
    match request {
        EmptyEnd::Range(request) => answer::<pb::RangeResponse>(kv.call("Range", request).await),
        EmptyEnd::RangeStream(request) => match kv.range_stream(request).await {
            Ok(stream) => range_stream(stream.into_inner()).await,
            Err(status) => refusal(&status),
        },
        EmptyEnd::Delete(request) => {
            answer::<pb::DeleteRangeResponse>(kv.call("DeleteRange", request).await)
        }
        EmptyEnd::Txn(request) => answer::<pb::TxnResponse>(kv.call("Txn", request).await),
    }
}

/// Waits for a background compaction. Once that is done, HashKV at its revision returns the stored
/// hash, which carries the previous compact revision.
async fn wait_compacted(client: &Client, revision: i64) -> Result<()> {
    let end = wait::now() + COMPACTION_TIMEOUT;
    while wait::now() < end {
        let response = client
            .maintenance
            .clone()
            .hash_kv(pb::HashKvRequest { revision })
            .await?
            .into_inner();
        if response.compact_revision != revision {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("the compaction at {revision} did not end within {COMPACTION_TIMEOUT:?}")
}

/// Joins the chunks of a stream, and checks that only the last has a header, `more` or a count.
async fn range_stream(mut parts: tonic::Streaming<pb::RangeStreamResponse>) -> Result<Answer> {
    let mut whole: Option<pb::RangeResponse> = None;
    while let Some(part) = parts.next().await {
        let part = match part {
            Ok(part) => part.range_response.unwrap_or_default(),
            Err(status) => return refusal(&status),
        };
        whole = Some(match whole {
            None => part,
            Some(before) => {
                if before.header.is_some() || before.more || before.count != 0 {
                    bail!("a chunk follows the one with the header");
                }
                pb::RangeResponse {
                    kvs: before.kvs.into_iter().chain(part.kvs).collect(),
                    ..part
                }
            }
        });
    }
    Ok(answered(whole.context("the range stream is empty")?))
}

async fn short_lease(client: &Client, request: pb::LeaseGrantRequest) -> Result<Answer> {
    let started = wait::now();
    let granted = answer(client.lease.clone().lease_grant(request).await)?;
    let revoke = pb::LeaseRevokeRequest { id: request.id };
    let revoked = answer(client.lease.clone().lease_revoke(revoke).await)?;
    let slow = started.elapsed() > SHORT_LEASE_LIFETIME;
    if !revoked.code.is_empty() && !slow {
        bail!("a lease just granted cannot be revoked: {}", revoked.text);
    }
    Ok(granted)
}

async fn keep_alive(client: &Client, ids: Vec<i64>) -> Result<Answer> {
    let count = ids.len();
    let requests = tokio_stream::iter(ids.into_iter().map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut answers = match client.lease.clone().lease_keep_alive(requests).await {
        Ok(answers) => answers.into_inner(),
        Err(status) => return refusal(&status),
    };
    let mut texts = Vec::new();
    while let Some(response) = answers.next().await {
        texts.push(answer(response.map(Response::new))?.text);
    }
    if texts.len() != count {
        bail!("{count} keepalives were answered {} times", texts.len());
    }
    Ok(Answer::text(texts.join("\n    ")))
}

/// Reads a snapshot. Checks `remaining_bytes`, and that the last message is the SHA-256 of the
/// data.
async fn snapshot(client: &Client) -> Result<Answer> {
    let request = pb::SnapshotRequest {};
    let mut maintenance = client.maintenance.clone();
    let mut messages = match maintenance.snapshot(request).await {
        Ok(messages) => messages.into_inner(),
        Err(status) => return refusal(&status),
    };
    let mut hash = sha2::Sha256::new();
    let mut before: Option<pb::SnapshotResponse> = None;
    let mut total = None;
    while let Some(message) = messages.next().await {
        let message = message?;
        if let Some(data) = before.replace(message) {
            hash.update(&data.blob);
            let whole = data.remaining_bytes + data.blob.len() as u64;
            if total.is_some_and(|total| total != whole) {
                bail!("the bytes remaining do not add up: {whole} instead of {total:?}");
            }
            total = Some(data.remaining_bytes);
            if data.header.is_some() {
                bail!("a snapshot message has a header");
            }
        }
    }
    let last = before.context("the snapshot stream is empty")?;
    if total != Some(0) || last.blob.len() != SHA256_BYTES || last.blob != hash.finalize()[..] {
        bail!("the last message is not the hash of {total:?} remaining bytes: {last:?}");
    }
    Ok(snapshot_text(&last))
}

/// Describes a snapshot by its last message.
pub fn snapshot_text(last: &pb::SnapshotResponse) -> Answer {
    Answer::text(format!(
        "a snapshot, version {:?}, {} remain, header {:?}",
        last.version, last.remaining_bytes, last.header
    ))
}

fn header(header: &mut Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        (header.cluster_id, header.member_id, header.raft_term) = (0, 0, 0);
        // etcd sends it from 3.8 on.
        header.leader_id = 0;
    }
}

macro_rules! comparable {
    ($($response:ty $(, |$it:ident| $normalize:expr)?;)*) => {
        $(impl Comparable for $response {
            fn normalize(&mut self) {
                header(&mut self.header);
                $(let $it = self; $normalize;)?
            }
        })*
    };
}

comparable! {
    pb::RangeResponse;
    pb::PutResponse;
    pb::DeleteRangeResponse;
    pb::TxnResponse, |it| for inner in &mut it.responses {
        match &mut inner.response {
            Some(Inner::ResponseRange(inner)) => inner.normalize(),
            Some(Inner::ResponsePut(inner)) => inner.normalize(),
            Some(Inner::ResponseDeleteRange(inner)) => inner.normalize(),
            Some(Inner::ResponseTxn(inner)) => inner.normalize(),
            None => {}
        }
    };
    pb::CompactionResponse;
    pb::LeaseGrantResponse;
    pb::LeaseRevokeResponse;
    pb::LeaseKeepAliveResponse;
    // The remaining TTL depends on timing, and etcd returns the keys in no fixed order.
    pb::LeaseTimeToLiveResponse, |it| {
        it.ttl = it.ttl.min(0);
        it.keys.sort();
    };
    // etcd orders leases by expiry.
    pb::LeaseLeasesResponse, |it| it.leases.sort_by_key(|lease| lease.id);
    pb::HashKvResponse;
    pb::HashResponse, |it| it.hash = 0;
    pb::StatusResponse, |it| {
        it.db_size = it.db_size.min(1);
        it.db_size_in_use = it.db_size_in_use.min(1);
        it.leader = it.leader.min(1);
        (it.raft_index, it.raft_term, it.raft_applied_index) = (0, 0, 0);
    };
    pb::AlarmResponse, |it| for alarm in &mut it.alarms {
        alarm.member_id = 0;
    };
    pb::DefragmentResponse;
    pb::MemberListResponse, |it| for member in &mut it.members {
        member.id = member.id.min(1);
        for url in member.peer_ur_ls.iter_mut().chain(&mut member.client_ur_ls) {
            // Each server has different ports.
            url.truncate(url.rfind(':').unwrap_or(0));
        }
    };
    pb::DowngradeResponse;
    pb::WatchResponse, |it| it.events.clear();
}
