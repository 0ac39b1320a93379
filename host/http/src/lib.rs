//! HTTP without any knowledge of Kubernetes: clients for other servers, and HTTP/1.1 connections over any stream.

mod causes;
mod client;
mod connection;
pub mod rare_event;
pub mod spdy;
mod tls;

pub use causes::with_causes;
pub use client::{build_with_optional_roots, builder};
pub use connection::{BoxBody, Connection, Stream, box_body, connect, serve, settings_with_timer};
pub use tls::unauthenticated_tls;
