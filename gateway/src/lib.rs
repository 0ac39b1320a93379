//! Gateway of one node: the reverse proxy that serves Ingress and Gateway API
//! (docs/adr/017-gateway-process.md).
//!
//! This crate runs in two processes. The agent calls [`supervise`], which holds the listening
//! sockets and starts the gateway process. That process calls [`serve`]. They talk over a Unix
//! socket (`control`).
//!
//! In the gateway process, a connection passes through these modules:
//!
//! 1. `server` accepts it, and gives it to a worker thread, on which it stays.
//! 2. `connection` reads the PROXY protocol and the TLS handshake, and relays the connection or
//!    serves HTTP on it.
//! 3. `request` asks [`gateway_core`] what to do with each request, and does it.
//! 4. `upstream` selects an endpoint, and sends the request on a connection from its pool.
//!
//! # Logging
//!
//! A log line about a request names the route in the field `route`. The name is passed down as a
//! borrowed string. A span per request would do the same, but would allocate and format its fields
//! even for the many requests that log nothing.

mod access_log;
mod client_socket;
mod clients;
mod clock;
mod connection;
mod control;
mod error_counts;
mod error_reports;
mod exchange;
mod gates;
mod gzip;
mod hold;
mod last_error;
mod metrics;
mod passwords;
mod rate_limits;
mod request;
mod request_body;
mod server;
mod settings;
mod snapshot;
mod socket_memory;
mod state;
mod supervisor;
mod tcp;
mod throttle;
mod tls;
mod upstream;
mod write_batch;

pub use control::{metrics, route_errors};
pub use gates::reports::IdleReports;
pub use gateway_core::forwarded::TrustedProxies;
pub use server::{ServeError, serve};
pub use settings::{Options, Settings};
pub use supervisor::{ListenError, Progress, supervise};

/// Error that is only logged, or passed to hyper.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Joins the message of an error and the messages of its causes with colons.
fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
