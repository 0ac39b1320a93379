//! Decides which pods of other nodes a node has to watch (docs/adr/062-agents-in-large-clusters.md).

use std::collections::BTreeSet;

use api_typed::component::label_selector;
use api_typed::object::Object;
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;

use super::{Direction, MAX_SIZE_PER_NAMESPACE, PolicyInput, directions, rules, selects};

/// Maximum number of scopes. Together with the other watches of an agent, they fit into one connection.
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

/// Returns scopes with all pods of other nodes that the filters of a node depend on. There is an input for each IP family,
/// whose `pods` are only those that are bound to the node.
///
/// These count even without a sandbox: a scope could not be listed again for a pod that restarts while no server is available.
pub fn identity_scopes(inputs: &[PolicyInput]) -> BTreeSet<IdentityScope> {
    let scopes = BTreeSet::from_iter(inputs.iter().flat_map(scopes_of_filter));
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
        if input
            .gateways
            .local
            .is_some_and(|gateway| rules::needs_identity(input, policy, &gateway))
        {
            scopes.insert(IdentityScope::Namespace(namespace.to_owned()));
        }
        if !input
            .pods
            .in_namespace(namespace)
            .any(|pod| selects(policy, pod))
        {
            continue;
        }

        for direction in directions(policy) {
            for rule in rules(policy, direction) {
                // Without a selector, a name can refer to a port of any pod.
                let has_any_pod =
                    rule.peers.is_empty() || rule.peers.iter().any(|it| it.ip_block.is_some());
                if direction == Direction::Egress && has_any_pod && rule.has_named_port() {
                    scopes.insert(IdentityScope::All);
                }
                peers.extend(
                    rule.peers
                        .iter()
                        .filter(|it| it.ip_block.is_none())
                        .map(|it| (namespace, it)),
                );
            }
        }
    }

    // Each peer is compared with all namespaces, and starting pods wait for that.
    if peers.len() > MAX_SIZE_PER_NAMESPACE {
        return [IdentityScope::All].into();
    }
    scopes.extend(
        peers
            .into_iter()
            .flat_map(|(namespace, peer)| scopes_of_peer(input, namespace, peer)),
    );
    scopes
}

/// Returns the scopes for a peer of a policy in `namespace`.
fn scopes_of_peer(
    input: &PolicyInput,
    namespace: &str,
    peer: &NetworkPolicyPeer,
) -> Vec<IdentityScope> {
    let Some(selector) = &peer.namespace_selector else {
        return vec![IdentityScope::Namespace(namespace.to_owned())];
    };
    let selector = label_selector(Some(selector));
    let selected = input
        .namespaces
        .iter()
        .filter(|it| selector.matches(&it.metadata.labels));
    let namespaces =
        Vec::from_iter(selected.map(|it| IdentityScope::Namespace(it.name().to_owned())));

    let labels = peer
        .pod_selector
        .as_ref()
        .map(|it| label_selector(Some(it)).to_string());
    match labels.filter(|labels| (1..=MAX_SELECTOR_BYTES).contains(&labels.len())) {
        Some(labels) if selector.is_everything() || namespaces.len() > MAX_NAMESPACES_PER_PEER => {
            vec![IdentityScope::Labels(labels)]
        }
        None if selector.is_everything() => vec![IdentityScope::All],
        _ => namespaces,
    }
}
