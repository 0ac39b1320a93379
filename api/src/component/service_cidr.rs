//! States of a ServiceCIDR, which the API server, its controller and the nodes must agree on (KEP-1880).

use std::net::IpAddr;

use formats::cidr::IpNet;

use crate::cidr;

/// Name of the ServiceCIDR with the ranges that the servers are configured with.
pub const DEFAULT_NAME: &str = "kubernetes";
/// Finalizer that keeps a deleted ServiceCIDR as long as Services need it.
pub const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Type of the condition that allows new Services in the range.
pub const READY: &str = "Ready";
/// Message of [`READY`] if it is true.
pub const READY_MESSAGE: &str = "Kubernetes Service CIDR is ready";
/// Reason of [`READY`] for a deleted range that was ready. Nodes still serve it.
pub const TERMINATING: &str = "Terminating";

/// Returns the ranges in `spec.cidrs`, which has at most one for each IP family.
pub fn ranges<'a>(cidrs: impl IntoIterator<Item = &'a str>) -> Vec<IpNet> {
    cidrs
        .into_iter()
        .filter_map(cidr::parse)
        .map(|range| range.trunc())
        .collect()
}

/// Returns the address of the cluster DNS in a range of the default ServiceCIDR: the tenth, as with kubeadm.
pub fn dns_address(range: IpNet) -> Option<IpAddr> {
    formats::cidr::nth(range, 10)
}
