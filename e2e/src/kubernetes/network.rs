//! Defines the cluster's addresses, and connects the nodes' network namespaces.
//!
//! Node 1 shares the control plane's namespace, so Services and pods are reachable there. Every
//! other node has its own namespace, attached to that namespace's bridge.
//!
//! With `BALLAST_E2E_IPV6`, pods and Services have only IPv6, and nodes both families.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use crate::host::netns::NetworkNamespace;

/// Nodes are numbered from 1 to this.
pub(super) const NODES_MAX: u8 = 9;
pub(super) const DOMAIN: &str = "cluster.local";
/// The device that [`NetworkNamespace::create`] adds.
const BRIDGE: &str = "node0";

pub(super) const fn address(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 250, 0, node)
}

/// The addresses of pods and Services.
pub(super) struct Family {
    pub pods: &'static str,
    pub services: &'static str,
    /// The cluster IP of the Service `kubernetes`.
    pub api_server: &'static str,
    /// The cluster IP of CoreDNS.
    pub dns: &'static str,
    pub anywhere: &'static str,
}

pub(super) const IPV4: Family = Family {
    pods: "10.244.0.0/16",
    services: "10.96.0.0/16",
    api_server: "10.96.0.1",
    dns: "10.96.0.10",
    anywhere: "0.0.0.0/0",
};
const IPV6: Family = Family {
    pods: "fd00:10:244::/56",
    services: "fd00:10:96::/112",
    api_server: "fd00:10:96::1",
    dns: "fd00:10:96::a",
    anywhere: "::/0",
};

fn is_ipv6() -> bool {
    std::env::var_os("BALLAST_E2E_IPV6").is_some()
}

pub(super) fn family() -> Family {
    if is_ipv6() { IPV6 } else { IPV4 }
}

/// How pods reach the node that has this address.
pub(super) fn for_pods(node: Ipv4Addr) -> IpAddr {
    if is_ipv6() {
        Ipv6Addr::new(0xfd00, 0x10, 0x250, 0, 0, 0, 0, node.octets()[3].into()).into()
    } else {
        node.into()
    }
}

/// The node's part of the pods' network.
pub(super) fn pod_subnet(node: u8) -> String {
    if is_ipv6() {
        format!("fd00:10:244:{}::/64", node - 1)
    } else {
        format!("10.244.{}.0/24", node - 1)
    }
}

pub(super) fn namespace(cluster: &str, node: u8) -> NetworkNamespace {
    match node {
        1 => NetworkNamespace::named(&format!("ballast-{cluster}")),
        _ => NetworkNamespace::named(&format!("ballast-{cluster}.{node}")),
    }
}

/// Creates a node's namespace, with routes to the pods of all possible nodes.
pub(super) fn create(cluster: &str, node: u8) -> Result<NetworkNamespace> {
    super::started::note(cluster)?;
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
    if is_ipv6() {
        let address = format!("{}/64", for_pods(address(node)));
        own.ip(&["address", "add", &address, "dev", BRIDGE, "nodad"])?;
        own.ip(&["-6", "route", "add", "default", "dev", BRIDGE])?;
        own.inside(|| fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
    }
    for other in (1..=NODES_MAX).filter(|&other| other != node) {
        let gateway = for_pods(address(other)).to_string();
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
