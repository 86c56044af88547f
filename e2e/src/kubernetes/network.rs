//! Defines the addresses that the control plane and the node must agree on.

pub(super) const POD_NETWORK: &str = "10.244.0.0/16";
/// The only node's part of [`POD_NETWORK`].
pub(super) const POD_SUBNET: &str = "10.244.0.0/24";
pub(super) const SERVICE_NETWORK: &str = "10.96.0.0/16";
/// The cluster IP of the Service `kubernetes`.
pub(super) const SERVICE_ADDRESS: &str = "10.96.0.1";
/// The cluster IP of CoreDNS, as in `manifests/coredns.yaml`.
pub(super) const DNS_ADDRESS: &str = "10.96.0.10";
pub(super) const DOMAIN: &str = "cluster.local";
