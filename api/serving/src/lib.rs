//! Ports on which components serve metrics: the port of the kubelet, and the ports of scheduler,
//! controller manager and proxy as separate processes. As in Kubernetes, the API server
//! authenticates and authorizes their clients.

mod auth;
pub mod component;
mod listener;

pub use auth::{DelegatingAuth, Permission, Refusal};
pub use listener::{Endpoint, Response, TEXT, respond, serve};
