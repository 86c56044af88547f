//! Defines the sections of a StoreCluster that configure certificates and clients.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::auth::PermissionSpec;

const OBJECT_NAME: &str = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$";

/// Mutual TLS. The operator issues the certificates, unless `issuerRef` or `secrets` is set.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!(has(self.issuerRef) && has(self.secrets))").message("must set at most one of issuerRef and secrets"))]
pub struct TlsSpec {
    /// Enabled or Disabled. A running store is converted member by member. Defaults to `Enabled`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<TlsMode>,

    /// Whether members also accept connections without TLS, and so without a certificate. If
    /// omitted, a store that already accepts plaintext continues to, and other stores refuse it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plaintext: Option<Plaintext>,

    /// The cert-manager issuer of all certificates. It must fill in `ca.crt`. If omitted, the
    /// operator issues the certificates, unless `secrets` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,

    /// Existing Secrets to take the certificates from. If omitted, the operator issues the
    /// certificates, unless `issuerRef` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<TlsSecrets>,

    /// If an intermediate CA signs the members' certificates, whether members trust only that CA
    /// (Issuer) or its root CA (Root). If omitted, a store that already trusts the root continues
    /// to, and other stores trust the issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,

    /// Change this number to replace the operator's certificate authority for this store. Defaults
    /// to `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority_generation: Option<i32>,

    /// Seconds that clients get to load a new CA before it is used, and again to load their new
    /// certificate before the old CA is distrusted. Defaults to `86400`, one day. A rotation that
    /// starts automatically may wait longer, unless this is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub overlap_seconds: Option<i32>,

    /// Lifetime of a certificate, which is renewed after two thirds of it. Defaults to `31536000`,
    /// 365 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 120, max = 94_608_000))]
    pub validity_seconds: Option<i32>,

    /// Further DNS names and IP addresses for the members' certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 32),
        inner(length(max = 253), regex(pattern = "^[-*.:A-Za-z0-9]+$"))
    )]
    pub extra_names: Option<Vec<String>>,
}

/// Whether the store uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TlsMode {
    Enabled,
    Disabled,
}

/// Whether a store with TLS also accepts plain text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Plaintext {
    Allowed,
    Refused,
}

/// The authority of a chain that members trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Trust {
    Issuer,
    Root,
}

/// A cert-manager issuer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct IssuerRef {
    /// Name of the issuer.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME))]
    pub name: String,
    /// Issuer or ClusterIssuer. Defaults to `Issuer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub kind: Option<String>,
    /// API group of an external issuer. Defaults to `cert-manager.io`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub group: Option<String>,
}

/// Names of Secrets with the keys `ca.crt`, `tls.crt` and `tls.key`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TlsSecrets {
    /// For all members: common name `ballast-member`, valid for `*.<store>.<namespace>.svc` and
    /// `<store>-client.<namespace>.svc`, for server and client authentication.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME))]
    pub member: String,
    /// For the operator: common name `ballast-operator`.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME))]
    pub operator: String,
    /// For backup pods: common name `ballast-backup`.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME))]
    pub backup: String,
    /// For the Secret `<store>-client`. If omitted, that Secret has no certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME))]
    pub client: Option<String>,
}

/// A client with its own certificate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientSpec {
    /// Suffix of the client's Secret.
    #[schemars(length(max = 63), regex(pattern = OBJECT_NAME))]
    pub name: String,
    /// Common name of the certificate, which is the user once auth is enabled. Defaults to `name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub common_name: Option<String>,
    /// The keys that the client may use. A new store enforces them, and any other once `auth.mode`
    /// is Enabled. If omitted, the client needs a user that somebody else has made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["prefix"]))]
    pub permissions: Option<Vec<PermissionSpec>>,
    /// Annotations of this client's Secret alone, such as those that let a tool copy it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: Option<BTreeMap<String, String>>,
}
