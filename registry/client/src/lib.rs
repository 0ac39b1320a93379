//! Requests to registries outside the cluster: TLS, redirects, challenges and tokens.
//!
//! Nodes and the commands `orlop image pull` and `push` use this client. Any response can ask for credentials: a registry
//! may protect only some repositories, and tokens expire during long transfers.
//!
//! - Credentials go only to the registry, and to the token server that it names.
//! - Every URL that a server sends is checked before it is requested (`referral.rs`), and so is every address that a name
//!   resolves to (`resolver.rs`).

mod client;
mod error;
mod referral;
mod resolver;
#[cfg(test)]
mod tests;
mod token;
mod transport;

pub use client::{Client, Config};
pub use error::{Error, origin, root_cause};
pub use referral::is_loopback;
pub use token::Credentials;
pub use transport::{TlsConfig, TlsError};
