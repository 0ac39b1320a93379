//! The table of annotations. Each family is one file, and one line in [`FAMILIES`].

pub(crate) mod nginx;
mod orlop;
pub(crate) mod others;
mod snippet;
pub(crate) mod traefik;

use crate::table::{Entry, Family, Handling, block, unknown};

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

/// Families whose controllers also take restrictions from the Service of a backend.
const AT_SERVICE: [Family; 5] = [
    others::HAPROXY,
    others::KONG,
    others::AWS,
    others::LEGACY,
    others::GKE_SERVICE,
];

/// Names that restrict access with any prefix: ingress-nginx can be configured with another one, and users misspell it.
const RESTRICTIVE_NAMES: &str = "allowlist-source-range auth-secret auth-tls-secret auth-type auth-url \
    denylist-source-range router.middlewares whitelist-source-range \
    allow-source-ranges basic-auth-secret client-ca-secret deny-source-ranges";

/// Returns the entry for a key, or `None` if no Ingress controller reads the annotation.
pub(crate) fn find(key: &str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/').unwrap_or(("", key));
    if let Some(family) = FAMILIES.iter().find(|family| family.has_prefix(prefix)) {
        return Some(family.entry(name).unwrap_or_else(|| unknown(name)));
    }
    restriction(
        name,
        "its prefix is unknown, and its name is that of a restriction of access",
    )
}

/// Returns the entry that blocks with this reason, if a name restricts access whatever its prefix.
fn restriction(name: &str, reason: &'static str) -> Option<Entry> {
    let name = name.to_ascii_lowercase();
    let of_nginx = nginx::FAMILY.entry(&name);
    if RESTRICTIVE_NAMES
        .split_whitespace()
        .any(|each| each == name)
    {
        let is_host_wide = of_nginx.is_some_and(|entry| entry.is_host_wide);
        return Some(Entry {
            is_host_wide,
            ..block("", reason)
        });
    }

    // Snippets and the web application firewall.
    let blocking = of_nginx
        .filter(|entry| matches!(entry.handling, Handling::Block | Handling::BlockUnless(_)));
    blocking.map(|entry| Entry {
        note: reason,
        ..entry
    })
}

/// Returns the entry that blocks with this reason, if a key of Orlop, ingress-nginx or Traefik restricts access.
pub(crate) fn find_restriction(key: &str, reason: &'static str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/')?;
    if ![orlop::FAMILY, nginx::FAMILY, traefik::FAMILY]
        .iter()
        .any(|family| family.has_prefix(prefix))
    {
        return None;
    }
    restriction(name, reason)
        .or_else(|| traefik::is_service_middlewares(key).then_some(block("", reason)))
}

/// Returns the entry for the key of a Service's annotation, if that restricts access with another controller than Traefik.
pub(crate) fn find_restriction_at_service(key: &str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/')?;
    let entry = AT_SERVICE
        .iter()
        .find(|family| family.has_prefix(prefix))?
        .entry(name);
    Some(entry.unwrap_or_else(|| unknown(name)))
        .filter(|entry| matches!(entry.handling, Handling::Block))
}
