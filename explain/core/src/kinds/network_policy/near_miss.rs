//! Rules that almost allow a dropped connection, and were probably meant to.

use std::net::IpAddr;

use api_typed::component::label_selector;
use api_typed::object::Object;
use explain_types::{Finding, Fix, ObjectId};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use proxy_core::network_policy::{
    Direction, PolicyInput, PolicyRule, blocking_policies, compile, rules,
};
use serde_json::json;

use super::flow::{Connection, Dropped, NAME_LABEL, Peer};
use crate::Context;
use crate::kinds::service::label_list;
use crate::near_match::label_mismatch;

/// Maximum number of rules of a policy that are tried.
const MAX_RULES: usize = 32;
/// Maximum number of rules that are shown.
const MAX_SHOWN: usize = 3;

/// Returns the finding about the first rule that fails only by its port or by one selector. `drops` starts its message.
pub(super) fn find(connection: &Connection<'_>, dropped: &Dropped, drops: &str) -> Option<Finding> {
    let direction = connection.direction;
    let side = if direction == Direction::Ingress {
        "from"
    } else {
        "to"
    };
    for policy in &dropped.policies {
        let id = ObjectId::of::<NetworkPolicy>(policy);
        for (index, rule) in rules(policy, direction).iter().enumerate().take(MAX_RULES) {
            let path = format!("spec.{}[{index}]", direction.name());
            let found = if allows(dropped, policy, rule.peers, &[]) {
                wrong_port(connection, rule, &id, &path, drops)
            } else if let Peer::Pod(pod) = connection.peer
                && allows(dropped, policy, &[], rule.ports)
            {
                let mut peers = rule.peers.iter().enumerate();
                peers.find_map(|(index, peer)| {
                    wrong_peer(
                        dropped,
                        (peer, pod),
                        &id,
                        &format!("{path}.{side}[{index}]"),
                        drops,
                    )
                })
            } else {
                None
            };
            if found.is_some() {
                return found;
            }
        }
    }
    None
}

/// Returns one line for each of the first rules of the policies: what they allow instead.
pub(super) fn allowed(cx: &Context<'_>, dropped: &Dropped) -> Vec<String> {
    let direction = dropped.flow.direction;
    let lines = dropped.policies.iter().flat_map(|policy| {
        rules(policy, direction)
            .into_iter()
            .enumerate()
            .map(move |(index, rule)| {
                let peers: Vec<String> = rule
                    .peers
                    .iter()
                    .map(|peer| describe_peer(cx, peer))
                    .collect();
                let peers = if peers.is_empty() {
                    "all peers".to_owned()
                } else {
                    peers.join(", or ")
                };
                let ports = describe_ports(rule.ports);
                format!(
                    "spec.{}[{index}] of {} allows {ports} for {peers}",
                    direction.name(),
                    policy.name()
                )
            })
    });
    lines.take(MAX_SHOWN).collect()
}

fn describe_peer(cx: &Context<'_>, peer: &NetworkPolicyPeer) -> String {
    if let Some(block) = &peer.ip_block {
        let mut text = format!("the ipBlock {}", block.cidr);
        if let Some(except) = block.except.as_ref().filter(|except| !except.is_empty()) {
            text = format!("{text} except {}", except.join(", "));
        }
        let first = block
            .cidr
            .split('/')
            .next()
            .and_then(|address| address.parse::<IpAddr>().ok());
        if first.is_some_and(|address| {
            cx.config()
                .service_cidrs
                .iter()
                .any(|cidr| cidr.contains(&address))
        }) {
            text.push_str(
                " (policies see the address of the pod, not the cluster IP: use a podSelector)",
            );
        }
        return text;
    }
    let describe = |selector: Option<&LabelSelector>, kind: &str| match selector {
        Some(selector)
            if selector
                .match_expressions
                .as_ref()
                .is_some_and(|all| !all.is_empty()) =>
        {
            format!("{kind} with {}", json!(selector))
        }
        Some(LabelSelector {
            match_labels: Some(labels),
            ..
        }) if !labels.is_empty() => {
            format!("{kind} with {}", label_list(labels))
        }
        _ => format!("all {kind}"),
    };
    let namespaces = peer
        .namespace_selector
        .as_ref()
        .map(|selector| describe(Some(selector), "namespaces"));
    format!(
        "{} in {}",
        describe(peer.pod_selector.as_ref(), "pods"),
        namespaces.as_deref().unwrap_or("its own namespace")
    )
}

