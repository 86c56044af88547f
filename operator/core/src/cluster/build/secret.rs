//! Builds the contents of a store's Secrets, and the cert-manager Certificates that supply them.
//!
//! Pods and clients use only Secrets that the operator writes, whichever issuer signs. That lets
//! the operator overlap two authorities, and keep a broken certificate away from a running member.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ballast_archive::text_file;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::{CustomResource, ResourceExt};
use serde::{Deserialize, Serialize};

use super::{hash, owned};
use crate::cluster::desired::names::Holder;
use crate::cluster::desired::{Desired, Source};
use crate::cluster::view::View;
use crate::crd::IssuerRef;
use crate::crd::labels::FROM_SPEC_ANNOTATION;
use crate::store::accounts::ROOT;
use crate::tls::{BACKUP_NAME, Chain, Credentials, MEMBER_NAME, OPERATOR_NAME, Subject};

/// The values of `TRUST_ANNOTATION`.
pub const TRUST_ISSUER: &str = "Issuer";
pub const TRUST_ROOT: &str = "Root";

/// In the authority's Secret: the roots above the trusted intermediates. Only clients trust them.
const ROOTS_KEY: &str = "roots.crt";
/// cert-manager is asked for the same certificate at most this often, unless lives are very short.
const REISSUE_PAUSE_SECS: i64 = 300;
const KEYS: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
const HYPERSHIFT_KEYS: [&str; 3] = ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"];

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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renew_before: Option<String>,
}

/// Changes with those fields of the spec that ask for another authority.
pub fn source_hash(desired: &Desired) -> String {
    let tls = &desired.tls;
    match &tls.source {
        Source::Operator => hash(&tls.authority_generation),
        Source::CertManager(issuer) => hash(&(issuer, tls.trust)),
        Source::Secrets(names) => hash(&(names, tls.trust)),
    }
}

/// The annotations that the spec gives to the Secret of this name, and the record of their keys.
///
/// An annotation may make a tool copy the Secret, so it must go when the spec drops it.
pub fn spec_annotations(desired: &Desired, secret: &str) -> BTreeMap<String, String> {
    let mut annotations = desired.metadata.annotations.clone();
    for (client, own) in &desired.tls.client_annotations {
        if !own.is_empty() && desired.secret(&Holder::NamedClient(client.clone())) == secret {
            annotations.extend(own.clone());
        }
    }

    if !annotations.is_empty() {
        let keys: Vec<&str> = annotations.keys().map(String::as_str).collect();
        annotations.insert(FROM_SPEC_ANNOTATION.to_owned(), keys.join(","));
    }
    annotations
}

/// The keys of the annotations that the Secret has from an earlier spec, and no longer should.
pub fn dropped_annotations<'a>(desired: &Desired, live: &'a Secret) -> Vec<&'a str> {
    let Some(recorded) = live.annotations().get(FROM_SPEC_ANNOTATION) else {
        return Vec::new();
    };

    let wanted = spec_annotations(desired, &live.name_any());
    (recorded.split(',').chain([FROM_SPEC_ANNOTATION]))
        .filter(|key| !wanted.contains_key(*key))
        .collect()
}

/// What the holder's certificate must say.
pub fn subject(desired: &Desired, holder: &Holder) -> Subject {
    let common_name = match holder {
        Holder::Member(_) => MEMBER_NAME,
        Holder::Operator => OPERATOR_NAME,
        Holder::Backup => BACKUP_NAME,
        // The default client keeps working when authentication is enabled.
        Holder::Client => ROOT,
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

/// The credentials in a Secret, however an editor has encoded them. A missing file is empty.
pub fn credentials(secret: &Secret) -> Credentials {
    let [trust, certificate, key] = KEYS.map(|key| file(secret, key));
    Credentials {
        trust,
        certificate,
        key,
    }
}

/// The roots in the authority's Secret.
pub fn roots(secret: &Secret) -> String {
    file(secret, ROOTS_KEY)
}

fn file(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map_or_default(|bytes| text_file::decode(&bytes.0))
}

/// The contents of the authority's Secret.
pub fn authority_data(authority: &Credentials) -> SecretData {
    files(KEYS, authority)
}

/// The entry of the authority's Secret for its roots, if it has any.
pub fn roots_data(roots: &str) -> Option<(String, ByteString)> {
    (!roots.is_empty()).then(|| (ROOTS_KEY.to_owned(), ByteString(roots.into())))
}

/// The contents of a holder's Secret.
pub fn holder_data(view: &View, holder: &Holder, credentials: &Credentials) -> SecretData {
    let mut data = files(KEYS, credentials);
    if holder.is_client() {
        data.extend(files(HYPERSHIFT_KEYS, credentials));
        let urls = [
            ("endpoint", view.desired.endpoint(view.client_scheme())),
            ("endpoints", view.endpoints().join(",")),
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

/// Whether cert-manager wrote the Secret for a Certificate of the same name.
pub fn is_issued(secret: &Secret) -> bool {
    secret.annotations().get("cert-manager.io/certificate-name") == secret.metadata.name.as_ref()
}

/// False while the Secret still has the certificate of an earlier issuer.
pub fn is_from(secret: &Secret, issuer: &IssuerRef) -> bool {
    [("name", Some(&issuer.name)), ("kind", issuer.kind.as_ref())]
        .into_iter()
        .all(|(field, wanted)| {
            let found = secret
                .annotations()
                .get(&format!("cert-manager.io/issuer-{field}"));
            found.is_none() || found == wanted
        })
}

/// How long before its end a certificate that outlives its authority must be renewed.
///
/// cert-manager renews an authority after two thirds of its life, but nothing below it. So the
/// certificate is renewed just after that. If that brings the same authority, it is renewed again
/// each time that a quarter of the authority's remaining life has passed.
fn renew_before(issued: &Chain) -> Option<i64> {
    let (leaf, authority) = (issued.leaf(), issued.outlived()?);
    let pause = (authority.lifetime() / 20).clamp(1, REISSUE_PAUSE_SECS);
    let renewed = authority.not_before + authority.lifetime() * 2 / 3;
    let at = if leaf.not_before < renewed {
        renewed + (authority.lifetime() / 100).max(pause)
    } else {
        leaf.not_before + ((authority.not_after - leaf.not_before) / 4).max(pause)
    };
    Some(leaf.not_after - at).filter(|secs| *secs > leaf.lifetime() / 3)
}

/// As Go prints it, so that a write by cert-manager changes nothing.
fn go_duration(secs: i64) -> String {
    match [secs / 3600, secs / 60 % 60, secs % 60] {
        [0, 0, secs] => format!("{secs}s"),
        [0, minutes, secs] => format!("{minutes}m{secs}s"),
        [hours, minutes, secs] => format!("{hours}h{minutes}m{secs}s"),
    }
}

/// `issued` is the chain of the certificate that cert-manager has issued last.
pub fn build_certificate(
    desired: &Desired,
    holder: &Holder,
    issuer: &IssuerRef,
    issued: Option<&Chain>,
) -> Certificate {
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
            duration: go_duration(secs),
            // cert-manager refuses other values.
            renew_before: (issued.and_then(renew_before))
                .filter(|before| (300..secs).contains(before))
                .map(go_duration),
        },
    }
}
