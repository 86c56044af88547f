//! Predicts etcd's response to each operation, from the model of the store in `ballast_testkit`.
//!
//! `make diff` also compares real etcd with these predictions, which tests the model itself.

mod watch;

use ballast_api::error::Error;
use ballast_api::{API_VERSION, CLUSTER_VERSION, etcdserverpb as pb};
pub use ballast_testkit::model::Model;
use ballast_testkit::model::{RpcResult, check, header};
use prost::Message as _;

use super::op::{Op, REQUEST_BYTES_MAX};
use super::perform::{self, Answer, answered};
use super::watch::Plan;

/// How far etcd's gRPC message limit is above its request limit.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;
const QUOTA_BYTES: i64 = 2 * 1024 * 1024 * 1024;

/// Applies the operation and returns its expected response.
pub fn answer(model: &mut Model, op: &Op) -> (Answer, Plan) {
    if let Op::Watch(steps) = op {
        return watch::answer(model, steps);
    }
    let answer = unary(model, op);
    let answer = answer.unwrap_or_else(|status| Answer::refused(&status));
    (answer, Plan::default())
}

fn unary(model: &mut Model, op: &Op) -> RpcResult<Answer> {
    check_size(op)?;
    Ok(match op {
        Op::Range(request) => answered(model.range(request)?),
        Op::RangeStream(request) => answered(model.range_stream(request)?),
        Op::Put(request) => answered(model.put(request)?),
        Op::Delete(request) => answered(model.delete(request)?),
        Op::Txn(request) => answered(model.txn(request)?),
        Op::EmptyEnd(request) => unary(model, &request.plain())?,
        Op::Compact(request) => answered(model.compact(request.revision)?),
        Op::Grant(request) => answered(model.grant(request)?),
        Op::ShortLease(request) => {
            let response = model.grant(request)?;
            model.revoke(request.id)?;
            answered(response)
        }
        Op::Revoke(request) => answered(model.revoke(request.id)?),
        Op::KeepAlive(ids) => {
            let texts = ids.iter().map(|&id| {
                let ttl = model.granted_ttl(id).unwrap_or(0);
                let header = model.header();
                answered(pb::LeaseKeepAliveResponse { header, id, ttl }).text
            });
            Answer::text(texts.collect::<Vec<_>>().join("\n    "))
        }
        Op::TimeToLive(request) => answered(model.time_to_live(request)),
        Op::Leases => answered(pb::LeaseLeasesResponse {
            header: model.header(),
            leases: model.lease_ids().map(|id| pb::LeaseStatus { id }).collect(),
        }),
        Op::HashKv(request) => answered(model.hash_kv(request.revision)?),
        Op::Hash => answered(pb::HashResponse {
            header: model.header(),
            hash: 0,
        }),
        Op::Status => answered(status(model)),
        Op::Alarms(_) => answered(pb::AlarmResponse {
            header: model.header(),
            alarms: Vec::new(),
        }),
        Op::Snapshot => perform::snapshot_text(&pb::SnapshotResponse {
            version: CLUSTER_VERSION.to_owned(),
            ..pb::SnapshotResponse::default()
        }),
        // etcd sends no header here.
        Op::Defragment => answered(pb::DefragmentResponse::default()),
        Op::Members(_) => answered(members()),
        Op::Downgrade(target) => answered(downgrade(model, target)?),
        Op::Restart { .. } => {
            model.restart();
            Answer::text(String::new())
        }
        Op::Watch(_) => unreachable!("`answer` handles watches"),
    })
}

fn status(model: &Model) -> pb::StatusResponse {
    pb::StatusResponse {
        header: model.header(),
        version: API_VERSION.to_owned(),
        db_size: 1,
        leader: 1,
        db_size_in_use: 1,
        storage_version: CLUSTER_VERSION.to_owned(),
        db_size_quota: QUOTA_BYTES,
        downgrade_info: Some(pb::DowngradeInfo::default()),
        ..pb::StatusResponse::default()
    }
}

/// Accepts only a downgrade from 3.7 by one minor version.
fn downgrade(model: &Model, target: &str) -> RpcResult<pb::DowngradeResponse> {
    match target {
        "3.6" | "3.6.0" => Ok(pb::DowngradeResponse {
            header: model.header(),
            version: "3.7".to_owned(),
        }),
        "" | "three" => Err(Error::WrongDowngradeVersionFormat.into()),
        _ => Err(Error::InvalidDowngradeTargetVersion.into()),
    }
}

/// The member list of a single member. Its header has no revision.
fn members() -> pb::MemberListResponse {
    pb::MemberListResponse {
        header: header(0),
        members: vec![pb::Member {
            id: 1,
            name: "default".to_owned(),
            peer_ur_ls: vec!["http://127.0.0.1:0".to_owned()],
            client_ur_ls: vec!["http://127.0.0.1:0".to_owned()],
            is_learner: false,
        }],
    }
}

/// Checks the message and request size limits. This is not exact to the byte, so scripts avoid
/// sizes near the limits.
fn check_size(op: &Op) -> RpcResult<()> {
    let bytes = match op {
        Op::Put(request) => request.encoded_len(),
        Op::Txn(request) => request.encoded_len(),
        _ => return Ok(()),
    };
    let message_max = REQUEST_BYTES_MAX + MESSAGE_OVERHEAD_BYTES;
    if bytes > message_max {
        return Err(tonic::Status::resource_exhausted(format!(
            "grpc: received message larger than max ({bytes} vs. {message_max})"
        )));
    }
    if bytes > REQUEST_BYTES_MAX {
        // Validation errors take precedence.
        match op {
            Op::Put(request) => check::put(request)?,
            Op::Txn(request) => check::txn(request)?,
            _ => {}
        }
        return Err(Error::RequestTooLarge.into());
    }
    Ok(())
}
