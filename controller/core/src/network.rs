//! Controllers of endpoints, load balancers, Ingresses, Gateways, pod and service CIDRs and the
//! Service of the cluster DNS.

pub mod dns_service;
pub mod endpoint;
pub mod endpoint_slice;
pub mod gateway;
pub mod load_balancer;
pub mod network_attachment;
pub mod node_ipam;
pub mod rules;
pub mod scale_to_zero;
pub mod service_cidr;

// Helpers that several of these controllers use.
mod public_addresses;
mod service_endpoints;
