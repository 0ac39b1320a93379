//! Resolves host names, and leaves out the addresses that a registry may not direct a request to.
//!
//! The client connects to exactly the addresses that were checked, so a second DNS answer cannot evade the check.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

use crate::referral::{is_loopback, reaches_this_host};

/// Variables that can name a proxy. The host's administrator sets them, so it may have any address.
const PROXY_VARIABLES: [&str; 6] = [
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "ALL_PROXY",
    "all_proxy",
];

/// DNS resolver for the requests to one registry.
#[derive(Clone)]
pub struct Resolver {
    registry_host: String,
    /// Whether the registry is on this host. The first answer for its name decides, which prevents DNS rebinding.
    is_registry_local: Arc<OnceLock<bool>>,
}

fn is_proxy(host: &str) -> bool {
    let names_host = |url: String| {
        url.split(['/', '@', ':'])
            .any(|part| part.eq_ignore_ascii_case(host))
    };
    PROXY_VARIABLES
        .iter()
        .any(|variable| std::env::var(variable).is_ok_and(names_host))
}

// === impl Resolver ===

impl Resolver {
    pub fn new(registry: &Url) -> Self {
        let is_local = if is_loopback(registry.authority()) {
            OnceLock::from(true)
        } else {
            OnceLock::new()
        };
        let registry_host = registry.host_str().unwrap_or_default().to_owned();
        Self {
            registry_host,
            is_registry_local: Arc::new(is_local),
        }
    }

    /// Returns those addresses of a host that the client may connect to.
    fn allowed(&self, host: &str, mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if host == self.registry_host {
            self.is_registry_local.get_or_init(|| {
                addresses
                    .iter()
                    .all(|address| reaches_this_host(address.ip()))
            });
        }

        let allows_loopback = self.is_registry_local.get() == Some(&true);
        addresses.retain(|address| {
            let ip = address.ip();
            !formats::cidr::may_be_cloud_metadata(ip) && (allows_loopback || !reaches_this_host(ip))
        });
        addresses
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            let host = name.as_str();
            let found: Vec<SocketAddr> = tokio::net::lookup_host((host, 0)).await?.collect();
            let allowed = if is_proxy(host) {
                found
            } else {
                resolver.allowed(host, found)
            };
            if allowed.is_empty() {
                let message = format!(
                    "{host} has only loopback or link-local addresses; correct its DNS records, or the \
                     configuration of the registry"
                );
                return Err(message.into());
            }

            let addresses: Addrs = Box::new(allowed.into_iter());
            Ok(addresses)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a series of DNS answers. Each is a host, its address, and whether that is allowed.
    fn check(registry: &str, answers: &[(&str, &str, bool)]) {
        let resolver = Resolver::new(&Url::parse(registry).unwrap());
        for (host, ip, is_allowed) in answers {
            let allowed = resolver.allowed(host, vec![SocketAddr::new(ip.parse().unwrap(), 0)]);
            assert_eq!(
                !allowed.is_empty(),
                *is_allowed,
                "{registry}: {host} at {ip}"
            );
        }
    }

    #[test]
    fn names_cannot_lead_to_this_host_or_a_metadata_service() {
        let answers = [
            ("registry.lan", "192.168.1.5", true),
            ("auth.lan", "10.0.0.7", true),
            ("auth.lan", "169.254.169.254", false),
            ("auth.lan", "::ffff:127.0.0.1", false),
            ("registry.lan", "127.0.0.1", false),
            ("registry.lan", "169.254.169.254", false),
        ];
        check("https://registry.lan", &answers);
    }

    #[test]
    fn registry_on_this_host_can_use_loopback() {
        check(
            "http://own:5000",
            &[("own", "127.0.1.1", true), ("auth", "127.0.0.1", true)],
        );
        check(
            "http://localhost:5000",
            &[
                ("auth", "127.0.0.1", true),
                ("auth", "169.254.169.254", false),
            ],
        );
    }
}
