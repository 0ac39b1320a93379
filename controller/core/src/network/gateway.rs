//! Controllers of Ingress and Gateway API.
//!
//! They translate objects into fragments of the gateway's configuration (`gateway_core::fragment`),
//! and publish these for the nodes. The status of an object is a result of the same translation, so
//! it says what is really served.

pub mod classes;
pub mod gateway_api;
pub mod ingress;

mod annotations;
pub(super) mod certificates;
mod claims;
mod expressions;
pub(super) mod hostname;
mod key_match;
pub(super) mod publisher;
pub(super) mod service_port;
mod solver;
mod tls_cache;

pub use annotations_core::class::CONTROLLER_NAME;

#[cfg(test)]
mod test_cluster;
