//! Implements `StoreClient` over gRPC. Every call has a timeout, so a hung member blocks nothing.

use std::error::Error as _;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{AcceptLossRequest, Loss, Losses, ReportLossRequest};
use ballast_api::error::Error;
use ballast_api::supervision::{self, admission, status as metadata};
use ballast_api::{ClusterId, MemberId, etcdserverpb as pb};
use ballast_archive::report::State;
use pb::alarm_request::AlarmAction;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::accounts::{self, AccountChange, Accounts};
use super::pool::Pool;
use super::{
    Admission, Alarm, Change, Group, History, Member, MemberReport, MirrorState, Progress,
    StoreClient, StoreError, Target, Usage, tool_state, usage,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// For calls that need a quorum; long enough for an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Reading the accounts takes several rounds, each of which needs a quorum.
const ACCOUNTS_TIMEOUT: Duration = Duration::from_secs(10);
/// A longer defragmentation counts as failed; later passes still observe the resulting size.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_hours(1);
const NOT_YET: [Error; 4] = [
    Error::Unhealthy,
    Error::LearnerNotReady,
    Error::MemberNotEnoughStarted,
    Error::NotLeader,
];

/// The gRPC implementation of `StoreClient`.
#[derive(Default)]
pub struct GrpcStoreClient {
    pool: Pool,
}

#[async_trait]
impl StoreClient for GrpcStoreClient {
    async fn status(&self, member: &Target) -> Result<MemberReport, StoreError> {
        self.call(member, STATUS_TIMEOUT, status).await
    }

    async fn progress(&self, metrics: SocketAddr) -> Result<Progress, StoreError> {
        let read = tokio::time::timeout(STATUS_TIMEOUT, Progress::read(metrics)).await;
        let read = read.unwrap_or_else(|elapsed| Err(elapsed.into()));
        read.map_err(|error| StoreError::Unreachable(format!("{metrics}: {error:#}")))
    }

    async fn group(&self, voter: &Target) -> Result<Group, StoreError> {
        self.call(voter, QUORUM_TIMEOUT, group).await
    }

    async fn change(&self, voter: &Target, change: Change) -> Result<(), StoreError> {
        let already_done = match change {
            Change::AddLearner { .. } => Some(Error::PeerURLExist),
            Change::Promote(_) => Some(Error::MemberNotLearner),
            Change::Remove(_) => Some(Error::MemberNotFound),
            Change::Compact(_) => Some(Error::Compacted),
            Change::SetPeerUrl { .. }
            | Change::MoveLeader(_)
            | Change::Disarm(_)
            | Change::ReportLoss { .. }
            | Change::AcceptLoss => None,
        };
        match self
            .call(voter, QUORUM_TIMEOUT, |channel| send(channel, change))
            .await
        {
            Err(StoreError::Refused(why)) if already_done.is_some_and(|e| e.text() == why) => {
                Ok(())
            }
            result => result,
        }
    }

    async fn accounts(&self, voter: &Target) -> Result<Accounts, StoreError> {
        self.call(voter, ACCOUNTS_TIMEOUT, accounts::read).await
    }

    async fn change_account(
        &self,
        voter: &Target,
        change: AccountChange,
    ) -> Result<(), StoreError> {
        let send = |channel| accounts::send(channel, change);
        self.call(voter, QUORUM_TIMEOUT, send).await
    }

    async fn defragment(&self, member: &Target) -> Result<(), StoreError> {
        let run = |channel| async {
            MaintenanceClient::new(channel)
                .defragment(pb::DefragmentRequest {})
                .await
                .map(drop)
        };
        self.call(member, DEFRAGMENT_TIMEOUT, run).await
    }

    async fn usage(&self, voter: &Target) -> Result<Usage, StoreError> {
        self.call(voter, QUORUM_TIMEOUT, usage::read).await
    }

    async fn archiver_state(&self, address: SocketAddr) -> Result<State, StoreError> {
        read_state(address).await
    }

    async fn mirror_state(&self, address: SocketAddr) -> Result<MirrorState, StoreError> {
        read_state(address).await
    }
}

async fn read_state<T: serde::de::DeserializeOwned>(address: SocketAddr) -> Result<T, StoreError> {
    let read = tokio::time::timeout(STATUS_TIMEOUT, tool_state::read(address)).await;
    let read = read.unwrap_or_else(|elapsed| Err(elapsed.into()));
    read.map_err(|error| StoreError::Unreachable(error.root_cause().to_string()))
}

impl GrpcStoreClient {
    async fn call<T, F>(
        &self,
        target: &Target,
        timeout: Duration,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let unreachable = |why: String| {
            self.pool.discard(target);
            StoreError::Unreachable(format!("{}: {why}", target.address))
        };
        let channel = self
            .pool
            .channel(target)
            .map_err(|error| unreachable(root_cause(&error)))?;
        let timeout = timeout * target.timeout_factor;
        let status = match tokio::time::timeout(timeout, call(channel)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status,
            Err(_) => return Err(unreachable(format!("no response within {timeout:?}"))),
        };
        let message = status.message().to_owned();
        Err(match status.source() {
            Some(transport) => unreachable(root_cause(transport)),
            None if NOT_YET.iter().any(|error| error.text() == message) => {
                StoreError::NotYet(message)
            }
            None if status.code() == Code::Unavailable => unreachable(message),
            None => StoreError::Refused(message),
        })
    }
}

async fn status(channel: Channel) -> Result<MemberReport, Status> {
    let response = MaintenanceClient::new(channel)
        .status(pb::StatusRequest {})
        .await?;
    let (extra, status, _) = response.into_parts();
    let timings = supervision::timings(&extra).unwrap_or_default();
    let compared = supervision::mismatches(&extra);
    let losses = supervision::losses(&extra);
    let extra = |key: &str| Some(extra.get(key)?.to_str().ok()?.to_owned());
    let number = |key: &str| extra(key)?.parse().ok();
    let header = status.header.unwrap_or_default();
    Ok(MemberReport {
        cluster_id: ClusterId(header.cluster_id),
        id: MemberId(header.member_id),
        leader: MemberId::from_wire(status.leader),
        learner: status.is_learner,
        term: status.raft_term,
        applied: status.raft_applied_index,
        revision: header.revision,
        version: status.version,
        db_size: status.db_size,
        db_size_in_use: status.db_size_in_use,
        quota: status.db_size_quota,
        // Only the first release does not name itself.
        release: extra(metadata::RELEASE).unwrap_or_else(|| "0.1.0".to_owned()),
        defragmenting: extra(metadata::DEFRAGMENTING).is_some_and(|value| value == "true"),
        disk_full: extra(metadata::DISK_FULL).is_some_and(|value| value == "true"),
        disk_free: number(metadata::DISK_FREE),
        log_growth: number(metadata::LOG_GROWTH_BYTES),
        data_bytes: number(metadata::DATA_BYTES),
        data_limit: number(metadata::DATA_LIMIT_BYTES),
        history: History::read(number),
        certificate: extra(metadata::CERT_SHA256),
        trust: extra(metadata::CA_SHA256),
        index_memory: number(metadata::INDEX_BYTES).zip(number(metadata::INDEX_LIMIT_BYTES)),
        slow: timings.slow,
        mismatches: compared.mismatches,
        stopped: compared.stopped,
        losses,
        admission: extra(metadata::ADMISSION).map(|value| match value.as_str() {
            admission::CLOSED => Admission::Closed,
            admission::BY_PERMISSION => Admission::ByPermission,
            _ => Admission::All,
        }),
    })
}

async fn group(channel: Channel) -> Result<Group, Status> {
    let mut cluster = ClusterClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let get = pb::AlarmRequest {
        action: AlarmAction::Get.into(),
        ..pb::AlarmRequest::default()
    };
    // Each waits for a quorum, which on slow members takes a good part of the timeout.
    let (list, raised) = tokio::try_join!(
        cluster.member_list(pb::MemberListRequest { linearizable: true }),
        maintenance.alarm(get)
    )?;
    let (list, raised) = (list.into_inner(), raised.into_inner());
    let members = list.members.into_iter().map(|member| Member {
        id: MemberId(member.id),
        peer_url: member.peer_ur_ls.into_iter().next().unwrap_or_default(),
        learner: member.is_learner,
    });
    let alarms = raised.alarms.iter().map(|alarm| Alarm {
        member: MemberId::from_wire(alarm.member_id),
        kind: alarm.alarm(),
    });

    // The linearizable read has made the member apply all that was committed, so it cannot lag.
    let report = status(channel).await?;
    Ok(Group {
        cluster_id: ClusterId(list.header.unwrap_or_default().cluster_id),
        leader: report.leader,
        revision: (!report.is_in_doubt()).then_some(report.revision),
        members: members.collect(),
        alarms: alarms.collect(),
    })
}

async fn send(channel: Channel, change: Change) -> Result<(), Status> {
    let mut cluster = ClusterClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel.clone());
    match change {
        Change::AddLearner { peer_url } => {
            let request = pb::MemberAddRequest {
                peer_ur_ls: vec![peer_url],
                is_learner: true,
            };
            cluster.member_add(request).await?;
        }
        Change::Promote(MemberId(id)) => {
            cluster
                .member_promote(pb::MemberPromoteRequest { id })
                .await?;
        }
        Change::Remove(MemberId(id)) => {
            cluster
                .member_remove(pb::MemberRemoveRequest { id })
                .await?;
        }
        Change::SetPeerUrl { id, peer_url } => {
            let request = pb::MemberUpdateRequest {
                id: id.0,
                peer_ur_ls: vec![peer_url],
            };
            cluster.member_update(request).await?;
        }
        Change::MoveLeader(MemberId(target_id)) => {
            maintenance
                .move_leader(pb::MoveLeaderRequest { target_id })
                .await?;
        }
        Change::Disarm(alarm) => {
            let request = pb::AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: MemberId::to_wire(alarm.member),
                alarm: alarm.kind.into(),
            };
            maintenance.alarm(request).await?;
        }
        Change::Compact(revision) => {
            let request = pb::CompactionRequest {
                revision,
                physical: false,
            };
            KvClient::new(channel).compact(request).await?;
        }
        Change::ReportLoss {
            cluster_id,
            seen_revision,
        } => report_loss(channel, cluster_id, seen_revision).await?,
        Change::AcceptLoss => {
            // The plugin restores the store instead, if the user wants higher revisions.
            let request = AcceptLossRequest {
                keep_revision: true,
            };
            ArchiveClient::new(channel).accept_loss(request).await?;
        }
    }
    Ok(())
}

async fn report_loss(
    channel: Channel,
    cluster_id: ClusterId,
    seen_revision: i64,
) -> Result<(), Status> {
    let loss = Loss {
        seen_revision,
        ..Loss::default()
    };
    let request = ReportLossRequest {
        cluster_id: cluster_id.0,
        news: Some(Losses {
            losses: vec![loss],
            ..Losses::default()
        }),
    };

    ArchiveClient::new(channel).report_loss(request).await?;
    Ok(())
}

/// The innermost error, because tonic's own message is only "transport error".
pub fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}
