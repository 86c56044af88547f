//! Finds the founding members by registering in another cluster (`--discovery-endpoints`).
//!
//!     /_etcd/registry/<token>/_config/size      the number of members, set by the administrator
//!     /_etcd/registry/<token>/members/<id>      name=url; the oldest `size` keys are the founders
//!
//! Promises: registering is idempotent, so a member may restart or change endpoints at any point.
//!
//! etcd: server/etcdserver/api/v3discovery.

use std::path::Path;
use std::time::Duration;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use pb::kv_client::KvClient;
use pb::range_request::SortTarget;
use tonic::{Code, Status};

use crate::client::{ClientError, Connection, Credentials, Options, Secret};
use crate::config::discovery::DiscoveryService;
use crate::config::initial_cluster::{self, InitialCluster, Members};
use crate::state::cluster;
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Registers this member, which `own` lists alone, and waits until the cluster is complete.
pub(super) async fn members(
    own: &InitialCluster,
    service: &DiscoveryService,
) -> Result<Members, String> {
    let tls =
        Tls::load(service.tls.clone(), Path::new(""), &[]).map_err(|error| error.to_string())?;
    let options = Options {
        credentials: (!service.user.is_empty()).then(|| Credentials::Login {
            name: service.user.clone(),
            password: Secret(service.password.clone()),
        }),
        dial_timeout: service.dial_timeout,
        call_timeout: service.request_timeout,
        ..Options::default()
    };
    loop {
        for endpoint in &service.endpoints {
            let attempt = async {
                let registry = Registry {
                    connection: Connection::open(endpoint, Some(tls.clone()), &options).await?,
                    cluster_token: &service.token,
                };
                registry.join(own).await
            };
            let why = match attempt.await {
                Ok(entries) => return founders(&entries),
                Err(error) if is_permanent(&error) => return Err(error.to_string()),
                Err(ClientError::Call { status, .. }) => status.message().to_owned(),
                Err(ClientError::Timeout(_)) => "Timeout expired".to_owned(),
                Err(error) => error.to_string(),
            };
            tracing::warn!(%endpoint, error = why, "retry connecting to discovery service");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn is_permanent(error: &ClientError) -> bool {
    let ClientError::Call { status, .. } = error else {
        return false;
    };
    matches!(
        status.code(),
        Code::InvalidArgument | Code::PermissionDenied
    ) && !error.is(Error::AuthOldRevision)
}

fn founders(entries: &[String]) -> Result<Members, String> {
    let text = entries.join(",");
    let members = initial_cluster::parse(&text)
        .map_err(|why| format!("invalid registration among {text}: {why}"))?;
    if members.len() != entries.len() {
        return Err(format!(
            "each registered member needs its own --name: {text}"
        ));
    }
    Ok(members)
}

/// A connection to one endpoint of the discovery service.
struct Registry<'a> {
    connection: Connection,
    cluster_token: &'a str,
}

impl Registry<'_> {
    /// Returns the founders' registrations.
    async fn join(&self, own: &InitialCluster) -> Result<Vec<String>, ClientError> {
        let size = self.size().await?;
        let urls: Vec<String> = own.advertised.iter().map(Url::to_string).collect();
        let own_key = self.key(&format!(
            "members/{}",
            cluster::member_id(&urls, self.cluster_token)
        ));
        let oldest = pb::RangeRequest {
            key: self.key("members/").into(),
            range_end: self.key("members0").into(),
            sort_target: SortTarget::Create.into(),
            limit: size.into(),
            ..Default::default()
        };
        let mut logged = 0;
        loop {
            let found = self.range(oldest.clone()).await?;
            let is_complete = found.len() == usize::from(size);
            match found.iter().find(|kv| kv.key == own_key) {
                None if is_complete => {
                    return Err(self.refusal("cluster is full"));
                }
                Some(kv) if kv.value == own.text && is_complete => {
                    return Ok(found
                        .iter()
                        .map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
                        .collect());
                }
                Some(kv) if kv.value == own.text => {}
                _ => {
                    let put = pb::PutRequest {
                        key: own_key.clone().into(),
                        value: own.text.clone().into(),
                        ..Default::default()
                    };
                    let put = async move |channel| KvClient::new(channel).put(put.clone()).await;
                    self.connection.call(put).await?;
                }
            }
            if std::mem::replace(&mut logged, found.len()) != found.len() {
                tracing::info!(
                    found = found.len(),
                    size,
                    "waiting for peers from discovery service"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn size(&self) -> Result<u16, ClientError> {
        let key = self.key("_config/size");
        let invalid = |why| self.refusal(&format!("size key {why}: {key}"));
        let request = pb::RangeRequest {
            key: key.clone().into(),
            ..Default::default()
        };
        let found = self.range(request).await?.pop();
        let value = found.ok_or_else(|| invalid("not found"))?.value;
        let size = String::from_utf8_lossy(&value).trim().parse().ok();
        size.filter(|size| *size > 0)
            .ok_or_else(|| invalid("is bad"))
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<Vec<KeyValue>, ClientError> {
        let range = async move |channel| KvClient::new(channel).range(request.clone()).await;
        Ok(self.connection.call(range).await?.kvs)
    }

    /// An error that no retry cures.
    fn refusal(&self, why: &str) -> ClientError {
        self.connection
            .error(Status::invalid_argument(format!("discovery: {why}")))
    }

    fn key(&self, name: &str) -> String {
        format!(
            "/_etcd/registry/{}/{name}",
            self.cluster_token.trim_matches('/')
        )
    }
}
