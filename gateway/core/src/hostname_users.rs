//! Keeps wildcards, and rules without a hostname, from getting the requests for a hostname of
//! another namespace.
//!
//! A *user* is a namespace, a Gateway, or the shared route tables of Ingresses. The controllers
//! publish the users of each hostname that has an owner (docs/adr/042-hostname-owners.md).

use std::collections::{BTreeMap, BTreeSet};

use crate::hostname::HostnameMap;

/// User that stands for the route tables of Ingresses, which all namespaces share. The router
/// additionally checks the namespace of each route in them.
pub const INGRESSES: &str = "/ingresses";

/// Start of the users that stand for Gateways.
const GATEWAY_PREFIX: &str = "/gateways/";

/// Users by hostname.
#[derive(Debug, Default)]
pub(crate) struct HostnameUsers(HostnameMap<BTreeSet<String>>);

/// Returns the user that stands for the Gateway with this UID. No namespace has such a name.
pub fn gateway(uid: &str) -> String {
    format!("{GATEWAY_PREFIX}{uid}")
}

/// Returns whether a user stands for a Gateway.
pub(crate) fn is_gateway(user: &str) -> bool {
    user.starts_with(GATEWAY_PREFIX)
}

impl HostnameUsers {
    pub(crate) fn new(users: &BTreeMap<String, BTreeSet<String>>) -> HostnameUsers {
        let mut map = HostnameMap::default();
        for (hostname, users) in users {
            map.entry(hostname, || users.clone());
        }
        HostnameUsers(map)
    }

    /// Returns whether `user` may serve a name. Everybody may serve a name without an owner.
    pub(crate) fn allows(&self, name: &str, user: &str) -> bool {
        // The most specific hostname decides.
        for (users, spans_several_labels) in self.0.matches(name) {
            // The wildcard of an Ingress stands for exactly one label.
            if spans_several_labels && users.contains(INGRESSES) {
                continue;
            }
            return users.contains(user);
        }
        true
    }
}
