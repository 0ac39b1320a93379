//! Benchmarks of the paths to a pod: the gateway compared with nginx and HAProxy, and a Service compared with the pod's
//! own address. The load comes from `h2load`.

pub mod backend;
pub mod gateway;
mod h2load;
mod idle;
mod proxies;
pub mod service;
mod testbed;

pub use h2load::Rounds;
