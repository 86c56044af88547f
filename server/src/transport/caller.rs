//! Identifies the sender of a request, and limits maintenance and backup certificates.
//!
//! `serve/` makes a [`Caller`] for each connection. `rpc/mux.rs` adds each call's token, for
//! gRPC and the JSON gateway alike. tonic's services find the result in the request's extensions.
//!
//! Promises: a limited certificate reaches only the paths that are listed here.
//! Not here: users and their permissions (`request/authorize.rs`).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use tonic::{Request, Status};

use crate::transport::net::account::Account;
use crate::transport::net::ticks::Ticks;

/// The call of `ballast rebuild`. It is the only one of the Peer service that client ports serve.
pub const REBUILD_PATH: &str = "/ballastpeerpb.Peer/FetchSnapshot";

/// The sender of a request. The default has no credentials. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// `None` on a Unix socket.
    pub address: Option<SocketAddr>,
    /// The memory account of the connection.
    pub account: Account,
    /// When the connection's watch streams send their periodic progress.
    pub ticks: Ticks,
    /// The connection has a verified certificate, which may lack a common name.
    pub has_certificate: bool,
    /// The common name of the verified client certificate.
    pub common_name: Option<Arc<str>>,
    pub scope: Scope,
    /// The name of the gRPC method that was called, for the audit log.
    pub method: &'static str,
    token: Option<HeaderValue>,
    stream_user: Option<Arc<StreamUser>>,
}

/// The user that a stream's credentials proved.
#[derive(Debug)]
pub struct StreamUser {
    pub name: String,
    /// The auth revision at which its token was valid. `None` for a certificate.
    pub token_revision: Option<u64>,
}

impl Caller {
    /// The caller of a request that a handler received. There is no default, because the default
    /// scope is the widest.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        request.extensions().get().cloned().ok_or_else(missing)
    }

    /// Splits a request into its caller and its message.
    pub fn split<T>(mut request: Request<T>) -> Result<(Self, T), Status> {
        let caller = request.extensions_mut().remove().ok_or_else(missing)?;
        Ok((caller, request.into_inner()))
    }

    /// This connection's caller, with the method and the token of one call.
    #[must_use]
    pub fn for_call(&self, method: &'static str, metadata: &HeaderMap) -> Self {
        let token = metadata.get("token");
        let mut token = token.or_else(|| metadata.get(AUTHORIZATION)).cloned();
        if let Some(token) = &mut token {
            // Keeps the token out of `Debug` output.
            token.set_sensitive(true);
        }
        Self {
            method,
            token,
            ..self.clone()
        }
    }

    /// The IP address. An IPv4 client of a dual-stack listener has its IPv4 form.
    pub fn host(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip().to_canonical())
    }

    /// Makes later checks use this user in place of the credentials, which may expire while a
    /// stream runs. The first user stays, and an anonymous one is ignored.
    pub fn keep_user(&mut self, name: &str, token_revision: Option<u64>) {
        if self.stream_user.is_none() && !name.is_empty() {
            self.stream_user = Some(Arc::new(StreamUser {
                name: name.to_owned(),
                token_revision,
            }));
        }
    }

    /// See [`Self::keep_user`].
    pub fn stream_user(&self) -> Option<&StreamUser> {
        self.stream_user.as_deref()
    }

    /// The token as it was sent, not yet verified.
    pub fn token(&self) -> Option<&[u8]> {
        let token = self.token.as_ref()?.as_bytes();
        Some(token.trim_prefix(b"Bearer "))
    }
}

fn missing() -> Status {
    Status::internal("ballast: the request has no caller; this is a bug")
}

/// The part of the API that a certificate may reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Everything, subject to users and roles.
    #[default]
    Full,
    Maintenance,
    Backup,
}

impl Scope {
    pub fn allows_grpc(self, path: &str) -> bool {
        self == Self::Full
            || match path {
                "/etcdserverpb.Maintenance/Status"
                | "/etcdserverpb.Cluster/MemberList"
                | "/ballast.v1.Archive/ReportLoss"
                | "/grpc.health.v1.Health/Check"
                | "/grpc.health.v1.Health/List"
                | "/grpc.health.v1.Health/Watch" => true,
                "/etcdserverpb.Cluster/MemberAdd"
                | "/etcdserverpb.Cluster/MemberRemove"
                | "/etcdserverpb.Cluster/MemberUpdate"
                | "/etcdserverpb.Cluster/MemberPromote"
                | "/ballast.v1.Archive/AcceptLoss"
                | "/ballast.v1.Insight/DefragmentStatus"
                // Only by resource, which `rpc/insight` checks.
                | "/ballast.v1.Insight/Usage"
                | "/ballast.v1.Insight/Writers"
                | "/etcdserverpb.KV/Compact"
                | "/etcdserverpb.Maintenance/Alarm"
                | "/etcdserverpb.Maintenance/Defragment"
                | "/etcdserverpb.Maintenance/Downgrade"
                | "/etcdserverpb.Maintenance/Hash"
                | "/etcdserverpb.Maintenance/HashKV"
                | "/etcdserverpb.Maintenance/MoveLeader" => self == Self::Maintenance,
                "/ballast.v1.Archive/Base"
                | "/ballast.v1.Archive/Follow"
                | "/ballast.v1.Archive/Witness"
                | "/etcdserverpb.Maintenance/Snapshot"
                | REBUILD_PATH => self == Self::Backup,
                _ => false,
            }
    }

    /// For HTTP endpoints. Calls through the JSON gateway count as gRPC.
    pub fn allows_http(self, path: &str) -> bool {
        self == Self::Full
            || match path {
                "/health" | "/livez" | "/readyz" => true,
                "/version" | "/metrics" => self == Self::Maintenance,
                _ => path.starts_with("/livez/") || path.starts_with("/readyz/"),
            }
    }
}

/// The common names of `--maintenance-client-cn` and `--backup-client-cn`.
#[derive(Clone, Debug, Default)]
pub struct LimitedNames {
    pub maintenance: Vec<String>,
    pub backup: Vec<String>,
}

impl LimitedNames {
    /// The caller at the other end of a new connection.
    pub fn caller(&self, address: Option<SocketAddr>, common_name: Option<String>) -> Caller {
        let scope = match &common_name {
            Some(name) if self.maintenance.contains(name) => Scope::Maintenance,
            Some(name) if self.backup.contains(name) => Scope::Backup,
            _ => Scope::Full,
        };
        Caller {
            address,
            account: Account::default(),
            common_name: common_name.map(Arc::from),
            scope,
            ..Caller::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_request_without_a_caller_is_an_internal_error() {
        let request = Request::new(());
        assert_eq!(Caller::of(&request).unwrap_err().code(), Code::Internal);
        assert_eq!(Caller::split(request).unwrap_err().code(), Code::Internal);
    }
}
