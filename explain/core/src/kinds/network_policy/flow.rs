//! Whether NetworkPolicies drop a connection. The compiler of the nodes decides.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use api::component::service_cidr;
use api_typed::json::{FromJson, ToJson};
use api_typed::object::Object;
use api_typed::pod::{addresses, node_name};
use api_typed::pod_identity::PodIdentity;
use explain_types::{Finding, Fix, ObjectId, Write};
use formats::cidr::{IpFamily, IpNet};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use proxy_core::network_policy::{
    Direction, Flow, GATEWAY_LABEL, GATEWAY_NAMESPACE, Gateways, LocalPod, PolicyInput,
    blocking_policies, compile, rules,
};
use proxy_core::services::Protocol;
use serde_json::{Value, json};

use super::near_miss;
use crate::kinds::compose::networks;
use crate::kinds::service::stable_labels;
use crate::{Context, Unreadable};

/// Label with the name of a namespace.
pub const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Other side of a connection.
#[derive(Clone, Copy)]
pub enum Peer<'a> {
    Pod(&'a Pod),
    /// The gateways of all nodes.
    Gateway,
    /// An address that does not belong to a pod.
    Address(IpAddr),
}

/// Connection, as the policies of one of its pods see it.
#[derive(Clone, Copy)]
pub struct Connection<'a> {
    pub pod: &'a Pod,
    pub direction: Direction,
    pub peer: Peer<'a>,
    /// Family in which a pod or the gateway is the peer. An address has its own.
    pub family: IpFamily,
    pub protocol: &'a str,
    /// Port of the destination.
    pub port: u16,
    /// Port that the client has used: the Service's port, if there is a Service.
    pub client_port: u16,
}

/// Connection that is dropped.
pub(super) struct Dropped {
    pub input: PolicyInput,
    pub flow: Flow,
    /// Policies that isolate the pod.
    pub policies: Vec<Arc<NetworkPolicy>>,
}

// === impl Connection ===

impl<'a> Connection<'a> {
    /// Returns a connection that a pod opens.
    pub fn egress(
        pod: &'a Pod,
        peer: Peer<'a>,
        family: IpFamily,
        protocol: &'a str,
        port: u16,
    ) -> Self {
        Self {
            pod,
            direction: Direction::Egress,
            peer,
            family,
            protocol,
            port,
            client_port: port,
        }
    }

    /// Returns a connection of the gateways to a pod.
    pub fn from_gateway(pod: &'a Pod, family: IpFamily, port: u16) -> Self {
        Self {
            direction: Direction::Ingress,
            ..Self::egress(pod, Peer::Gateway, family, "TCP", port)
        }
    }
}

/// Returns the address of the cluster DNS in the primary family.
pub fn dns_address(cx: &Context<'_>) -> IpAddr {
    dns_address_in(cx, cx.config().primary_family())
}

fn dns_address_in(cx: &Context<'_>, family: IpFamily) -> IpAddr {
    family
        .first(&cx.config().service_cidrs)
        .and_then(service_cidr::dns_address)
        .unwrap_or(family.unspecified())
}

/// Returns an address for documentation (RFC 5737, RFC 3849). It stands for one that is not assigned yet.
fn unassigned(family: IpFamily, number: u8) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::new(192, 0, 2, number).into(),
        IpFamily::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 2, 0, 0, 0, number.into()).into(),
    }
}

pub fn uses_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true)
}

/// Whether a policy of a namespace allows addresses in a direction, so that the result depends on the peer's address.
pub fn has_ip_blocks(
    cx: &Context<'_>,
    namespace: &str,
    direction: Direction,
) -> Result<bool, Unreadable> {
    let policies = cx.list::<NetworkPolicy>(namespace)?;
    let all = policies.iter().flat_map(|policy| rules(policy, direction));
    Ok(all
        .flat_map(|rule| rule.peers)
        .any(|peer| peer.ip_block.is_some()))
}

