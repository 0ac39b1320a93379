//! URLs at which the Ingresses of an App answer.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::networking::v1::{Ingress, IngressRule, IngressSpec};

use crate::object::Object as _;

/// URL of an Ingress.
#[derive(Debug, PartialEq, Eq)]
pub struct Url {
    /// Whether the scheme is `https`.
    pub has_tls: bool,
    /// Hostname.
    pub host: String,
    /// Path, with its first slash.
    pub path: String,
}

/// Returns the URL with the shortest path of each host, and the name of its Ingress.
pub fn urls(ingresses: &[Ingress]) -> Vec<(String, Url)> {
    let mut hosts = BTreeMap::<&str, (String, Url)>::new();
    for ingress in ingresses {
        let Some(spec) = &ingress.spec else { continue };
        for rule in spec.rules.iter().flatten() {
            let Some(host) = rule.host.as_deref() else {
                continue;
            };
            let url = Url {
                has_tls: has_tls(spec, host),
                host: host.to_owned(),
                path: shortest_path(rule).to_owned(),
            };
            if hosts
                .get(host)
                .is_none_or(|(_, known)| url.path.len() < known.path.len())
            {
                hosts.insert(host, (ingress.name().to_owned(), url));
            }
        }
    }
    hosts.into_values().collect()
}

/// Returns whether an Ingress has a certificate for a host, or for the wildcard of its domain.
fn has_tls(spec: &IngressSpec, host: &str) -> bool {
    let (_, domain) = host.split_once('.').unwrap_or_default();
    let wildcard = format!("*.{domain}");
    spec.tls
        .iter()
        .flatten()
        .flat_map(|tls| tls.hosts.iter().flatten())
        .any(|name| name == host || *name == wildcard)
}

fn shortest_path(rule: &IngressRule) -> &str {
    rule.http
        .iter()
        .flat_map(|http| &http.paths)
        .map(|path| path.path.as_deref().unwrap_or("/"))
        .min_by_key(|path| path.len())
        .unwrap_or("/")
}

// === impl Url ===

impl Url {
    /// Returns whether it stands for many URLs, by a wildcard or a regular expression.
    pub fn is_pattern(&self) -> bool {
        self.host.starts_with('*') || self.path.contains(['*', '(', '[', '$', '^', '?'])
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = if self.path == "/" { "" } else { &self.path };
        let scheme = if self.has_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{path}", self.host)
    }
}
