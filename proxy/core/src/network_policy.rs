//! Compiles NetworkPolicies to the packet filter of one node.
//!
//! The filter sees the first packet of each connection, after DNAT and before masquerading. It has
//! a chain for each isolated pod and direction, a chain for each policy that selects such a pod,
//! and sets with the peers of each rule. So the number of rules does not depend on the number of
//! pods in the cluster.
//!
//! Each IP family of the cluster has a filter of its own, compiled from the same policies. A policy
//! isolates its pods in all of them, also if its IP blocks name only one.
//!
//! The semantics follow
//! <https://kubernetes.io/docs/concepts/services-networking/network-policies/>.

mod flow;
mod freshness;
mod gateways;
mod ip_blocks;
mod rules;
mod scopes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use api_typed::component::label_selector;
use api_typed::object::{Object, ObjectKey};
use api_typed::pod_identity::PodIdentity;
use client_core::reflector::Indexer;
use formats::cidr::{IpFamily, IpNet};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;

pub use self::flow::{Flow, blocking_policies};
pub use self::freshness::{has_listed, has_seen};
pub use self::gateways::{GATEWAY_LABEL, GATEWAY_NAMESPACE, GatewayNode, Gateways};
pub use self::rules::{PolicyRule, rules};
pub use self::scopes::{IdentityScope, identity_scopes};
use crate::services::Protocol;
pub use gateway_core::USER_ID as GATEWAY_USER_ID;

/// Maximum number of rules, selectors and ports in the policies of a namespace that select pods of
/// one node. The pods of all namespaces wait for the compilation before they start.
pub const MAX_SIZE_PER_NAMESPACE: usize = 3000;

/// Direction of a connection, as the pod that a policy selects sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Direction {
    /// The pod is the destination, and the peer is the source.
    Ingress,
    /// The pod is the source, and the peer is the destination.
    Egress,
}

/// Pod of this node, as the container runtime knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPod {
    /// Namespace and name.
    pub key: ObjectKey,
    /// UID of the pod.
    pub uid: String,
}

/// Everything that the filter of a node for one IP family depends on. All addresses are of that
/// family.
#[derive(Clone)]
pub struct PolicyInput {
    /// Policies of all namespaces.
    pub policies: Indexer<NetworkPolicy>,
    /// All namespaces.
    pub namespaces: Indexer<Namespace>,
    /// Pods of this node, and at least the pods in the node's [`identity_scopes`].
    pub pods: Indexer<PodIdentity>,
    /// Pods of this node by address. Their status may not have this address yet.
    pub local: BTreeMap<IpAddr, LocalPod>,
    /// Pod CIDR of the cluster.
    pub pod_cidr: IpNet,
    /// Address of the cluster DNS.
    pub dns: IpAddr,
    /// Gateways of all nodes.
    pub gateways: Gateways,
}

/// Packet filter of a node. A connection must be allowed as egress of its source and as ingress of
/// its destination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyRuleset {
    /// Isolated pods, with the names of their chains. A pod may connect to itself; any other
    /// connection needs a rule in one of the chains. Pods that are not listed for a direction have
    /// no restrictions in it.
    pub isolated: BTreeMap<(Direction, IpAddr), Vec<String>>,
    /// Chains by name: one for each policy and direction.
    pub chains: BTreeMap<String, Vec<AllowRule>>,
    /// Sets by name.
    pub sets: BTreeMap<String, Set>,
    /// Policies that exceed [`MAX_SIZE_PER_NAMESPACE`]. They isolate their pods, but their chains
    /// allow nothing.
    pub oversized: BTreeSet<ObjectKey>,
    /// Source NAT for the gateway of this node. `None` if no policy for a pod of another node
    /// selects it.
    pub gateway_source: Option<GatewaySource>,
}

/// Source address with which the gateway of this node connects to some pods of other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewaySource {
    /// Source address.
    pub address: IpAddr,
    /// Addresses of the pods.
    pub destinations: BTreeSet<IpAddr>,
}

/// Rule that allows the connections which meet both conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowRule {
    /// Says whether the peer is the source or the destination.
    pub direction: Direction,
    /// Condition for the address of the peer.
    pub peer: PeerMatch,
    /// Condition for the destination port.
    pub port: PortMatch,
}

/// Condition for the address of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMatch {
    /// Any address.
    Any,
    /// The gateway of this node, whatever its address.
    LocalGateway,
    /// This address.
    Address(IpAddr),
    /// The addresses in the [`Set::Pods`] or [`Set::Ranges`] with this name.
    Set(String),
}

/// Condition for the destination port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortMatch {
    /// Any port, and protocols without ports.
    Any,
    /// These ports of a protocol.
    Range(Protocol, RangeInclusive<u16>),
    /// The ports that the [`Set::Ports`] with this name has for the destination address.
    Set(String),
}