fn describe_ports(ports: &[NetworkPolicyPort]) -> String {
    let describe = |listed: &NetworkPolicyPort| {
        let first = match &listed.port {
            Some(IntOrString::Int(number)) => number.to_string(),
            Some(IntOrString::String(name)) => format!("the container port named {name}"),
            None => "all ports".to_owned(),
        };
        let last = listed
            .end_port
            .map(|last| format!("-{last}"))
            .unwrap_or_default();
        format!(
            "{first}{last}/{}",
            listed.protocol.as_deref().unwrap_or("TCP")
        )
    };
    if ports.is_empty() {
        "all ports".to_owned()
    } else {
        ports.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

/// Whether a policy would allow the connection if it had only a rule with these peers and ports.
fn allows(
    dropped: &Dropped,
    policy: &NetworkPolicy,
    peers: &[NetworkPolicyPeer],
    ports: &[NetworkPolicyPort],
) -> bool {
    let mut policy = policy.clone();
    let peers = Some(peers.to_vec());
    let ports = Some(ports.to_vec());
    let spec = policy.spec.get_or_insert_default();
    match dropped.flow.direction {
        Direction::Ingress => {
            spec.ingress = Some(vec![NetworkPolicyIngressRule { from: peers, ports }])
        }
        Direction::Egress => spec.egress = Some(vec![NetworkPolicyEgressRule { to: peers, ports }]),
    }
    let input = PolicyInput {
        policies: [policy].into_iter().collect(),
        ..dropped.input.clone()
    };
    blocking_policies(&compile(&input), &input, &dropped.flow).is_empty()
}

fn wrong_port(
    connection: &Connection<'_>,
    rule: &PolicyRule<'_>,
    id: &ObjectId,
    path: &str,
    drops: &str,
) -> Option<Finding> {
    let Connection {
        port,
        client_port,
        protocol,
        ..
    } = *connection;
    let of_service = rule.ports.iter().position(|listed| {
        listed.port == Some(IntOrString::Int(i32::from(client_port)))
            && listed.end_port.is_none()
            && listed.protocol.as_deref().unwrap_or("TCP") == protocol
    });
    if client_port != port
        && let Some(index) = of_service
    {
        let field = format!("{path}.ports[{index}].port");
        let fix = Fix::simulated(format!("allow port {port} instead"));
        let message = format!(
            "{drops}: it allows port {client_port} of the Service, but policies see the target port"
        );
        return Some(
            Finding::broken("PortOfService", id.clone(), message)
                .field(field)
                .fix_field(fix, port),
        );
    }
    // A rule for all peers, such as one for DNS, says nothing about this one.
    (!rule.peers.is_empty()).then(|| {
        let message = format!("{drops}: its rule for this peer allows only other ports or protocols");
        let mut allowed = format!("it allows {}", describe_ports(rule.ports));
        if rule.ports.iter().all(|listed| listed.port == Some(IntOrString::Int(53))) {
            allowed.push_str(
                "; the peers and the ports of a rule must both match, so DNS needs a rule of its own",
            );
        }
        Finding::broken("PortNotAllowed", id.clone(), message)
            .field(format!("{path}.ports"))
            .evidence(allowed)
    })
}

fn wrong_peer(
    dropped: &Dropped,
    (peer, pod): (&NetworkPolicyPeer, &Pod),
    id: &ObjectId,
    path: &str,
    drops: &str,
) -> Option<Finding> {
    if peer.ip_block.is_some() {
        return None;
    }

    let name = pod.namespace();
    let namespace = dropped.input.namespaces.get_by_name("", name)?;
    let has_pod = peer
        .pod_selector
        .as_ref()
        .is_none_or(|selector| label_selector(Some(selector)).matches(&pod.metadata.labels));
    let has_namespace = match &peer.namespace_selector {
        Some(selector) => label_selector(Some(selector)).matches(&namespace.metadata.labels),
        None => name == id.namespace,
    };
    let finding = |reason: &str, field: &str, detail: String| {
        Finding::broken(reason, id.clone(), format!("{drops}: {detail}")).field(field)
    };
    if has_namespace {
        let wanted = peer.pod_selector.as_ref()?.match_labels.as_ref()?;
        let mismatch = label_mismatch(wanted, pod.metadata.labels.as_ref()?)?;
        let (key, value) = mismatch.wanted;
        let (found_key, found) = mismatch.found;
        let detail =
            format!("it selects the label {key}={value}, and the pod has {found_key}={found}");
        return Some(finding(
            "PodLabelDiffers",
            &format!("{path}.podSelector"),
            detail,
        ));
    }
    if !has_pod {
        return None;
    }
    let field = format!("{path}.namespaceSelector");
    let Some(selector) = &peer.namespace_selector else {
        let detail = format!(
            "without a namespaceSelector, its podSelector does not apply to namespace {name}"
        );
        return Some(finding("OtherNamespace", &field, detail));
    };
    let wanted = selector.match_labels.as_ref()?;
    let detail = format!(
        "its namespaceSelector needs the label {}, which namespace {name} lacks",
        label_list(wanted)
    );
    let mut finding = finding("NamespaceLabelMissing", &field, detail);
    if wanted.len() == 1 && wanted.values().all(|value| value == name) {
        let fix = Fix::simulated(format!(
            "select the namespace by {NAME_LABEL}, which it always has"
        ));
        finding.fixes.push(fix.set(
            id.clone(),
            format!("{field}.matchLabels"),
            json!({NAME_LABEL: name}),
        ));
    }
    Some(finding)
}
