//! Builds the two Services of a store.
//!
//! `<name>` is headless and gives DNS names to all members, because peers must reach a member
//! before it can become ready. `<name>-client` routes clients to ready voters only: its main
//! port to any of them unless [`Routes`] names one, and one more port for each member to that
//! member alone.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{hash, owned, serving_selector, set_hash, store_selector};
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{
    CLIENT_PORT, Ordinal, PEER_PORT, member_port, member_port_name,
};

/// Where the ports of the client Service lead.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    /// The members that have a port of their own.
    pub members: BTreeSet<Ordinal>,
    /// The one member to which the main port leads, while the others are about to stop.
    pub main_member: Option<Ordinal>,
}

/// The Service for clients.
pub fn build_client_service(desired: &Desired, routes: &Routes) -> Service {
    let target = |ordinal| IntOrString::String(member_port_name(ordinal));

    let mut main_port = port("client", CLIENT_PORT);
    if let Some(ordinal) = routes.main_member {
        main_port.target_port = Some(target(ordinal));
    }
    let mut ports = vec![main_port];
    for ordinal in routes.members.iter().copied() {
        ports.push(ServicePort {
            target_port: Some(target(ordinal)),
            ..port(&member_port_name(ordinal), member_port(ordinal))
        });
    }

    with_hash(Service {
        metadata: owned(desired, desired.client_service()),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(serving_selector(&desired.name)),
            ports: Some(ports),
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
