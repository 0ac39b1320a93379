//! Benchmarks of the paths to a pod: the gateway compared with nginx and HAProxy, and a Service compared with the pod's
//! own address, with load from `h2load`; and the time until a change of a Service is in force.

pub mod backend;
pub mod gateway;
mod h2load;
mod idle;
mod proxies;
pub mod service;
pub mod service_changes;
mod testbed;

pub use h2load::Rounds;
