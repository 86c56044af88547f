//! Builds the contents of a store's Secrets, and the cert-manager Certificates that supply them.
//!
//! Pods and clients use only Secrets that the operator writes, whichever issuer signs. That lets
//! the operator overlap two authorities, and keep a broken certificate away from a running member.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::CustomResource;
use serde::{Deserialize, Serialize};

use super::owned;
use crate::cluster::names::{Holder, endpoints};
use crate::cluster::validate::Desired;
use crate::cluster::view::View;
use crate::crd::IssuerRef;
use crate::tls::{BACKUP_NAME, Credentials, MEMBER_NAME, OPERATOR_NAME, Subject};

/// On the authority's Secret: the `authorityGeneration` of its key.
pub const GENERATION: &str = "ballast.dev/authority-generation";
/// On a holder's Secret: the digest of the authority that signed its certificate.
pub const AUTHORITY: &str = "ballast.dev/authority";
/// On a holder's Secret: the hash of its certificate's `Subject`.
pub const SUBJECT: &str = "ballast.dev/subject";
/// On either: when it got its current authority, in seconds since the epoch.
pub const SINCE: &str = "ballast.dev/authority-since";

const KEYS: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
const HYPERSHIFT_KEYS: [&str; 3] = ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"];
/// etcd's administrator, so that the default client keeps working when auth is enabled.
const DEFAULT_CLIENT_NAME: &str = "root";

pub type SecretData = BTreeMap<String, ByteString>;

/// The fields of cert-manager's Certificate that the operator sets.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "cert-manager.io",
    version = "v1",
    kind = "Certificate",
    namespaced,
    schema = "disabled"
)]
#[serde(default, rename_all = "camelCase")]
pub struct CertificateSpec {
    pub secret_name: String,
    pub issuer_ref: IssuerRef,
    pub common_name: String,
    pub dns_names: Vec<String>,
    pub ip_addresses: Vec<String>,
    pub usages: Vec<String>,
    pub duration: String,
}

/// What the holder's certificate must say.
pub fn subject(desired: &Desired, holder: &Holder) -> Subject {
    let common_name = match holder {
        Holder::Member(_) => MEMBER_NAME,
        Holder::Operator => OPERATOR_NAME,
        Holder::Backup => BACKUP_NAME,
        Holder::Client => DEFAULT_CLIENT_NAME,
        Holder::NamedClient(name) => {
            let client = desired.tls.clients.iter().find(|(other, _)| other == name);
            client.map_or(name, |(_, common_name)| common_name)
        }
    };
    let mut hosts = Vec::new();
    for host in required_hosts(desired, holder) {
        // Each form that a pod's DNS search path resolves.
        let shorter = host
            .rmatch_indices('.')
            .take(2)
            .map(|(end, _)| host[..end].to_owned());
        hosts.extend(
            [host.clone(), format!("{host}.cluster.local")]
                .into_iter()
                .chain(shorter),
        );
    }
    if !hosts.is_empty() {
        // For `kubectl port-forward`.
        hosts.extend(["localhost", "127.0.0.1"].map(str::to_owned));
        hosts.extend(desired.tls.extra_names.iter().cloned());
    }
    Subject {
        common_name: common_name.to_owned(),
        hosts,
        validity_secs: desired.tls.validity_secs,
    }
}

/// The names in the published URLs of a member; none for any other holder.
pub fn required_hosts(desired: &Desired, holder: &Holder) -> Vec<String> {
    match holder {
        Holder::Member(ordinal) => vec![desired.member_host(*ordinal), desired.client_host()],
        _ => Vec::new(),
    }
}

/// The credentials in a Secret, without an editor's byte order mark. A missing file is empty.
pub fn credentials(secret: &Secret) -> Credentials {
    let [trust, certificate, key] = KEYS.map(|key| {
        let bytes = secret.data.as_ref().and_then(|data| data.get(key));
        bytes.map_or_else(String::new, |bytes| {
            String::from_utf8_lossy(&bytes.0).replace('\u{feff}', "")
        })
    });
    Credentials {
        trust,
        certificate,
        key,
    }
}

/// The contents of the authority's Secret.
pub fn authority_data(authority: &Credentials) -> SecretData {
    files(KEYS, authority)
}

/// The contents of a holder's Secret.
pub fn holder_data(view: &View, holder: &Holder, credentials: &Credentials) -> SecretData {
    let mut data = files(KEYS, credentials);
    if holder.is_client() {
        let (desired, tls) = (&view.desired, view.clients_use_tls());
        data.extend(files(HYPERSHIFT_KEYS, credentials));
        let urls = [
            ("endpoint", desired.endpoint(tls)),
            ("endpoints", endpoints(view).join(",")),
        ];
        data.extend(urls.map(|(key, value)| (key.to_owned(), ByteString(value.into_bytes()))));
    }
    data
}

fn files(keys: [&str; 3], credentials: &Credentials) -> SecretData {
    keys.into_iter()
        .zip([
            &credentials.trust,
            &credentials.certificate,
            &credentials.key,
        ])
        .filter(|(_, pem)| !pem.is_empty())
        .map(|(key, pem)| (key.to_owned(), ByteString(pem.clone().into_bytes())))
        .collect()
}

/// Name of the Certificate that supplies `secret`, and of the Secret that cert-manager writes.
pub fn issued_name(secret: &str) -> String {
    format!("{secret}-issued")
}

pub fn build_certificate(desired: &Desired, holder: &Holder, issuer: &IssuerRef) -> Certificate {
    let (name, subject) = (
        issued_name(&desired.secret(holder)),
        subject(desired, holder),
    );
    let server = (!subject.hosts.is_empty()).then_some("server auth");
    let usages = ["digital signature", "key encipherment", "client auth"]
        .into_iter()
        .chain(server);
    let (ip_addresses, dns_names) = subject
        .hosts
        .into_iter()
        .partition(|host| host.parse::<IpAddr>().is_ok());
    // cert-manager refuses less than an hour.
    let secs = subject.validity_secs.max(3600);
    Certificate {
        metadata: owned(desired, name.clone()),
        spec: CertificateSpec {
            secret_name: name,
            // Some releases of cert-manager fill in these defaults.
            issuer_ref: IssuerRef {
                name: issuer.name.clone(),
                kind: Some(issuer.kind.as_deref().unwrap_or("Issuer").to_owned()),
                group: Some(
                    issuer
                        .group
                        .as_deref()
                        .unwrap_or("cert-manager.io")
                        .to_owned(),
                ),
            },
            common_name: subject.common_name,
            dns_names,
            ip_addresses,
            usages: usages.map(str::to_owned).collect(),
            // As Go prints it, so that a write by cert-manager changes nothing.
            duration: format!("{}h{}m{}s", secs / 3600, secs / 60 % 60, secs % 60),
        },
    }
}
