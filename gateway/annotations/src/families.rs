//! The table of annotations. Each family is one file, and one line in [`FAMILIES`].

pub(crate) mod nginx;
mod orlop;
mod others;
mod snippet;
pub(crate) mod traefik;

use crate::table::{Entry, Family, block, unknown};

/// All families. The first that has the prefix of a key counts.
pub(crate) const FAMILIES: &[Family] = &[
    orlop::FAMILY,
    nginx::FAMILY,
    traefik::FAMILY,
    others::KUBERNETES,
    others::HAPROXY,
    others::F5_NGINX,
    others::KONG,
    others::AWS,
    others::CONTOUR,
    others::APISIX,
    others::AUTHENTICATING_PROXIES,
    others::LEGACY,
    others::REMAINING,
];

/// Names that restrict access with any prefix: ingress-nginx can be configured with another one, and users misspell it.
const RESTRICTIVE_NAMES: &str = "allowlist-source-range auth-secret auth-tls-secret auth-type auth-url \
    denylist-source-range router.middlewares whitelist-source-range";

/// Returns the entry for a key, or `None` if no Ingress controller reads the annotation.
pub(crate) fn find(key: &str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/').unwrap_or(("", key));
    if let Some(family) = FAMILIES.iter().find(|family| family.has_prefix(prefix)) {
        return Some(family.entry(name).unwrap_or_else(|| unknown(name)));
    }
    let is_restrictive = RESTRICTIVE_NAMES.split_whitespace().any(|each| each == name);
    is_restrictive
        .then_some(block("", "its prefix is unknown, and its name is that of a restriction of access"))
}