/// Set that rules refer to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Set {
    /// Addresses of pods or gateways.
    Pods(BTreeSet<IpAddr>),
    /// Sorted address ranges that neither overlap nor touch. They never change: other ranges get
    /// another name.
    Ranges(Vec<RangeInclusive<IpAddr>>),
    /// Named ports of pods, resolved to numbers.
    Ports(BTreeSet<(IpAddr, Protocol, u16)>),
}

/// Pod and its address in the family of the filter.
type AddressedPod<'a> = (IpAddr, &'a PodIdentity);

/// Returns the packet filter of the node. It is empty if no policy selects a pod or the gateway of
/// the node.
pub fn compile(input: &PolicyInput) -> PolicyRuleset {
    let mut ruleset = PolicyRuleset {
        gateway_source: gateway_source(input),
        ..PolicyRuleset::default()
    };

    // Isolate each local pod in the directions of the policies that select it.
    let mut pods_by_policy: BTreeMap<(ObjectKey, Direction), Vec<AddressedPod<'_>>> =
        BTreeMap::new();
    for (address, local) in &input.local {
        let pod = input.identity(local);
        for policy in input.policies.in_namespace(&local.key.namespace) {
            for direction in directions(policy) {
                match pod {
                    Some(pod) if selects(policy, pod) => {
                        let chain = chain_name(policy, direction);
                        ruleset
                            .isolated
                            .entry((direction, *address))
                            .or_default()
                            .push(chain);
                        pods_by_policy
                            .entry((policy.key(), direction))
                            .or_default()
                            .push((*address, pod));
                    }
                    Some(_) => {}
                    // The pod's labels are unknown, so the policy may select it. Fail closed:
                    // isolate the pod with an empty list of chains, which allows nothing.
                    None => ruleset
                        .isolated
                        .entry((direction, *address))
                        .or_default()
                        .clear(),
                }
            }
        }
    }
    if pods_by_policy.is_empty() {
        return ruleset;
    }

    // Compile a chain for each of these policies. A policy that exceeds the limit of its namespace
    // allows nothing.
    let compiler = rules::RuleCompiler::new(input);
    let mut sizes = BTreeMap::<&str, usize>::new();
    for ((key, direction), pods) in &pods_by_policy {
        let Some(policy) = input.policies.get(key) else {
            continue;
        };
        let name = chain_name(policy, *direction);
        let namespace_size = sizes.entry(policy.namespace()).or_default();
        let size_with_policy = *namespace_size + rules::size(policy, *direction);
        if size_with_policy <= MAX_SIZE_PER_NAMESPACE {
            *namespace_size = size_with_policy;
            compiler.add_chain(&mut ruleset, name, policy, *direction, pods);
        } else {
            ruleset.chains.insert(name, Vec::new());
            ruleset.oversized.insert(key.clone());
        }
    }
    ruleset
}

/// Returns `false` if the filter is the same with and without this state of a pod. Reads neither
/// the other pods nor the other nodes, so its cost does not grow with them.
pub fn can_affect_filter(input: &PolicyInput, pod: &PodIdentity) -> bool {
    if input.local.values().any(|local| local.uid == pod.uid()) {
        return true;
    }
    let Some(address) = pod.address(input.family()) else {
        return false;
    };

    // The pod matters if it is a peer in a policy that can apply to a local pod.
    let namespaces: BTreeSet<&str> = input
        .local
        .values()
        .map(|local| &*local.key.namespace)
        .collect();
    let is_peer = namespaces
        .into_iter()
        .flat_map(|namespace| input.policies.in_namespace(namespace))
        .any(|policy| rules::refers_to(input, policy, (address, pod)));
    if is_peer {
        return true;
    }

    // It also matters if the local gateway needs source NAT to reach it.
    let Some(gateway) = input.gateways.local else {
        return false;
    };
    input
        .policies
        .in_namespace(pod.namespace())
        .any(|policy| selects(policy, pod) && rules::needs_identity(input, policy, &gateway))
}

/// Returns the source NAT for the remote pods whose policies recognize the local gateway only by
/// its identity address. Returns `None` if there is no such pod.
fn gateway_source(input: &PolicyInput) -> Option<GatewaySource> {
    let gateway = input.gateways.local?;
    let mut destinations = BTreeSet::new();
    // Pods that no policy has selected so far, by namespace.
    let mut unselected_pods = BTreeMap::<&str, Vec<&PodIdentity>>::new();

    for policy in input.policies.iter() {
        let has_ingress = directions(policy).any(|direction| direction == Direction::Ingress);
        if !has_ingress || !rules::needs_identity(input, policy, &gateway) {
            continue;
        }

        let namespace = policy.namespace();
        let candidates = unselected_pods
            .entry(namespace)
            .or_insert_with(|| input.pods.in_namespace(namespace).collect());
        let selector = policy
            .spec
            .as_ref()
            .and_then(|spec| spec.pod_selector.as_ref())
            .map(|selector| label_selector(Some(selector)));
        let selected = candidates.extract_if(.., |pod| match &selector {
            Some(selector) => selector.matches(&pod.metadata.labels),
            None => true,
        });
        destinations.extend(selected.filter_map(|pod| pod.address(input.family())));
    }

    destinations
        .retain(|address| input.pod_cidr.contains(address) && !input.local.contains_key(address));
    if destinations.is_empty() {
        return None;
    }
    Some(GatewaySource {
        address: gateway.identity(),
        destinations,
    })
}

