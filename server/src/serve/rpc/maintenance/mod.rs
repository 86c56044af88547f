//! Implements the Maintenance service: status, alarms, defrag, hashes, snapshots and downgrades.
//!
//! etcd: server/etcdserver/api/v3rpc/maintenance.go.

pub(super) mod snapshot;
mod supervision;

use std::pin::Pin;
use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::{API_VERSION, MemberId, etcdserverpb as pb};
use futures::Stream;
use pb::alarm_request::AlarmAction;
use pb::downgrade_request::DowngradeAction;
use pb::maintenance_server::Maintenance;
use tonic::{Request, Response, Status};

use crate::consensus::raft::DiskFault;
use crate::jobs::cluster_version;
use crate::request::{Context, status};
use crate::runtime::clock;
use crate::runtime::version::{self, Version};
use crate::state::auth::Need;
use crate::state::defrag::Cause;
use crate::telemetry::metrics::disk as metrics;
use crate::transport::caller::Caller;

/// The Maintenance service.
#[derive(Clone, Debug)]
pub(crate) struct MaintenanceService {
    pub context: Arc<Context>,
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        if request.action == AlarmAction::Get as i32 {
            self.context.authorize(&caller, Need::Login).await?;
            // etcd sends this through the log; a read barrier is equivalent.
            self.context.catch_up().await?;
            return Ok(Response::new(pb::AlarmResponse {
                header: Some(
                    self.context
                        .headers
                        .at(self.context.store.view().revision()),
                ),
                alarms: self.context.alarms.get(request.alarm),
            }));
        }
        let action = format!(
            "action:{} alarm:{} member:{}",
            request.action().as_str_name(),
            request.alarm().as_str_name(),
            MemberId(request.member_id)
        );
        self.context.administer(&caller, &action).await?;
        self.context.propose(request).await.map(Response::new)
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        self.context
            .authorize(&Caller::of(&request)?, Need::Login)
            .await?;
        let context = &self.context;
        // Before the sizes, so that they are final if no defragmentation is reported.
        let metadata = supervision::status_metadata(context).await;
        let raft = context.raft.status();
        let sizes = context.store.sizes();
        let mut errors = Vec::new();
        if raft.leader.is_none() {
            errors.push(Error::NoLeader.text().to_owned());
        }
        errors.extend(
            context
                .alarms
                .get(pb::AlarmType::None as i32)
                .iter()
                .map(alarm_text),
        );
        let refusal = context.refusal_of_keys();
        errors.extend(refusal.map(|refusal| refusal.message().to_owned()));
        if let Some(fault @ DiskFault::FilesGone) = context.raft.disk.fault() {
            errors.push(format!("ballast: {fault}"));
        }
        let mut response = Response::new(pb::StatusResponse {
            header: Some(context.headers.at(context.store.view().revision())),
            version: API_VERSION.to_owned(),
            db_size: sizes.allocated as i64,
            leader: MemberId::to_wire(raft.leader),
            raft_index: raft.committed_index,
            raft_term: raft.term,
            raft_applied_index: raft.applied_index,
            errors,
            db_size_in_use: sizes.in_use as i64,
            is_learner: raft.is_learner,
            storage_version: context.cluster.storage_version(),
            db_size_quota: context.limits.quota_reported,
            downgrade_info: Some(match context.cluster.downgrade_target() {
                Some(target) => pb::DowngradeInfo {
                    enabled: true,
                    target_version: target.to_string(),
                },
                None => pb::DowngradeInfo::default(),
            }),
        });
        *response.metadata_mut() = metadata;
        Ok(response)
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.context.administer(&Caller::of(&request)?, "").await?;
        match self.context.defragmenter.run(Cause::Asked).await {
            // etcd's response has no header.
            Ok(_) => Ok(Response::new(pb::DefragmentResponse::default())),
            Err(error) => Err(Status::unknown(error.to_string())),
        }
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        self.context.administer(&Caller::of(&request)?, "").await?;
        let store = Arc::clone(&self.context.store);
        let permit = self.context.admit_hash().await;
        let started = clock::now();
        let (hash, revision) = super::blocking(move || {
            let _permit = permit;
            store.hash()
        })
        .await?;
        metrics::HASH.observe((clock::now() - started).as_secs_f64());
        Ok(Response::new(pb::HashResponse {
            header: Some(self.context.headers.at(revision)),
            hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!("revision:{}", request.revision);
        self.context.administer(&caller, &action).await?;
        hash_kv(&self.context, request.revision)
            .await
            .map(Response::new)
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.context.administer(&Caller::of(&request)?, "").await?;
        let store = Arc::clone(&self.context.store);
        let version = self.context.cluster.storage_version();
        let permit = self.context.admit_snapshot().await;
        let chunks = snapshot::stream(store, version, permit, |_| ());
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let target = MemberId(request.target_id);
        let action = format!("member:{target}");
        self.context.administer(&caller, &action).await?;
        if !self.context.raft.is_leader() {
            return Err(Error::NotLeader.into());
        }
        match self.context.cluster.member(target) {
            Some(member) if !member.is_learner => {}
            _ => return Err(Error::BadLeaderTransferee.into()),
        }
        if target != self.context.cluster.member_id {
            let moved = self.context.raft.transfers.transfer_leadership(target);
            let moved = tokio::time::timeout(self.context.limits.request_timeout, moved).await;
            if !moved.unwrap_or_default() {
                return Err(Status::unknown(
                    "etcdserver: request timed out, leader transfer took too long",
                ));
            }
        }
        Ok(Response::new(pb::MoveLeaderResponse::default()))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!(
            "action:{} version:{:?}",
            request.action().as_str_name(),
            request.version
        );
        self.context.administer(&caller, &action).await?;
        let action = DowngradeAction::try_from(request.action)
            .map_err(|_| Status::unknown("etcdserver: unknown method"))?;
        let context = &self.context;
        match action {
            DowngradeAction::Cancel => cancel_downgrade(context).await?,
            DowngradeAction::Validate => {
                check_downgrade(context, &request.version).await?;
            }
            DowngradeAction::Enable => {
                let target = check_downgrade(context, &request.version).await?;
                let enabled = cluster_version::set_downgrade(context, Some(target)).await;
                enabled.map_err(status::from_propose)?;
            }
        }
        let current = context.cluster.version_parsed();
        let current = current.ok_or(Error::ClusterVersionUnavailable)?;
        Ok(Response::new(pb::DowngradeResponse {
            header: Some(context.headers.at(context.store.view().revision())),
            version: current.short(),
        }))
    }
}

/// Validates a downgrade: exactly one minor version down, and no other downgrade in progress.
async fn check_downgrade(context: &Context, target: &str) -> Result<Version, Status> {
    let target = Version::parse(target).ok_or(Error::WrongDowngradeVersionFormat)?;
    let known = context.cluster.version_parsed();
    known.ok_or(Error::ClusterVersionUnavailable)?;
    // This member's copy of the cluster version may be stale.
    let barrier = context.raft.read_barrier().await;
    barrier.map_err(status::from_propose)?;
    let current = context.cluster.version_parsed();
    let current = current.ok_or(Error::ClusterVersionUnavailable)?;
    if !version::is_downgrade(current, target) {
        return Err(Error::InvalidDowngradeTargetVersion.into());
    }
    if context.cluster.downgrade_target().is_some() {
        return Err(Error::DowngradeInProcess.into());
    }
    Ok(target)
}

/// Succeeds even if no downgrade is in progress, as in etcd.
async fn cancel_downgrade(context: &Context) -> Result<(), Status> {
    let barrier = context.raft.read_barrier().await;
    barrier.map_err(status::from_propose)?;
    if context.cluster.downgrade_target().is_none() {
        tracing::warn!(
            error = Error::NoInflightDowngrade.text(),
            "failed to cancel downgrade"
        );
        return Ok(());
    }
    let cancelled = cluster_version::set_downgrade(context, None).await;
    cancelled.map_err(status::from_propose)
}

/// Serves HashKV, for clients and for other members.
pub(super) async fn hash_kv(
    context: &Context,
    revision: i64,
) -> Result<pb::HashKvResponse, Status> {
    let store = Arc::clone(&context.store);
    let permit = context.admit_hash().await;
    let started = clock::now();
    let hashed = crate::runtime::tasks::blocking(move || {
        let _permit = permit;
        store.hash_kv(revision)
    });
    let hash = hashed
        .await
        .map_err(|_| Error::Stopped)?
        .map_err(status::from_read)?;
    metrics::HASH_REV.observe((clock::now() - started).as_secs_f64());
    Ok(pb::HashKvResponse {
        header: Some(context.headers.at(hash.current_revision)),
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.hash_revision,
    })
}

/// Formats an alarm for `StatusResponse.errors` in protobuf's text format, which omits zeros.
fn alarm_text(alarm: &pb::AlarmMember) -> String {
    let name = match pb::AlarmType::try_from(alarm.alarm) {
        Ok(known) => known.as_str_name().to_owned(),
        Err(_) => alarm.alarm.to_string(),
    };
    match alarm.member_id {
        0 => format!("alarm:{name}"),
        member => format!("memberID:{member} alarm:{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_formatted_as_protobuf_text() {
        for (member_id, alarm, text) in [
            (7, 1, "memberID:7 alarm:NOSPACE"),
            (0, 2, "alarm:CORRUPT"),
            (7, 9, "memberID:7 alarm:9"),
        ] {
            assert_eq!(alarm_text(&pb::AlarmMember { member_id, alarm }), text);
        }
    }
}