/// Returns the finding that the DNS queries of a pod are dropped.
pub fn to_dns(cx: &Context<'_>, pod: &Pod) -> Result<Option<Finding>, Unreadable> {
    let peer = Peer::Address(dns_address(cx));
    let connection = Connection::egress(pod, peer, cx.config().primary_family(), "UDP", 53);
    let Some(dropped) = evaluate(cx, &connection)? else {
        return Ok(None);
    };
    let id = main_policy(&dropped);
    let ports = json!([{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]);
    let rule =
        json!({"to": [pods_in("kube-system", json!({"k8s-app": "kube-dns"}))], "ports": ports});
    let fix =
        Fix::simulated("allow queries to the cluster DNS").set(id.clone(), "spec.egress[-]", rule);
    let message = format!(
        "drops the DNS queries (port 53/UDP) of {}, so no name is resolved",
        cx.pod_template(pod).object
    );
    let finding = Finding::broken("DnsDropped", id, message)
        .field("spec.egress")
        .fix(fix);
    Ok(Some(finding.with_evidence(observed(
        cx,
        &connection,
        &dropped.flow,
    ))))
}

/// Returns the finding that a connection is dropped.
pub fn check(cx: &Context<'_>, connection: &Connection<'_>) -> Result<Option<Finding>, Unreadable> {
    let Some(dropped) = evaluate(cx, connection)? else {
        return Ok(None);
    };
    let Connection {
        pod,
        direction,
        protocol,
        port,
        ..
    } = *connection;
    if let Some(finding) = between_networks(cx, connection) {
        return Ok(Some(finding.with_evidence(observed(
            cx,
            connection,
            &dropped.flow,
        ))));
    }

    let own = cx.pod_template(pod).object;
    let (label, peer_name, peer) = match connection.peer {
        Peer::Pod(other) if !uses_host_network(other) => {
            let workload = cx.pod_template(other).object;
            (
                workload.to_string(),
                workload.name,
                pods_in(other.namespace(), json!(stable_labels(other))),
            )
        }
        Peer::Gateway => {
            let (key, value) = GATEWAY_LABEL;
            (
                "the gateway".to_owned(),
                "gateway".to_owned(),
                pods_in(GATEWAY_NAMESPACE, json!({key: value})),
            )
        }
        _ => {
            let address = dropped.flow.peer.unwrap_or(connection.family.unspecified());
            (
                address.to_string(),
                address.to_string().replace(['.', ':'], "-"),
                json!({"ipBlock": {"cidr": IpNet::from(address).to_string()}}),
            )
        }
    };
    let (name, kind, side, what) = match direction {
        Direction::Ingress => (
            "ingress",
            "Ingress",
            "from",
            format!("from {label} to port {port}/{protocol} of {own}"),
        ),
        Direction::Egress => (
            "egress",
            "Egress",
            "to",
            format!("from {own} to port {port}/{protocol} of {label}"),
        ),
    };
    // A new rule in an existing policy would apply to all pods of that policy.
    let rule = json!({side: [peer], "ports": [{"port": port, "protocol": protocol}]});
    let spec = json!({"podSelector": {"matchLabels": stable_labels(pod)}, "policyTypes": [kind], name: [rule]});
    let policy_name = format!("allow-{}-{side}-{peer_name}-{port}", own.name);
    let created = ObjectId::named::<NetworkPolicy>(pod.namespace(), &policy_name);
    let allow = Fix::simulated(format!("allow connections {what}"))
        .write(Write::create(created, json!({"spec": spec})));
    let mut finding = near_miss::find(connection, &dropped, &format!("drops connections {what}"))
        .unwrap_or_else(|| {
            let message = format!("drops connections {what}: no rule allows them");
            let finding = Finding::broken("ConnectionDropped", main_policy(&dropped), message);
            Finding {
                evidence: near_miss::allowed(cx, &dropped),
                ..finding.field(format!("spec.{name}"))
            }
        });
    finding
        .evidence
        .extend(observed(cx, connection, &dropped.flow));
    if matches!(connection.peer, Peer::Gateway) {
        let (key, value) = GATEWAY_LABEL;
        finding.evidence.push(format!(
            "the gateways of this and of other nodes count as pods with {key}={value} in {GATEWAY_NAMESPACE}; an ipBlock must have all nodes"
        ));
    }
    if dropped.policies.len() > 1 {
        let names: Vec<&str> = dropped
            .policies
            .iter()
            .map(|policy| policy.name())
            .collect();
        finding.evidence.push(format!(
            "the policies {} apply to the pod; it is enough if one allows it",
            names.join(", ")
        ));
    }
    Ok(Some(finding.fix(allow)))
}

/// Returns the finding that the policies implement two networks of a Compose file.
fn between_networks(cx: &Context<'_>, connection: &Connection<'_>) -> Option<Finding> {
    let Peer::Pod(peer) = connection.peer else {
        return None;
    };
    match connection.direction {
        Direction::Ingress => networks::separate(cx, peer, connection.pod),
        Direction::Egress => networks::separate(cx, connection.pod, peer),
    }
}

/// Returns the evidence that the node has dropped such a packet.
fn observed(cx: &Context<'_>, connection: &Connection<'_>, flow: &Flow) -> Option<String> {
    let peer = flow.peer?;
    let packet = cx
        .policy_drops(connection.pod)
        .ok()?
        .iter()
        .find(|packet| {
            packet.egress == (flow.direction == Direction::Egress)
                && (packet.peer, packet.port, packet.protocol.as_str())
                    == (peer, flow.port, connection.protocol)
        })?;
    Some(format!(
        "the node has dropped such a packet {} s ago",
        packet.age_seconds
    ))
}

fn pods_in(namespace: &str, labels: Value) -> Value {
    json!({"namespaceSelector": {"matchLabels": {NAME_LABEL: namespace}}, "podSelector": {"matchLabels": labels}})
}

/// Returns the policy with the most rules: the others usually only isolate.
fn main_policy(dropped: &Dropped) -> ObjectId {
    let main = dropped
        .policies
        .iter()
        .max_by_key(|policy| rules(policy, dropped.flow.direction).len());
    main.map(|policy| ObjectId::of::<NetworkPolicy>(policy))
        .unwrap_or_default()
}

fn evaluate(cx: &Context<'_>, connection: &Connection<'_>) -> Result<Option<Dropped>, Unreadable> {
    let Connection {
        pod,
        direction,
        peer,
        port,
        ..
    } = *connection;
    // A node always reaches its own pods.
    let is_own_node = matches!(peer, Peer::Pod(other) if uses_host_network(other) && node_name(other) == node_name(pod));
    if uses_host_network(pod) || (is_own_node && direction == Direction::Ingress) {
        return Ok(None);
    }
    let policies = cx.list::<NetworkPolicy>(pod.namespace())?;
    if policies.is_empty() {
        return Ok(None);
    }
    let Some(protocol) = Protocol::parse(Some(connection.protocol)) else {
        return Ok(None);
    };
    let family = if let Peer::Address(address) = peer {
        IpFamily::of(address)
    } else {
        connection.family
    };
    let own = address(pod, unassigned(family, 1));
    let mut pods = vec![(own, pod)];
    let mut peers = vec![match peer {
        Peer::Pod(other) => Some(address(other, unassigned(family, 2))),
        Peer::Address(address) => Some(address),
        Peer::Gateway => None,
    }];
    if let Peer::Pod(other) = peer
        && !uses_host_network(other)
    {
        pods.push((address(other, unassigned(family, 2)), other));
    }
    let mut input = policy_input(cx, &policies, &pods, family)?;
    if matches!(peer, Peer::Gateway) && has_ip_blocks(cx, pod.namespace(), direction)? {
        let nodes = cx.list::<Node>("")?;
        let name = node_name(pod).unwrap_or_default();
        input.gateways = Gateways::new(
            nodes.iter().map(Arc::as_ref),
            name,
            input.pod_cidr,
            BTreeSet::new(),
        );
        peers.extend(
            input
                .gateways
                .remote
                .iter()
                .map(|gateway| Some(gateway.identity())),
        );
    }
    let ruleset = compile(&input);
    for peer in peers {
        let flow = Flow {
            direction,
            pod: own,
            peer,
            protocol,
            port,
        };
        let blocking = blocking_policies(&ruleset, &input, &flow);
        if !blocking.is_empty() {
            let policies = policies
                .iter()
                .filter(|policy| blocking.contains(&policy.key()))
                .cloned()
                .collect();
            return Ok(Some(Dropped {
                input,
                flow,
                policies,
            }));
        }
    }
    Ok(None)
}

/// Returns the address of a pod that has the family of `unassigned`.
fn address(pod: &Pod, unassigned: IpAddr) -> IpAddr {
    let mut all = addresses(pod)
        .into_iter()
        .filter_map(|address| address.parse::<IpAddr>().ok());
    all.find(|address| address.is_ipv4() == unassigned.is_ipv4())
        .unwrap_or(unassigned)
}

/// Returns the input of a node that has only these pods.
fn policy_input(
    cx: &Context<'_>,
    policies: &[Arc<NetworkPolicy>],
    pods: &[(IpAddr, &Pod)],
    family: IpFamily,
) -> Result<PolicyInput, Unreadable> {
    let named = |name: &str, found: Option<Arc<Namespace>>| {
        let mut namespace = found.map(Arc::unwrap_or_clone).unwrap_or_default();
        namespace.metadata.name = Some(name.to_owned());
        namespace
            .metadata
            .labels
            .get_or_insert_default()
            .insert(NAME_LABEL.to_owned(), name.to_owned());
        namespace
    };
    // Policies select this namespace by its name. The answer names the permission if its other labels are unknown.
    let mut namespaces = vec![named(
        GATEWAY_NAMESPACE,
        cx.get::<Namespace>("", GATEWAY_NAMESPACE).ok().flatten(),
    )];
    let mut identities = Vec::new();
    for (_, pod) in pods {
        namespaces.push(named(
            pod.namespace(),
            cx.get::<Namespace>("", pod.namespace())?,
        ));
        identities.push(
            identity(pod)
                .ok_or_else(|| Unreadable::Undecodable(ObjectId::of::<Pod>(pod).to_string()))?,
        );
    }
    let local = pods.iter().map(|(address, pod)| {
        (
            *address,
            LocalPod {
                key: pod.key(),
                uid: pod.uid().to_owned(),
            },
        )
    });
    Ok(PolicyInput {
        policies: policies
            .iter()
            .map(|policy| NetworkPolicy::clone(policy))
            .collect(),
        namespaces: namespaces.into_iter().collect(),
        pods: identities.into_iter().collect(),
        local: local.collect(),
        // All addresses.
        pod_cidr: IpNet::new_assert(family.unspecified(), 0),
        dns: dns_address_in(cx, family),
        gateways: Gateways::default(),
    })
}

fn identity(pod: &Pod) -> Option<PodIdentity> {
    let json = apiserver_core::pod_identity::project(&pod.to_json().ok()?);
    // Error ignored: the caller reports the pod as undecodable.
    PodIdentity::from_json(std::str::from_utf8(&json).ok()?).ok()
}
