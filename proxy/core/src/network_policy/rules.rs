//! Compiles the rules of one policy: resolves selectors to addresses, and named ports to numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use api_typed::component::label_selector;
use api_typed::object::Object;
use api_typed::pod_identity::{NamedPort, PodIdentity, PodIdentityFields};
use formats::cidr::IpFamily;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    AddressedPod, AllowRule, Direction, GATEWAY_LABEL, GATEWAY_NAMESPACE, GatewayNode,
    MAX_SIZE_PER_NAMESPACE, PeerMatch, PolicyInput, PolicyRuleset, PortMatch, Set, ip_blocks,
};
use crate::services::Protocol;

const DNS_NAMESPACE: &str = "kube-system";
const DNS_PORT: u16 = 53;

/// Pods by namespace.
type PodsByNamespace<'a> = BTreeMap<&'a str, Vec<AddressedPod<'a>>>;

/// Rule of a policy, in either direction. An empty list has no restriction.
pub struct PolicyRule<'a> {
    /// Namespace of the policy.
    namespace: &'a str,
    /// Entries of `from` for ingress, or of `to` for egress.
    pub peers: &'a [NetworkPolicyPeer],
    /// Destination ports that the rule allows.
    pub ports: &'a [NetworkPolicyPort],
}

/// Compiler of the policies of one [`PolicyInput`].
pub struct RuleCompiler<'a> {
    input: &'a PolicyInput,
    pods: PodsByNamespace<'a>,
    dns_pod: PodIdentity,
}

// === impl RuleCompiler ===

impl<'a> RuleCompiler<'a> {
    pub fn new(input: &'a PolicyInput) -> RuleCompiler<'a> {
        let mut pods = PodsByNamespace::new();
        for (address, pod) in input.addressed_pods() {
            pods.entry(pod.namespace())
                .or_default()
                .push((address, pod));
        }
        RuleCompiler {
            input,
            pods,
            dns_pod: dns_pod(),
        }
    }

    /// Adds the chain of a policy with its sets. `selected` are the pods of this node that the
    /// policy selects.
    pub fn add_chain(
        &self,
        ruleset: &mut PolicyRuleset,
        name: String,
        policy: &NetworkPolicy,
        direction: Direction,
        selected: &[AddressedPod<'a>],
    ) {
        let mut chain = Vec::new();
        for (index, rule) in rules(policy, direction).iter().enumerate() {
            let mut add_set = |kind: &str, set: Set| {
                // Sets of ranges cannot be updated, so each version of the policy gets new names.
                let set_name = format!("{name}-{}-{index}-{kind}", policy.resource_version());
                ruleset.sets.insert(set_name.clone(), set);
                set_name
            };

            // Collect the conditions for peers: selected pods, gateways and IP blocks.
            let peer_pods = select_peer_pods(self.input, rule, &self.pods);
            let mut peers = Vec::new();
            if rule.peers.is_empty() {
                peers.push(PeerMatch::Any);
            }
            if rule.peers.iter().any(|peer| peer.ip_block.is_none()) {
                let addresses = peer_pods.iter().map(|(address, _)| *address).collect();
                peers.push(PeerMatch::Set(add_set("pods", Set::Pods(addresses))));
            }
            let ranges = rule.ip_ranges(self.input.family());
            if direction == Direction::Ingress {
                let (is_local_allowed, remote) = self.allowed_gateways(rule, &ranges);
                if is_local_allowed {
                    peers.push(PeerMatch::LocalGateway);
                }
                if !remote.is_empty() {
                    peers.push(PeerMatch::Set(add_set("gateways", Set::Pods(remote))));
                }
            }
            let has_only_pods = !rule.peers.is_empty() && ranges.is_empty();
            if !ranges.is_empty() {
                peers.push(PeerMatch::Set(add_set("blocks", Set::Ranges(ranges))));
            }

            // Collect the conditions for ports, by number and by name.
            let mut ports: Vec<PortMatch> = rule.ports.iter().filter_map(numbered_ports).collect();
            if rule.ports.is_empty() {
                ports.push(PortMatch::Any);
            }
            if rule.has_named_port() {
                // A name refers to a port of the destination.
                let named_ports = match direction {
                    Direction::Ingress => rule.resolve_named_ports(selected.iter()),
                    Direction::Egress if has_only_pods => {
                        rule.resolve_named_ports(peer_pods.iter())
                    }
                    Direction::Egress => rule.resolve_named_ports(self.pods.values().flatten()),
                };
                ports.push(PortMatch::Set(add_set("ports", Set::Ports(named_ports))));
            }

            // Allow each combination of a peer and a port.
            for peer in &peers {
                chain.extend(ports.iter().map(|port| AllowRule {
                    direction,
                    peer: peer.clone(),
                    port: port.clone(),
                }));
            }
            if direction == Direction::Egress {
                chain.extend(self.dns_rules(rule));
            }
        }
        ruleset.chains.insert(name, chain);
    }

    /// Returns whether an ingress rule allows the gateway of this node, and the identities of the
    /// others that it allows.
    fn allowed_gateways(
        &self,
        rule: &PolicyRule<'_>,
        ranges: &[RangeInclusive<IpAddr>],
    ) -> (bool, BTreeSet<IpAddr>) {
        let gateways = &self.input.gateways;
        let is_selected = selects_gateway(self.input, rule);
        let remote = gateways
            .remote
            .iter()
            .filter(|gateway| is_selected || gateway.is_in(ranges));
        let is_local_allowed =
            is_selected || gateways.local.is_some_and(|gateway| gateway.is_in(ranges));
        (
            is_local_allowed,
            remote.map(GatewayNode::identity).collect(),
        )
    }

    /// Returns rules for the cluster DNS, if an egress rule would allow queries to [`dns_pod`]. The
    /// address is not put into the set of the peers: it belongs to the node, whose other ports must
    /// not become reachable.
    fn dns_rules(&self, rule: &PolicyRule<'_>) -> Vec<AllowRule> {
        let dns = PodsByNamespace::from([(DNS_NAMESPACE, vec![(self.input.dns, &self.dns_pod)])]);
        if !rule.peers.is_empty() && select_peer_pods(self.input, rule, &dns).is_empty() {
            return Vec::new();
        }

        let named_ports = rule.resolve_named_ports(dns.values().flatten());
        let mut dns_rules = Vec::new();
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let is_allowed = rule.ports.is_empty()
                || named_ports.contains(&(self.input.dns, protocol, DNS_PORT))
                || rule.lists_number(protocol, DNS_PORT);
            if is_allowed {
                dns_rules.push(AllowRule {
                    direction: Direction::Egress,
                    peer: PeerMatch::Address(self.input.dns),
                    port: PortMatch::Range(protocol, DNS_PORT..=DNS_PORT),
                });
            }
        }
        dns_rules
    }
}

// === impl PolicyRule ===

impl PolicyRule<'_> {
    fn ip_ranges(&self, family: IpFamily) -> Vec<RangeInclusive<IpAddr>> {
        ip_blocks::ranges(
            family,
            self.peers.iter().filter_map(|peer| peer.ip_block.as_ref()),
        )
    }

