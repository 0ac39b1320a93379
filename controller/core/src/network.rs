//! Controllers of endpoints, load balancers, Ingresses, Gateways and pod CIDRs.

pub mod endpoint;
pub mod endpoint_slice;
pub mod gateway;
pub mod load_balancer;
pub mod node_ipam;

// What they have in common.
mod service_endpoints;