/// Returns the policies that keep the gateway from one of its endpoints on this node, each with the
/// port.
pub fn policies_blocking_gateway(
    ruleset: &PolicyRuleset,
    input: &PolicyInput,
) -> BTreeSet<(ObjectKey, u16)> {
    let mut blocking = BTreeSet::new();
    for endpoint in &input.gateways.endpoints {
        let address = endpoint.ip();
        let port = endpoint.port();
        let flow = Flow {
            direction: Direction::Ingress,
            pod: address,
            peer: None,
            protocol: Protocol::Tcp,
            port,
        };
        for policy in blocking_policies(ruleset, input, &flow) {
            blocking.insert((policy, port));
        }
    }
    blocking
}

/// Returns the peers in `previous` whose pod is gone. Their connections must be forgotten, or the
/// next pod with one of these addresses could continue them.
pub fn departed_peers(previous: &PolicyRuleset, input: &PolicyInput) -> BTreeSet<IpAddr> {
    let mut departed = BTreeSet::new();
    for set in previous.sets.values() {
        if let Set::Pods(addresses) = set {
            departed.extend(addresses);
        }
    }

    for (address, _) in input.addressed_pods() {
        departed.remove(&address);
    }
    for gateway in &input.gateways.remote {
        departed.remove(&gateway.identity());
    }
    departed.retain(|address| !input.local.contains_key(address));
    departed
}

/// Returns the addresses that a new sandbox of the pod `uid` on `node` must not get: other nodes
/// attribute them to other pods, whose status is not up to date.
pub fn reserved_addresses(pods: &Indexer<PodIdentity>, node: &str, uid: &str) -> BTreeSet<IpAddr> {
    pods.iter()
        .filter(|pod| pod.spec.node_name.as_deref() == Some(node) && pod.uid() != uid)
        .flat_map(|pod| pod.addresses())
        .collect()
}

/// Returns the directions in the `policyTypes` of a policy.
fn directions(policy: &NetworkPolicy) -> impl Iterator<Item = Direction> {
    let types = policy
        .spec
        .as_ref()
        .and_then(|spec| spec.policy_types.as_deref())
        .unwrap_or_default();
    [Direction::Ingress, Direction::Egress]
        .into_iter()
        .filter(|direction| {
            types
                .iter()
                .any(|name| name.eq_ignore_ascii_case(direction.name()))
        })
}

fn selects(policy: &NetworkPolicy, pod: &PodIdentity) -> bool {
    let selector = policy
        .spec
        .as_ref()
        .and_then(|spec| spec.pod_selector.as_ref());
    selector.is_none_or(|selector| label_selector(Some(selector)).matches(&pod.metadata.labels))
}

/// Names a policy's chain after its UID, because namespace and name together can exceed the limit
/// of 255 bytes in nf_tables.
fn chain_name(policy: &NetworkPolicy, direction: Direction) -> String {
    format!("{}-policy-{}", direction.name(), policy.uid())
}

// === impl PolicyRuleset ===

impl PolicyRuleset {
    /// Whether the node needs any rule.
    pub fn has_rules(&self) -> bool {
        !self.isolated.is_empty() || self.gateway_source.is_some()
    }
}

// === impl Direction ===

impl Direction {
    /// Returns `ingress` or `egress`.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

// === impl PolicyInput ===

impl PolicyInput {
    /// Returns the family of the filter.
    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.pod_cidr)
    }

    /// Returns `None` if the pod is not in the cache yet, or was deleted while it still runs.
    fn identity(&self, local: &LocalPod) -> Option<&PodIdentity> {
        self.pods
            .get(&local.key)
            .filter(|pod| pod.uid() == local.uid)
    }

    /// Returns the pods that can be peers, with their addresses.
    ///
    /// A remote pod's address comes from its status, which another node has written. That address
    /// is ignored if it belongs to a local pod, or is outside the pod CIDR.
    fn addressed_pods(&self) -> impl Iterator<Item = AddressedPod<'_>> {
        let local = self
            .local
            .iter()
            .filter_map(|(address, local)| Some((*address, self.identity(local)?)));
        let claimed = self
            .pods
            .iter()
            .filter_map(|pod| Some((pod.address(self.family())?, pod)));
        local.chain(claimed.filter(|(address, _)| {
            self.pod_cidr.contains(address) && !self.local.contains_key(address)
        }))
    }
}

#[cfg(test)]
mod tests;
