//! Builds the two Services of a store.
//!
//! `<name>` is headless and gives DNS names to all members, because peers must reach a member
//! before it can become ready. `<name>-client` routes clients to ready voters only.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{hash, owned, serving_selector, set_hash, store_selector};
use crate::cluster::names::{CLIENT_PORT, PEER_PORT};
use crate::cluster::validate::Desired;

/// The Service for clients. `serving_only` is false until the pods of release 0.1 are labelled.
pub fn build_client_service(desired: &Desired, serving_only: bool) -> Service {
    let selector = if serving_only {
        serving_selector
    } else {
        store_selector
    };
    with_hash(Service {
        metadata: owned(desired, desired.client_service()),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(selector(&desired.name)),
            ports: Some(vec![port("client", CLIENT_PORT)]),
            ..ServiceSpec::default()
        }),
        status: None,
    })
}

/// The headless Service that gives members their DNS names.
pub fn build_peer_service(desired: &Desired) -> Service {
    with_hash(Service {
        metadata: owned(desired, desired.peer_service()),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(store_selector(&desired.name)),
            ports: Some(vec![port("peer", PEER_PORT), port("client", CLIENT_PORT)]),
            ..ServiceSpec::default()
        }),
        status: None,
    })
}

fn port(name: &str, number: u16) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: number.into(),
        target_port: Some(IntOrString::Int(number.into())),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    }
}

fn with_hash(mut service: Service) -> Service {
    let hash = hash(&service);
    set_hash(&mut service.metadata, hash);
    service
}
