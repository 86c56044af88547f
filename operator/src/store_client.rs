//! The operator's gRPC client for a store: health, sizes, defragmentation and alarms.
//!
//! Every call has a timeout, so a hung store cannot block its own repair. The health check is a
//! linearizable MemberList, because a member without quorum still answers Status. No call here
//! reads or writes a key, so the operator never sees the Secrets in a store.

use std::time::Duration;

use async_trait::async_trait;
use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_api::etcdserverpb::cluster_client::ClusterClient;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, MemberListRequest, StatusRequest,
};
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer defragmentation counts as failed; later passes still observe the resulting size.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_hours(1);
/// TCP keepalive, which ends a long call to a pod that has disappeared.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// A failed call to a store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("store address {0:?} is not a URL")]
    Address(String),
    #[error("cannot connect to {endpoint}: {reason}")]
    Connect { endpoint: String, reason: String },
    #[error("{call} failed at {endpoint}: {code}: {message}")]
    Call {
        call: &'static str,
        endpoint: String,
        code: String,
        message: String,
    },
}

/// The combined responses to Status, MemberList and Alarm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreReport {
    pub cluster_id: u64,
    pub member_id: u64,
    pub leader_id: u64,
    /// API version.
    pub version: String,
    pub db_size: i64,
    pub db_size_in_use: i64,
    pub quota: i64,
    pub members: Vec<MemberReport>,
    /// The member IDs of the NOSPACE alarms. After a restore they may belong to former members.
    pub no_space_members: Vec<u64>,
    pub corrupt: bool,
}

/// One entry of the member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    pub id: u64,
    pub name: String,
}

impl StoreReport {
    /// Whether a NOSPACE alarm is raised.
    pub fn no_space(&self) -> bool {
        !self.no_space_members.is_empty()
    }

    /// Name of the leader, if there is one.
    pub fn leader_name(&self) -> Option<&str> {
        let leader = self.members.iter().find(|m| m.id == self.leader_id)?;
        Some(&leader.name)
            .filter(|n| !n.is_empty())
            .map(String::as_str)
    }
}

/// The calls that the operator makes to a store. A trait, so that tests can use a fake.
#[async_trait]
pub trait StoreClient: Send + Sync {
    /// Health and sizes; an error means that the store cannot serve a linearizable read.
    async fn report(&self, endpoint: &str) -> Result<StoreReport, StoreError>;
    /// Returns the database's free space to the file system.
    async fn defragment(&self, endpoint: &str) -> Result<(), StoreError>;
    /// Disarms the NOSPACE alarm of that member.
    async fn disarm_no_space(&self, endpoint: &str, member_id: u64) -> Result<(), StoreError>;
}

/// The gRPC implementation of `StoreClient`.
#[derive(Clone, Copy, Debug, Default)]
pub struct GrpcStoreClient;

#[async_trait]
impl StoreClient for GrpcStoreClient {
    async fn report(&self, endpoint: &str) -> Result<StoreReport, StoreError> {
        let channel = connect(endpoint).await?;
        let fail = |call| move |status: tonic::Status| failed(call, endpoint, &status);
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let members = ClusterClient::new(channel)
            .member_list(with_timeout(
                MemberListRequest { linearizable: true },
                CALL_TIMEOUT,
            ))
            .await
            .map_err(fail("member list"))?
            .into_inner();
        let status = maintenance
            .status(with_timeout(StatusRequest::default(), CALL_TIMEOUT))
            .await
            .map_err(fail("status"))?
            .into_inner();
        let get = AlarmRequest {
            action: AlarmAction::Get.into(),
            ..AlarmRequest::default()
        };
        let alarms = maintenance
            .alarm(with_timeout(get, CALL_TIMEOUT))
            .await
            .map_err(fail("alarm list"))?
            .into_inner()
            .alarms;
        let header = status.header.unwrap_or_default();
        let raised = |kind: AlarmType| alarms.iter().filter(move |a| a.alarm() == kind);
        Ok(StoreReport {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            leader_id: status.leader,
            version: status.version,
            db_size: status.db_size,
            db_size_in_use: status.db_size_in_use,
            quota: status.db_size_quota,
            members: members
                .members
                .into_iter()
                .map(|m| MemberReport {
                    id: m.id,
                    name: m.name,
                })
                .collect(),
            no_space_members: raised(AlarmType::Nospace).map(|a| a.member_id).collect(),
            corrupt: raised(AlarmType::Corrupt).next().is_some(),
        })
    }

    async fn defragment(&self, endpoint: &str) -> Result<(), StoreError> {
        MaintenanceClient::new(connect(endpoint).await?)
            .defragment(with_timeout(DefragmentRequest {}, DEFRAGMENT_TIMEOUT))
            .await
            .map_err(|status| failed("defragment", endpoint, &status))?;
        Ok(())
    }

    async fn disarm_no_space(&self, endpoint: &str, member_id: u64) -> Result<(), StoreError> {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        };
        MaintenanceClient::new(connect(endpoint).await?)
            .alarm(with_timeout(request, CALL_TIMEOUT))
            .await
            .map_err(|status| failed("alarm disarm", endpoint, &status))?;
        Ok(())
    }
}

async fn connect(endpoint: &str) -> Result<Channel, StoreError> {
    Endpoint::from_shared(endpoint.to_owned())
        .map_err(|_| StoreError::Address(endpoint.to_owned()))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_keepalive(Some(KEEPALIVE))
        .connect()
        .await
        .map_err(|error| StoreError::Connect {
            endpoint: endpoint.to_owned(),
            reason: root_cause(&error),
        })
}

fn with_timeout<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

fn failed(call: &'static str, endpoint: &str, status: &tonic::Status) -> StoreError {
    StoreError::Call {
        call,
        endpoint: endpoint.to_owned(),
        code: format!("{:?}", status.code()),
        message: status.message().to_owned(),
    }
}

/// The innermost error, because tonic's own message is only "transport error".
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}
