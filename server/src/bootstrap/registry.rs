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
use hyper_util::rt::TokioIo;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::range_request::SortTarget;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::cluster;
use crate::config::discovery::DiscoveryService;
use crate::config::initial_cluster::{self, InitialCluster, Members};
use crate::net::url::Url;
use crate::peer::{Dial, channel};
use crate::tls::Tls;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Registers this member, which `own` lists alone, and waits until the cluster is complete.
pub(super) async fn members(
    own: &InitialCluster,
    service: &DiscoveryService,
) -> Result<Members, String> {
    let tls =
        Tls::load(service.tls.clone(), Path::new(""), &[]).map_err(|error| error.to_string())?;
    let dial = Dial::new(Some(tls), service.request_timeout);
    loop {
        for endpoint in &service.endpoints {
            let attempt = async {
                Registry::connect(endpoint, &dial, service)
                    .await?
                    .join(own)
                    .await
            };
            match attempt.await {
                Ok(entries) => return founders(&entries),
                Err(status) if is_permanent(&status) => {
                    return Err(format!("{endpoint}: {}", status.message()));
                }
                Err(status) => {
                    tracing::warn!(%endpoint, error = status.message(), "retry connecting to discovery service");
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn is_permanent(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument | Code::PermissionDenied
    ) && status.message() != Error::AuthOldRevision.text()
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
    kv: KvClient<Channel>,
    auth_token: Option<AsciiMetadataValue>,
    cluster_token: &'a str,
}

impl<'a> Registry<'a> {
    async fn connect(
        url: &Url,
        dial: &Dial,
        service: &'a DiscoveryService,
    ) -> Result<Self, Status> {
        let (url, dial) = (url.clone(), dial.clone());
        // Unlike a peer channel, this one sends no pings, which a client port would punish.
        let channel = Endpoint::from_static("http://discovery")
            .connect_timeout(service.dial_timeout)
            .timeout(service.request_timeout)
            .connect_with_connector_lazy(tower::service_fn(move |_| {
                let (url, dial) = (url.clone(), dial.clone());
                async move { channel::connect(&url, &dial).await.map(TokioIo::new) }
            }));
        let mut auth_token = None;
        if !service.user.is_empty() {
            let request = pb::AuthenticateRequest {
                name: service.user.clone(),
                password: service.password.clone(),
            };
            match AuthClient::new(channel.clone()).authenticate(request).await {
                Ok(response) => auth_token = response.into_inner().token.parse().ok(),
                Err(status) if status.message() == Error::AuthNotEnabled.text() => {}
                Err(status) => return Err(status),
            }
        }
        Ok(Self {
            kv: KvClient::new(channel),
            auth_token,
            cluster_token: &service.token,
        })
    }

    /// Returns the founders' registrations.
    async fn join(mut self, own: &InitialCluster) -> Result<Vec<String>, Status> {
        let size = self.size().await?;
        let urls: Vec<String> = own.advertised.iter().map(Url::to_string).collect();
        let own_key = self.key(&format!(
            "members/{:x}",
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
            let found = self
                .kv
                .range(self.request(oldest.clone()))
                .await?
                .into_inner()
                .kvs;
            let is_complete = found.len() == usize::from(size);
            match found.iter().find(|kv| kv.key == own_key) {
                None if is_complete => {
                    return Err(Status::invalid_argument("discovery: cluster is full"));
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
                    self.kv.put(self.request(put)).await?;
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

    async fn size(&mut self) -> Result<u16, Status> {
        let key = self.key("_config/size");
        let invalid = |why| Status::invalid_argument(format!("discovery: size key {why}: {key}"));
        let request = self.request(pb::RangeRequest {
            key: key.clone().into(),
            ..Default::default()
        });
        let found = self.kv.range(request).await?.into_inner().kvs.pop();
        let value = found.ok_or_else(|| invalid("not found"))?.value;
        let size = String::from_utf8_lossy(&value).trim().parse().ok();
        size.filter(|size| *size > 0)
            .ok_or_else(|| invalid("is bad"))
    }

    fn key(&self, name: &str) -> String {
        format!(
            "/_etcd/registry/{}/{name}",
            self.cluster_token.trim_matches('/')
        )
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.auth_token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}
