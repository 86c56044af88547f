//! Validates `spec.tls`, `spec.auth` and `spec.clients`.

use std::collections::BTreeMap;

use super::pods::is_user_key;
use crate::cluster::desired::{DesiredAuth, DesiredTls, Source};
use crate::crd::{ClientSpec, Plaintext, StoreClusterSpec, TlsMode};
use crate::tls::RESERVED_NAMES;

const DAY_SECS: i64 = 86_400;

pub(super) fn auth(spec: &StoreClusterSpec) -> DesiredAuth {
    let clients = spec.clients.iter().flatten().filter_map(|client| {
        let user = client.common_name.as_ref().unwrap_or(&client.name);
        let permissions = client.permissions.clone().unwrap_or_default();
        (!RESERVED_NAMES.contains(&user.as_str())).then(|| (user.clone(), permissions))
    });
    DesiredAuth {
        mode: spec.auth.as_ref().map(|auth| auth.mode),
        is_closed_by_default: false,
        is_implied: false,
        clients: clients.collect(),
    }
}

pub(super) fn validate(spec: &StoreClusterSpec, invalid: &mut Vec<String>) -> DesiredTls {
    let tls = spec.tls.clone().unwrap_or_default();
    let (mut clients, mut client_annotations) = (Vec::new(), BTreeMap::new());
    for client in spec.clients.iter().flatten() {
        let name = &client.name;
        let common_name = client.common_name.as_ref().unwrap_or(name);
        if RESERVED_NAMES.contains(&common_name.as_str()) {
            invalid.push(format!(
                "clients: the common name {common_name} is reserved"
            ));
        } else if tls.secrets.is_none() {
            clients.push((name.clone(), common_name.clone()));
            client_annotations.insert(name.clone(), annotations(client, invalid));
        } else if client.permissions.is_none() {
            // A client with permissions gets its user, and brings its own certificate.
            invalid.push(format!(
                "clients: with tls.secrets, the operator cannot issue a certificate for {name}"
            ));
        }
    }
    DesiredTls {
        enabled: spec
            .tls
            .as_ref()
            .map(|tls| tls.mode != Some(TlsMode::Disabled)),
        allow_plaintext: tls.plaintext.map(|policy| policy == Plaintext::Allowed),
        source: match (tls.secrets, tls.issuer_ref) {
            (Some(secrets), _) => Source::Secrets(secrets),
            (None, Some(issuer)) => Source::CertManager(issuer),
            (None, None) => Source::Operator,
        },
        trust: tls.trust,
        authority_generation: tls.authority_generation.unwrap_or(0),
        overlap_secs: tls.overlap_seconds.map_or(DAY_SECS, i64::from),
        has_overlap: tls.overlap_seconds.is_some(),
        validity_secs: tls.validity_seconds.map_or(365 * DAY_SECS, i64::from),
        extra_names: tls.extra_names.unwrap_or_default(),
        clients,
        client_annotations,
    }
}

/// Drops what Kubernetes would refuse, because the client's certificate could not be renewed.
fn annotations(client: &ClientSpec, invalid: &mut Vec<String>) -> BTreeMap<String, String> {
    let mut annotations = client.annotations.clone().unwrap_or_default();
    for (key, _) in annotations.extract_if(.., |key, _| !is_user_key(key)) {
        invalid.push(format!(
            "clients: the annotation {key:?} of {} is invalid or reserved, and is ignored",
            client.name
        ));
    }
    annotations
}