    pub(super) fn has_named_port(&self) -> bool {
        self.ports
            .iter()
            .any(|port| matches!(port.port, Some(IntOrString::String(_))))
    }

    fn lists_number(&self, protocol: Protocol, number: u16) -> bool {
        self.ports.iter().any(|port| match numbered_ports(port) {
            Some(PortMatch::Range(listed, range)) => listed == protocol && range.contains(&number),
            _ => false,
        })
    }

    fn lists_name(&self, protocol: Protocol, name: &str) -> bool {
        self.ports.iter().any(|port| {
            matches!(&port.port, Some(IntOrString::String(listed)) if listed == name)
                && Protocol::parse(port.protocol.as_deref()) == Some(protocol)
        })
    }

    /// Returns the ports of `pods` that this rule lists by name.
    fn resolve_named_ports<'p>(
        &self,
        pods: impl Iterator<Item = &'p AddressedPod<'p>>,
    ) -> BTreeSet<(IpAddr, Protocol, u16)> {
        let mut ports = BTreeSet::new();
        for (address, pod) in pods {
            for port in &pod.spec.ports {
                if let Some(protocol) = Protocol::parse(port.protocol.as_deref())
                    && self.lists_name(protocol, &port.name)
                {
                    ports.insert((*address, protocol, port.port));
                }
            }
        }
        ports
    }
}

/// Returns the pods that match the selectors of any peer of a rule.
fn select_peer_pods<'p>(
    input: &PolicyInput,
    rule: &PolicyRule<'_>,
    pods: &PodsByNamespace<'p>,
) -> Vec<AddressedPod<'p>> {
    let mut selected = Vec::new();
    for peer in rule.peers.iter().filter(|peer| peer.ip_block.is_none()) {
        let compile = |selector| label_selector(Some(selector));
        let namespace_selector = peer.namespace_selector.as_ref().map(compile);
        let pod_selector = peer.pod_selector.as_ref().map(compile);

        for (&namespace, candidates) in pods {
            let is_namespace_selected = match &namespace_selector {
                None => namespace == rule.namespace,
                Some(selector) => input
                    .namespaces
                    .get_by_name("", namespace)
                    .is_some_and(|namespace| selector.matches(&namespace.metadata.labels)),
            };
            if !is_namespace_selected {
                continue;
            }

            selected.extend(candidates.iter().filter(|(_, pod)| match &pod_selector {
                Some(selector) => selector.matches(&pod.metadata.labels),
                None => true,
            }));
        }
    }
    selected
}

