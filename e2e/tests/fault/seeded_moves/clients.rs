//! Talks to one member with the credentials in a folder, as an application or as the administrator.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use ballast_api::{authpb, etcdserverpb as pb};
use ballast_e2e::diff::prefix_end;
use pb::alarm_request::AlarmAction;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};

/// The name by which the applications reach the store. No server advertises it.
pub(super) const CLIENTS_NAME: &str = "localhost";
/// The applications may use only the keys with this prefix.
pub(super) const PREFIX: &str = "app/";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(super) struct Account {
    pub(super) name: &'static str,
    pub(super) password: &'static str,
}

pub(super) const ROOT: Account = Account {
    name: "root",
    password: "secret-of-root",
};
pub(super) const APP: Account = Account {
    name: "app",
    password: "secret-of-app",
};

/// A connection that is opened at its first use, and again after a failure.
#[derive(Clone)]
pub(super) struct Client {
    channel: Channel,
    login: Option<pb::AuthenticateRequest>,
}

impl Client {
    pub(super) fn new(url: String, credentials: &Path) -> Result<Self> {
        let read = |name: &str| fs::read_to_string(credentials.join(name)).ok();

        let mut endpoint = Endpoint::from_shared(url)?
            .connect_timeout(REQUEST_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        if let Some(authority) = read("ca.crt") {
            let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority));
            if let Some((certificate, key)) = read("tls.crt").zip(read("tls.key")) {
                tls = tls.identity(Identity::from_pem(certificate, key));
            }
            endpoint = endpoint.tls_config(tls)?;
        }

        let login = read("user").zip(read("password"));
        Ok(Self {
            channel: endpoint.connect_lazy(),
            login: login.map(|(name, password)| pb::AuthenticateRequest { name, password }),
        })
    }

    /// Logs in if the installation has passwords. A store that has lost its users refuses that.
    pub(super) async fn log_in(&self) -> Result<Session, Status> {
        let mut session = self.without_login();
        if let Some(login) = self.login.clone() {
            let mut auth = AuthClient::new(self.channel.clone());
            session.token = Some(auth.authenticate(login).await?.into_inner().token);
        }
        Ok(session)
    }

    /// For a store whose authentication is not yet enabled.
    pub(super) fn without_login(&self) -> Session {
        Session {
            channel: self.channel.clone(),
            token: None,
        }
    }
}

pub(super) struct Session {
    channel: Channel,
    token: Option<String>,
}

impl Session {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let token = token.parse().expect("a token is plain text");
            request.metadata_mut().insert("token", token);
        }
        request
    }

    pub(super) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    /// Reads all keys of the applications. The read is linearizable, and so needs a quorum.
    pub(super) async fn list(&self) -> Result<pb::RangeResponse, Status> {
        let request = self.request(pb::RangeRequest {
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX.as_bytes()),
            ..Default::default()
        });
        Ok(self.kv().range(request).await?.into_inner())
    }

    /// The header of a linearizable read.
    pub(super) async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        let request = self.request(pb::RangeRequest {
            key: PREFIX.into(),
            ..Default::default()
        });
        let response = self.kv().range(request).await?.into_inner();
        Ok(response.header.unwrap_or_default())
    }

    pub(super) async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Status> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let request = self.request(pb::AlarmRequest::default());
        Ok(maintenance.alarm(request).await?.into_inner().alarms)
    }

    pub(super) async fn disarm(&self, alarm: &pb::AlarmMember) -> Result<(), Status> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let request = self.request(pb::AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        });
        maintenance.alarm(request).await.map(drop)
    }

    pub(super) async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let mut cluster = ClusterClient::new(self.channel.clone());
        let request = self.request(pb::MemberListRequest { linearizable: true });
        Ok(cluster.member_list(request).await?.into_inner().members)
    }

    /// Adds a learner unless an earlier request has done so, and returns the member.
    pub(super) async fn add_learner(&self, peer_url: &str) -> Result<pb::Member, Status> {
        let members = self.members().await?;
        let has_url = |member: &pb::Member| member.peer_ur_ls == [peer_url];
        if let Some(member) = members.into_iter().find(has_url) {
            return Ok(member);
        }

        let mut cluster = ClusterClient::new(self.channel.clone());
        let add = self.request(pb::MemberAddRequest {
            peer_ur_ls: vec![peer_url.to_owned()],
            is_learner: true,
        });
        let added = cluster.member_add(add).await?.into_inner();
        Ok(added.member.unwrap_or_default())
    }

    pub(super) async fn promote(&self, id: u64) -> Result<(), Status> {
        let mut cluster = ClusterClient::new(self.channel.clone());
        let request = self.request(pb::MemberPromoteRequest { id });
        cluster.member_promote(request).await.map(drop)
    }

    /// Gives each account a role of its own name, and enables authentication.
    pub(super) async fn enable_auth(&self) -> Result<(), Status> {
        let mut auth = AuthClient::new(self.channel.clone());
        for Account { name, password } in [ROOT, APP] {
            let user = pb::AuthUserAddRequest {
                name: name.to_owned(),
                password: password.to_owned(),
                ..Default::default()
            };
            auth.user_add(user).await?;
            let role = pb::AuthRoleAddRequest {
                name: name.to_owned(),
            };
            auth.role_add(role).await?;
            let grant = pb::AuthUserGrantRoleRequest {
                user: name.to_owned(),
                role: name.to_owned(),
            };
            auth.user_grant_role(grant).await?;
        }

        let permission = authpb::Permission {
            perm_type: authpb::permission::Type::Readwrite.into(),
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX.as_bytes()),
        };
        let grant = pb::AuthRoleGrantPermissionRequest {
            name: APP.name.to_owned(),
            perm: Some(permission),
        };
        auth.role_grant_permission(grant).await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await.map(drop)
    }
}
