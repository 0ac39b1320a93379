//! Looks up how an annotation is handled. [`crate::table`] defines families and entries.
//!
//! To support another controller, define its family in a submodule, and add it to [`FAMILIES`].

pub(crate) mod nginx;
mod orlop;
pub(crate) mod others;
mod snippet;
pub(crate) mod traefik;

use crate::table::{Entry, Family, Handling, block, entry_for_unknown_name};

/// All families. A key belongs to the first family that has its prefix.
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
const FAMILIES_AT_SERVICE: [Family; 5] = [
    others::HAPROXY,
    others::KONG,
    others::AWS,
    others::LEGACY,
    others::GKE_SERVICE,
];

/// Names that restrict access with any prefix: ingress-nginx can be configured with another prefix,
/// and users misspell it.
const RESTRICTIVE_NAMES: &str = "allowlist-source-range auth-secret auth-tls-secret auth-type \
    auth-url denylist-source-range router.middlewares whitelist-source-range \
    allow-source-ranges basic-auth-secret client-ca-secret deny-source-ranges";

/// Returns the entry for a key, or `None` if no Ingress controller reads the annotation.
pub(crate) fn find(key: &str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/').unwrap_or(("", key));
    if let Some(family) = FAMILIES.iter().find(|family| family.has_prefix(prefix)) {
        return Some(
            family
                .entry(name)
                .unwrap_or_else(|| entry_for_unknown_name(name)),
        );
    }
    restriction_by_name(
        name,
        "its prefix is unknown, and its name is that of a restriction of access",
    )
}

/// If `name` restricts access under any prefix, returns an entry that blocks the Ingress with
/// `reason`. The entry is never looked up by name, so its list of names can be empty.
fn restriction_by_name(name: &str, reason: &'static str) -> Option<Entry> {
    let name = name.to_ascii_lowercase();
    let nginx_entry = nginx::FAMILY.entry(&name);
    if RESTRICTIVE_NAMES
        .split_whitespace()
        .any(|restrictive| restrictive == name)
    {
        let is_host_wide = nginx_entry.is_some_and(|entry| entry.is_host_wide);
        return Some(Entry {
            is_host_wide,
            ..block("", reason)
        });
    }

    // Names that block with the prefix of ingress-nginx, such as snippets, block with any prefix.
    let entry = nginx_entry?;
    match entry.handling {
        Handling::Block | Handling::BlockUnless(_) => Some(Entry {
            note: reason,
            ..entry
        }),
        _ => None,
    }
}

/// Returns the entry that blocks with this reason, if a key of Orlop, ingress-nginx or Traefik
/// restricts access.
pub(crate) fn find_restriction(key: &str, reason: &'static str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/')?;
    if ![orlop::FAMILY, nginx::FAMILY, traefik::FAMILY]
        .iter()
        .any(|family| family.has_prefix(prefix))
    {
        return None;
    }

    if let Some(entry) = restriction_by_name(name, reason) {
        return Some(entry);
    }
    if traefik::is_service_middlewares(key) {
        return Some(block("", reason));
    }
    None
}

/// Returns the entry for the key of a Service's annotation, if that restricts access with another
/// controller than Traefik.
pub(crate) fn find_restriction_at_service(key: &str) -> Option<Entry> {
    let (prefix, name) = key.split_once('/')?;
    let family = FAMILIES_AT_SERVICE
        .iter()
        .find(|family| family.has_prefix(prefix))?;
    let entry = family
        .entry(name)
        .unwrap_or_else(|| entry_for_unknown_name(name));
    match entry.handling {
        Handling::Block => Some(entry),
        _ => None,
    }
}
