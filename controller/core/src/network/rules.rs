//! Rules of the network controllers that `orlop why` applies too.

pub use super::gateway::certificates::{DEFAULT_SECRET, secret_problem};
pub use super::gateway::classes::class_of;
pub use super::gateway::gateway_api::attachment::{
    allows_kind, listener_protocol, names_listener, shares_hostname,
};
pub use super::gateway::gateway_api::resolver::allows_namespace;
pub use super::gateway::gateway_api::rule::request_match;
pub use super::gateway::hostname::{contains as hostname_contains, covers as ingress_host_covers};
pub use super::gateway::ingress::dry_run::IngressObjects;
pub use super::gateway::ingress::paths::path_match_in;
pub use super::gateway::ingress::served::path_text;
pub use super::gateway::ingress::{SECRET_PREFIX as INGRESS_SECRET_PREFIX, dialect};
pub use super::gateway::publisher::has_problems;
pub use super::gateway::service_port::{BackendError, PortRef, find_in as find_backend_port};
pub use super::service_endpoints::{
    is_headless, managed_selector, publishes_not_ready, target_port,
};
