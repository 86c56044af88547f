//! Defines the cluster's addresses, and connects the nodes' network namespaces.
//!
//! Node 1 shares the control plane's namespace, so Services and pods are reachable there. Every
//! other node has its own namespace, attached to that namespace's bridge.

use std::net::Ipv4Addr;

use anyhow::Result;

use crate::host::netns::NetworkNamespace;

/// Nodes are numbered from 1 to this.
pub(super) const NODES_MAX: u8 = 6;
pub(super) const POD_NETWORK: &str = "10.244.0.0/16";
pub(super) const SERVICE_NETWORK: &str = "10.96.0.0/16";
/// The cluster IP of the Service `kubernetes`.
pub(super) const SERVICE_ADDRESS: &str = "10.96.0.1";
/// The cluster IP of CoreDNS, as in `manifests/coredns.yaml`.
pub(super) const DNS_ADDRESS: &str = "10.96.0.10";
pub(super) const DOMAIN: &str = "cluster.local";
/// The device that [`NetworkNamespace::create`] adds.
const BRIDGE: &str = "node0";

pub(super) const fn address(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 250, 0, node)
}

/// The node's part of [`POD_NETWORK`].
pub(super) fn pod_subnet(node: u8) -> String {
    format!("10.244.{}.0/24", node - 1)
}

pub(super) fn namespace(cluster: &str, node: u8) -> NetworkNamespace {
    match node {
        1 => NetworkNamespace::named(&format!("ballast-{cluster}")),
        _ => NetworkNamespace::named(&format!("ballast-{cluster}.{node}")),
    }
}

/// Creates a node's namespace, with routes to the pods of all possible nodes.
pub(super) fn create(cluster: &str, node: u8) -> Result<NetworkNamespace> {
    let own = namespace(cluster, node);
    own.create(&address(node).to_string(), 24)?;
    // Without an explicit MAC address, a bridge changes its address as ports come and go.
    let mac = format!("02:00:00:00:00:{node:02x}");
    own.ip(&["link", "set", BRIDGE, "address", &mac])?;
    if node != 1 {
        let (first, link) = (namespace(cluster, 1), link(node));
        let peer = ["peer", "name", &link, "netns", own.name()];
        first.ip(&[["link", "add", &link, "type", "veth"], peer].concat())?;
        for side in [&first, &own] {
            side.ip(&["link", "set", &link, "master", BRIDGE, "up"])?;
        }
    }
    for other in (1..=NODES_MAX).filter(|&other| other != node) {
        let gateway = address(other).to_string();
        own.ip(&["route", "add", &pod_subnet(other), "via", &gateway])?;
    }
    Ok(own)
}

/// Unplugs a node: its connections go silent instead of being reset.
pub(super) fn disconnect(cluster: &str, node: u8) -> Result<()> {
    namespace(cluster, 1).ip(&["link", "delete", &link(node)])
}

fn link(node: u8) -> String {
    format!("link{node}")
}
