//! Linux networking: network namespaces, links, routes and nf_tables.
//!
//! The container runtime and the service proxy use it, which must not depend on each other. It knows nothing of
//! Kubernetes.

pub mod arp;
pub mod descriptors;
pub mod firewall;
pub mod icmp;
pub mod ipv4;
pub mod links;
pub mod ndp;
pub mod netns;
pub mod nfnetlink;
pub mod nftables;
pub mod packet_socket;
pub mod port_owner;
pub mod ruleset_monitor;
pub mod sandbox;

pub use formats::cidr::IpFamily;
pub use ipnet::{IpNet, Ipv4Net};

/// Network operation that failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot {what}: {detail}")]
pub struct NetError {
    /// Operation that failed, beginning with a verb.
    what: String,
    /// Cause.
    detail: String,
}

impl NetError {
    /// Returns a function that wraps an error. `what` is the operation that failed, beginning with a verb.
    pub fn of<E: std::error::Error>(what: impl Into<String>) -> impl FnOnce(E) -> NetError {
        let what = what.into();
        move |error| NetError {
            what,
            detail: error_chain(&error),
        }
    }

    /// Creates an error without a cause of its own type.
    pub fn new(what: impl Into<String>, detail: impl Into<String>) -> NetError {
        NetError {
            what: what.into(),
            detail: detail.into(),
        }
    }
}

/// Formats an error with its causes.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        // Some errors repeat their cause.
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
