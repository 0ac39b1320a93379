//! HTTP server of the API: TLS, authentication, watches, streams and the node tunnel.
//!
//! `apiserver-core` decides what a request does. This crate does not interpret objects.
//!
//! [`Server::start`] is the entry point. To follow a request, read the modules `connection`,
//! `handler` and `handler::execute`, in this order.

mod admin_handlers;
mod aggregator_client;
mod api_service_checker;
mod audit_log;
mod backup_command;
mod backup_runner;
mod bootstrap_reconciler;
mod cert_verifier;
mod client_certificate;
mod connection;
mod conversion_cache;
mod denial_log;
mod endpoint_reconciler;
pub mod explainer;
mod explanations;
mod flow_control;
mod handler;
mod health;
mod heartbeats;
mod history;
mod http_response;
mod image_registry;
mod in_process;
mod inflight_limit;
mod key_rotation;
mod keyed_mutex;
mod metrics;
mod oidc_authenticator;
mod openapi;
mod other_clusters;
mod peer_tls;
pub mod pki;
mod planned_writes;
mod relay;
mod request_body;
mod response_body;
mod rollout_cache;
mod route_errors;
mod server;
mod server_state;
mod sessions;
mod simulations;
mod stats_client;
mod streams;
mod tls;
pub mod tunnel;
mod unauthenticated;
mod upgrades;
mod watch_hub;
mod webhook_client;
mod worker_pool;

pub use admin_handlers::to_member_info;
pub use apiserver_core::audit::AuditPolicy;
pub use apiserver_core::overlay_hosts::OverlayConfig;
pub use apiserver_core::user::{ALERTS, MASTERS};
pub use apiserver_core::{ApiServerConfig, User};
pub use apiserver_core::{
    authn::oidc, fencing, keyring as keys, node_names, restored_cluster, storage_keys,
};
pub use audit_log::{AuditOptions, LogRotation};
pub use backup_runner::{BackupCall, BackupRunner};
pub use in_process::{Identity, InProcessService};
pub use oidc_authenticator::OidcSetupError;
pub use peer_tls::PeerConnector;
pub use planned_writes::PlannedWriteError;
pub use registry::Registry;
pub use response_body::{BodyError, ServerBody};
pub use server::{Server, ServerOptions, StartError};
pub use server_state::ConnectionLimits;
pub use streams::spdy::frames as spdy;
pub use tls::TlsError;
pub use upgrades::{cluster_version, without_upgrade_state};
