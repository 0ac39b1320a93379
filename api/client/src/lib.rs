//! Client for the API server: requests, informers, events and leader election.
//!
//! Components send requests with a [`Client`], and use an [`InformerFactory`] for objects that they read often. The
//! logic of both is in `client-core`.

mod availability;
mod connect;
mod connection_pool;
mod credentials;
mod dynamic;
mod failover;
mod heartbeats;
mod request_metrics;
mod routes;
mod transport;
mod typed;
mod watch_connection;

pub mod clock;
pub mod disk_cache;
pub mod event_recorder;
pub mod informer;
pub mod leader_election;
pub mod params;
pub mod watch;

pub use client_core as core;
pub use client_core::error::{ClientError, unless_missing};
pub use kube;

pub use self::availability::ServerReturns;
pub use self::credentials::{ConnectError, parse_ca_certificates};
pub use self::informer::{
    AnyChangeStream, AnyInformer, ChangeStream, InformerFactory, ListScope, SharedInformer,
};
pub use self::routes::{Route, Routes};
pub use self::transport::{Client, ResponseBody};