/// Returns whether the sets of a policy can contain the address or a named port of a remote pod.
pub fn refers_to(
    input: &PolicyInput,
    policy: &NetworkPolicy,
    (address, pod): AddressedPod<'_>,
) -> bool {
    let pods = PodsByNamespace::from([(pod.namespace(), vec![(address, pod)])]);
    for direction in [Direction::Ingress, Direction::Egress] {
        // The rules of an oversized policy are not compiled.
        if size(policy, direction) > MAX_SIZE_PER_NAMESPACE {
            continue;
        }

        for rule in rules(policy, direction) {
            if !select_peer_pods(input, &rule, &pods).is_empty() {
                return true;
            }
            // A named port of an egress rule can resolve to a port of a pod that no selector
            // matches.
            if direction == Direction::Egress
                && !rule.resolve_named_ports(pods.values().flatten()).is_empty()
            {
                return true;
            }
        }
    }
    false
}

/// Whether the ingress rules of a policy recognize a gateway only by its identity.
pub fn needs_identity(input: &PolicyInput, policy: &NetworkPolicy, gateway: &GatewayNode) -> bool {
    size(policy, Direction::Ingress) <= MAX_SIZE_PER_NAMESPACE
        && rules(policy, Direction::Ingress).iter().any(|rule| {
            selects_gateway(input, rule)
                || gateway.needs_identity_for(&rule.ip_ranges(input.family()))
        })
}

/// Whether the selectors of a rule select the pod that a gateway counts as.
fn selects_gateway(input: &PolicyInput, rule: &PolicyRule<'_>) -> bool {
    let (key, value) = GATEWAY_LABEL;
    let labels = Some([(key.to_owned(), value.to_owned())].into());
    let pod = PodIdentity {
        metadata: ObjectMeta {
            labels,
            ..ObjectMeta::default()
        },
        spec: PodIdentityFields::default(),
    };
    // Selectors ignore addresses, so any address will do.
    let pods = PodsByNamespace::from([(
        GATEWAY_NAMESPACE,
        vec![(input.family().unspecified(), &pod)],
    )]);
    !select_peer_pods(input, rule, &pods).is_empty()
}

/// Returns the number of rules, selectors and ports of a policy. IP blocks are cheap, and not
/// counted.
pub fn size(policy: &NetworkPolicy, direction: Direction) -> usize {
    let mut size = 0;
    for rule in rules(policy, direction) {
        let selectors = rule.peers.iter().filter(|peer| peer.ip_block.is_none());
        size += 1 + selectors.count() + rule.ports.len();
    }
    size
}

/// Returns the rules of a policy for a direction.
pub fn rules(policy: &NetworkPolicy, direction: Direction) -> Vec<PolicyRule<'_>> {
    let Some(spec) = &policy.spec else {
        return Vec::new();
    };
    let lists: Vec<_> = match direction {
        Direction::Ingress => spec
            .ingress
            .iter()
            .flatten()
            .map(|rule| (&rule.from, &rule.ports))
            .collect(),
        Direction::Egress => spec
            .egress
            .iter()
            .flatten()
            .map(|rule| (&rule.to, &rule.ports))
            .collect(),
    };

    let rules = lists.into_iter().map(|(peers, ports)| PolicyRule {
        namespace: policy.namespace(),
        peers: peers.as_deref().unwrap_or_default(),
        ports: ports.as_deref().unwrap_or_default(),
    });
    rules.collect()
}

/// Returns the condition for an entry of `ports`. `None` if it has a name or is invalid.
fn numbered_ports(port: &NetworkPolicyPort) -> Option<PortMatch> {
    let range = match &port.port {
        None => 0..=u16::MAX,
        Some(IntOrString::Int(first)) => {
            let last = port.end_port.unwrap_or(*first);
            u16::try_from(*first).ok()?..=u16::try_from(last).ok()?
        }
        Some(IntOrString::String(_)) => return None,
    };
    Some(PortMatch::Range(
        Protocol::parse(port.protocol.as_deref())?,
        range,
    ))
}

/// Returns the pod that the cluster DNS counts as. It runs on the node itself, but policies that
/// were written for other clusters allow it by the labels and port names of CoreDNS.
fn dns_pod() -> PodIdentity {
    let port = |name: &str, protocol: &str| NamedPort {
        name: name.to_owned(),
        protocol: Some(protocol.to_owned()),
        port: DNS_PORT,
    };
    let labels = Some([("k8s-app".to_owned(), "kube-dns".to_owned())].into());
    PodIdentity {
        metadata: ObjectMeta {
            labels,
            ..ObjectMeta::default()
        },
        spec: PodIdentityFields {
            ports: vec![port("dns", "UDP"), port("dns-tcp", "TCP")],
            ..PodIdentityFields::default()
        },
    }
}
