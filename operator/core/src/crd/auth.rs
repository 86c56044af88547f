//! Defines the parts of a StoreCluster that declare and report authentication.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::core::Rule;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Authentication of clients by their certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuthSpec {
    /// Enabled limits each client to its permissions, also after a restore. Disabled lets every
    /// client use all keys, and deletes no user.
    pub mode: AuthMode,
}

/// Whether the store checks its clients' permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AuthMode {
    Enabled,
    Disabled,
}

/// What a client may do with the keys under a prefix.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PermissionSpec {
    /// The text with which the keys begin, such as `/team-a/`. It has no wildcards.
    #[schemars(length(min = 1, max = 512))]
    pub prefix: String,
    /// What the client may do with those keys. A kube-apiserver needs ReadWrite.
    pub access: Access,
}

/// The kinds of access to keys.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Access {
    ReadWrite,
    Read,
    Write,
}

/// The state of authentication when the store last answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuthStatus {
    /// Whether the store checks its clients' permissions.
    pub enabled: bool,
    /// Whether the store has hibernated since. It then starts closed under `spec.auth`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hibernated: bool,
    /// The users of present and removed clients. Updated only while `spec.auth.mode` is Enabled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<UserStatus>,
}

/// The user of a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UserStatus {
    /// The client's common name.
    pub name: String,
    /// Whether the operator keeps this user, and deletes it with its client.
    pub managed: bool,
    /// Whether the store has this user. A deleted one stays listed, since a restore can revive it.
    pub exists: bool,
    /// When the client was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_time: Option<Time>,
    /// The names in `spec.clients` that have this common name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<String>,
    /// The certificate of a removed client with this common name, while it may be valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_certificate: Option<FormerCertificate>,
}

/// A certificate whose client was removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FormerCertificate {
    /// When its client was removed.
    pub removed_time: Time,
    /// The latest time at which it expires.
    pub not_after: Time,
}

/// A rule for the spec: with authentication, `spec.tls` must be absent or meet `condition`.
fn tls_rule(condition: &str, message: &str) -> Rule {
    let exempt = "!has(self.auth) || self.auth.mode != 'Enabled' || !has(self.tls)";
    Rule::new(format!("{exempt} || ({condition})")).message(message)
}

pub(super) fn needs_tls_rule() -> Rule {
    tls_rule(
        "(!has(self.tls.mode) || self.tls.mode != 'Disabled') && \
         (!has(self.tls.plaintext) || self.tls.plaintext != 'Allowed')",
        "auth would lock out clients without a certificate: tls.mode must be Enabled, and \
         tls.plaintext must be Refused",
    )
}

pub(super) fn needs_root_rule() -> Rule {
    tls_rule(
        "!has(self.tls.secrets) || has(self.tls.secrets.client)",
        "auth would lock out the operator: tls.secrets.client must name a certificate whose common \
         name is root",
    )
}

fn common_name(client: &str) -> String {
    format!("(has({client}.commonName) ? {client}.commonName : {client}.name)")
}

/// A rule for `spec.clients`. Permissions mean nothing to the store's own certificates.
pub(super) fn reserved_user_rule() -> Rule {
    let reserved = "['root', 'ballast-member', 'ballast-operator', 'ballast-backup']";
    let name = common_name("a");
    Rule::new(format!(
        "self.all(a, !has(a.permissions) || !({name} in {reserved}))"
    ))
    .message(
        "a client with permissions must not have the common name root, which may do everything, \
         nor ballast-member, ballast-operator or ballast-backup",
    )
}

/// A rule for `spec.clients`. The second client's certificate would reach the first one's keys.
pub(super) fn distinct_user_rule() -> Rule {
    let (own, other) = (common_name("a"), common_name("b"));
    Rule::new(format!(
        "self.all(a, !has(a.permissions) || self.exists_one(b, {own} == {other}))"
    ))
    .message(
        "a client with permissions must not share its common name with another client, since both \
         would be one user",
    )
}
