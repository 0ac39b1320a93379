//! Computes service rules and cluster DNS records from Services and EndpointSlices.
//!
//! A *frontend* is an address, protocol and port that clients connect to. A *backend* is an
//! endpoint to which such a connection is forwarded. This crate does no I/O: `proxy` applies its
//! results.
//!
//! - [`services`] computes the frontends and backends of a Service.
//! - [`host_ports`] does the same for the host ports of a pod.
//! - [`port_owners`] resolves conflicts about the ports of a node.
//! - [`ruleset`] tracks the rules in the kernel, and returns the changes that reach a new state.
//! - [`zone`] resolves cluster DNS names, and [`forwarding`] holds the state for all other names.
//! - [`announcer`] decides which node holds the address of a load balancer.
//! - [`network_policy`] compiles NetworkPolicies to the rules of a packet filter.
//! - [`gateway_config`] builds the configuration of the node's gateway.

pub mod announcer;
pub mod changes;
pub mod forwarding;
pub mod gateway_config;
pub mod host_ports;
pub mod lookups;
pub mod network_policy;
pub mod port_owners;
pub mod ruleset;
pub mod services;
pub mod zone;
