//! Configuration of the gateway, and its decisions about connections and requests.
//!
//! A [`model::Config`] is compiled into a [`router::Router`]. With it, [`plan::plan_request`] turns
//! the head of a request into a response, or into the request for a service. [`retry::Retries`]
//! decides what follows a failed attempt.

pub mod addresses;
pub mod backlog;
pub mod client_share;
mod cors;
pub mod error_counts;
pub mod filter;
pub mod forwarded;
pub mod fragment;
mod hostname;
pub mod hostname_users;
pub mod htpasswd;
mod https_redirect;
pub mod idle;
pub mod limiter;
mod matcher;
pub mod message;
pub mod model;
pub mod ownership;
mod path;
pub mod pattern;
pub mod plan;
pub mod proxy_protocol;
pub mod replacement;
pub mod retry;
pub mod route_error;
pub mod router;
mod spelling;
pub mod upgrade;
pub mod watchdog;

/// User and group ID of the gateway process, by which NetworkPolicies recognize its connections.
/// Distributions and systemd do not assign this ID. Running as `nobody` instead would let other
/// daemons send signals to the process.
pub const USER_ID: u32 = 65520;
