//! Decides which pods of other nodes a node has to watch
//! (docs/adr/062-agents-in-large-clusters.md).

use std::collections::BTreeSet;

use api_typed::component::label_selector;
use api_typed::object::Object;
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;

use super::{Direction, MAX_SIZE_PER_NAMESPACE, PolicyInput, directions, rules, selects};

/// Maximum number of scopes. Together with the other watches of an agent, they fit into one
/// connection.
pub(super) const MAX_SCOPES: usize = 64;
/// Number of namespaces of a peer above which its pod selector is watched instead.
const MAX_NAMESPACES_PER_PEER: usize = 8;
/// Maximum length of a label selector, which is part of a URL.
const MAX_SELECTOR_BYTES: usize = 1024;

/// Pods whose identities one watch receives.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IdentityScope {
    /// All pods.
    All,
    /// The pods of this namespace.
    Namespace(String),
    /// The pods of all namespaces that match this label selector.
    Labels(String),
}

/// Returns scopes that cover all remote pods on which the filters of a node depend. There is one
/// input per IP family, and its `pods` are only the pods that are bound to the node.
///
/// A bound pod counts even while it has no sandbox. Otherwise its scopes would end when it
/// restarts, and could not be listed again while no API server is available.
pub fn identity_scopes(inputs: &[PolicyInput]) -> BTreeSet<IdentityScope> {
    let scopes: BTreeSet<_> = inputs.iter().flat_map(scopes_of_filter).collect();
    if scopes.len() > MAX_SCOPES || scopes.contains(&IdentityScope::All) {
        return [IdentityScope::All].into();
    }
    scopes
}

fn scopes_of_filter(input: &PolicyInput) -> BTreeSet<IdentityScope> {
    let mut scopes = BTreeSet::new();
    let mut peers = Vec::new();
    for policy in input.policies.iter() {
        let namespace = policy.namespace();

        // The source NAT of the gateway needs the addresses of the pods that the policy selects.
        if let Some(gateway) = &input.gateways.local
            && rules::needs_identity(input, policy, gateway)
        {
            scopes.insert(IdentityScope::Namespace(namespace.to_owned()));
        }

        let mut local_pods = input.pods.in_namespace(namespace);
        if !local_pods.any(|pod| selects(policy, pod)) {
            continue;
        }

        for direction in directions(policy) {
            for rule in rules(policy, direction) {
                // Resolving a named port of an unrestricted destination needs the ports of all
                // pods.
                let can_reach_any_pod =
                    rule.peers.is_empty() || rule.peers.iter().any(|peer| peer.ip_block.is_some());
                if direction == Direction::Egress && can_reach_any_pod && rule.has_named_port() {
                    scopes.insert(IdentityScope::All);
                }
                for peer in rule.peers {
                    if peer.ip_block.is_none() {
                        peers.push((namespace, peer));
                    }
                }
            }
        }
    }

    // Each peer is compared with all namespaces while starting pods wait, so give up if there are
    // too many.
    if peers.len() > MAX_SIZE_PER_NAMESPACE {
        return [IdentityScope::All].into();
    }
    for (namespace, peer) in peers {
        scopes.extend(scopes_of_peer(input, namespace, peer));
    }
    scopes
}

/// Returns the scopes for a peer of a policy in `namespace`.
fn scopes_of_peer(
    input: &PolicyInput,
    namespace: &str,
    peer: &NetworkPolicyPeer,
) -> Vec<IdentityScope> {
    let Some(namespace_selector) = &peer.namespace_selector else {
        return vec![IdentityScope::Namespace(namespace.to_owned())];
    };
    let namespace_selector = label_selector(Some(namespace_selector));
    let namespaces: Vec<_> = input
        .namespaces
        .iter()
        .filter(|namespace| namespace_selector.matches(&namespace.metadata.labels))
        .map(|namespace| IdentityScope::Namespace(namespace.name().to_owned()))
        .collect();

    // One watch with the pod selector can replace the watches of many namespaces.
    let pod_selector = peer
        .pod_selector
        .as_ref()
        .map(|selector| label_selector(Some(selector)).to_string())
        .filter(|pod_selector| {
            !pod_selector.is_empty() && pod_selector.len() <= MAX_SELECTOR_BYTES
        });
    match pod_selector {
        Some(pod_selector)
            if namespace_selector.is_everything() || namespaces.len() > MAX_NAMESPACES_PER_PEER =>
        {
            vec![IdentityScope::Labels(pod_selector)]
        }
        None if namespace_selector.is_everything() => vec![IdentityScope::All],
        _ => namespaces,
    }
}
