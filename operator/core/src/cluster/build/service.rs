//! Builds the two Services of a store.
//!
//! `<name>` is headless and gives DNS names to all members, because peers must reach a member
//! before it can become ready. `<name>-client` routes clients to ready voters only: its main
//! port to any of them unless [`Routes`] names one, and one more port for each member to that
//! member alone.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{hash, owned, serving_selector, set_hash, store_selector};
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{
    CLIENT_PORT, Ordinal, PEER_PORT, member_port, member_port_name,
};

/// What the client Service can select, given the pods that earlier releases created.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    /// False until the pods of release 0.1 are labelled.
    pub serving_only: bool,
    /// For each ordinal, whether its pod has a port name of its own. If not, any voter stands in.
    pub members: BTreeMap<Ordinal, bool>,
    /// The one member to which the main port leads, while the others are about to stop.
    pub main_member: Option<Ordinal>,
}

impl Routes {
    /// The target port that leads to this member alone, or else to any voter.
    fn target(&self, member: Option<Ordinal>) -> IntOrString {
        match member.filter(|ordinal| self.members.get(ordinal) == Some(&true)) {
            Some(ordinal) => IntOrString::String(member_port_name(ordinal)),
            None => IntOrString::Int(CLIENT_PORT.into()),
        }
    }
}

/// The Service for clients.
pub fn build_client_service(desired: &Desired, routes: &Routes) -> Service {
    let mut ports = vec![ServicePort {
        target_port: Some(routes.target(routes.main_member)),
        ..port("client", CLIENT_PORT)
    }];
    for ordinal in routes.members.keys().copied() {
        ports.push(ServicePort {
            target_port: Some(routes.target(Some(ordinal))),
            ..port(&member_port_name(ordinal), member_port(ordinal))
        });
    }

    let selector = if routes.serving_only {
        serving_selector
    } else {
        store_selector
    };
    with_hash(Service {
        metadata: owned(desired, desired.client_service()),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(selector(&desired.name)),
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
