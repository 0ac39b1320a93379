//! URLs at which the Ingresses of an App answer.

use std::collections::BTreeMap;
use std::fmt;

use api::json::fields::{items, text};
use serde_json::Value;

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

/// Returns one URL for each host, that of its shortest path, with the name of its Ingress.
pub fn urls(ingresses: &[&Value]) -> Vec<(String, Url)> {
    let mut hosts = BTreeMap::<&str, (String, Url)>::new();
    for ingress in ingresses {
        let spec = &ingress["spec"];
        let secured: Vec<&Value> = items(&spec["tls"])
            .iter()
            .flat_map(|tls| items(&tls["hosts"]))
            .collect();
        for rule in items(&spec["rules"]) {
            let Some(host) = rule["host"].as_str() else {
                continue;
            };
            let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
            let has_tls = secured
                .iter()
                .any(|&name| *name == host || *name == wildcard);
            let paths = items(&rule["http"]["paths"])
                .iter()
                .map(|path| path["path"].as_str().unwrap_or("/"));
            let path = paths.min_by_key(|path| path.len());
            let url = Url {
                has_tls,
                host: host.to_owned(),
                path: path.unwrap_or("/").to_owned(),
            };
            if hosts
                .get(host)
                .is_none_or(|(_, known)| url.path.len() < known.path.len())
            {
                hosts.insert(host, (text(&ingress["metadata"]["name"]).to_owned(), url));
            }
        }
    }
    hosts.into_values().collect()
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
        write!(
            f,
            "{}://{}{path}",
            if self.has_tls { "https" } else { "http" },
            self.host
        )
    }
}
