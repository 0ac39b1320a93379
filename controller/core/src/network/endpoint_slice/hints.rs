//! Topology hints: tell proxies which endpoints to prefer for the clients of a zone or node.
//!
//! `trafficDistribution` (KEP-4444, KEP-3015) keeps traffic where it originates, whatever the load.
//! Topology Aware Routing (KEP-2433), which an annotation enables, takes precedence. It assumes
//! that the traffic of a zone is proportional to its allocatable CPU, gives each zone that share of
//! the endpoints, and sets no hints if it cannot.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::quantity::Quantity;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, EndpointSlice, ForNode, ForZone};

use super::{DesiredEndpoints, MANAGED_BY, MANAGER, ZONE};
use crate::framework::plan::EventInfo;
use crate::network::service_endpoints::families;

/// Annotation that enables Topology Aware Routing.
const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// Deprecated name of [`TOPOLOGY_MODE`]. It takes precedence if a Service has both.
const TOPOLOGY_AWARE_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
/// Labels of control plane nodes, which are not expected to send traffic to Services.
const CONTROL_PLANE: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// Maximum load of an endpoint above the average, as a fraction of the average.
const OVERLOAD_THRESHOLD: f64 = 0.2;

/// Number for each zone name.
type ByZone<'a> = BTreeMap<&'a str, f64>;

/// Zone and allocatable CPU of a node.
#[derive(PartialEq)]
pub struct NodeCapacity<'a> {
    zone: Option<&'a str>,
    cpu: Option<&'a str>,
}

/// Safeguard that prevents Topology Aware Routing.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum Safeguard {
    #[error("node {0} has no zone label or no allocatable CPU")]
    IncompleteNode(String),
    #[error("fewer than two zones have ready nodes outside the control plane")]
    TooFewZones,
    #[error("there are fewer ready endpoints ({endpoints}) than zones ({zones})")]
    TooFewEndpoints { endpoints: usize, zones: usize },
    #[error(
        "dividing {endpoints} ready endpoints among {zones} zones would exceed the overload \
         threshold"
    )]
    Overload { endpoints: usize, zones: usize },
    #[error("a ready endpoint has no zone")]
    EndpointWithoutZone,
}

/// Returns whether the Service enables Topology Aware Routing.
pub fn is_topology_aware(service: &Service) -> bool {
    let meta = &service.metadata;
    let mode = meta
        .annotation(TOPOLOGY_AWARE_HINTS)
        .or_else(|| meta.annotation(TOPOLOGY_MODE));
    matches!(mode, Some("Auto" | "auto"))
}

/// Returns what a node contributes to the share of its zone. `None` if it is not ready or belongs
/// to the control plane.
pub fn node_capacity(node: &Node) -> Option<NodeCapacity<'_>> {
    if !is_node_ready(node) || CONTROL_PLANE.iter().any(|role| node.label(role).is_some()) {
        return None;
    }

    let cpu = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.as_ref()?.get("cpu"));
    Some(NodeCapacity {
        zone: node.label(ZONE).filter(|zone| !zone.is_empty()),
        cpu: cpu.map(|cpu| cpu.0.as_str()),
    })
}

/// Sets the hints of the ready endpoints. `nodes` is only read for Topology Aware Routing.
///
/// Returns an event for each address family in which Topology Aware Routing adds hints to `slices`
/// or removes them.
pub fn set_hints(
    service: &Service,
    nodes: &[Arc<Node>],
    slices: &[Arc<EndpointSlice>],
    desired: &mut DesiredEndpoints,
) -> Vec<EventInfo> {
    let mut events = Vec::new();
    if !is_topology_aware(service) {
        for family in families(service) {
            for endpoint in ready_endpoints(desired, &family) {
                endpoint.hints = traffic_distribution_hints(service, endpoint);
            }
        }
        return events;
    }

    let shares = zone_shares(nodes);
    for family in families(service) {
        let mut endpoints = ready_endpoints(desired, &family);
        match shares
            .clone()
            .and_then(|shares| set_zone_hints(&shares, &mut endpoints))
        {
            Ok(()) if has_hints(slices, &family) => {}
            Ok(()) => {
                let message = format!("Topology Aware Routing is enabled for {family}");
                events.push(EventInfo::normal(
                    service,
                    "TopologyAwareHintsEnabled",
                    message,
                ));
            }
            Err(safeguard) if has_hints(slices, &family) => {
                let message =
                    format!("Topology Aware Routing is disabled for {family}: {safeguard}");
                events.push(EventInfo::warning(
                    service,
                    "TopologyAwareHintsDisabled",
                    message,
                ));
            }
            Err(_) => {}
        }
    }
    events
}

/// Returns the ready endpoints of an address family, in a stable order.
fn ready_endpoints<'a>(desired: &'a mut DesiredEndpoints, family: &str) -> Vec<&'a mut Endpoint> {
    let groups = desired
        .iter_mut()
        .filter(|((group_family, _), _)| group_family == family);
    let endpoints = groups
        .flat_map(|(_, endpoints)| endpoints.values_mut())
        .map(|desired| &mut desired.endpoint);
    endpoints
        .filter(|endpoint| {
            endpoint
                .conditions
                .as_ref()
                .is_some_and(|state| state.ready == Some(true))
        })
        .collect()
}

/// Returns whether this controller's slices of an address family contain hints.
fn has_hints(slices: &[Arc<EndpointSlice>], family: &str) -> bool {
    slices.iter().any(|slice| {
        slice.address_type == family
            && slice.label(MANAGED_BY) == Some(MANAGER)
            && !slice.is_terminating()
            && slice
                .endpoints
                .iter()
                .flatten()
                .any(|endpoint| endpoint.hints.is_some())
    })
}

/// Returns the hints that `trafficDistribution` asks for.
fn traffic_distribution_hints(service: &Service, endpoint: &Endpoint) -> Option<EndpointHints> {
    let node = match service.spec.as_ref()?.traffic_distribution.as_deref()? {
        "PreferClose" | "PreferSameZone" => None,
        "PreferSameNode" => endpoint.node_name.as_deref(),
        _ => return None,
    };
    hints(node, endpoint.zone.as_deref())
}

fn hints(node: Option<&str>, zone: Option<&str>) -> Option<EndpointHints> {
    if node.is_none() && zone.is_none() {
        return None;
    }

    Some(EndpointHints {
        for_nodes: node.map(|name| {
            vec![ForNode {
                name: name.to_owned(),
            }]
        }),
        for_zones: zone.map(|name| {
            vec![ForZone {
                name: name.to_owned(),
            }]
        }),
    })
}

/// Returns each zone's fraction of the allocatable CPU.
fn zone_shares(nodes: &[Arc<Node>]) -> Result<ByZone<'_>, Safeguard> {
    let mut millicores = ByZone::new();
    for node in nodes {
        let Some(capacity) = node_capacity(node) else {
            continue;
        };
        let cpu = capacity
            .cpu
            .and_then(|cpu| cpu.parse::<Quantity>().ok())
            .map(|cpu| cpu.milli_value());
        let (Some(zone), Some(cpu @ 1..)) = (capacity.zone, cpu) else {
            return Err(Safeguard::IncompleteNode(node.name().to_owned()));
        };
        *millicores.entry(zone).or_default() += cpu as f64;
    }
    if millicores.len() < 2 {
        return Err(Safeguard::TooFewZones);
    }

    let total: f64 = millicores.values().sum();
    Ok(millicores
        .into_iter()
        .map(|(zone, cpu)| (zone, cpu / total))
        .collect())
}

/// Assigns each endpoint to a zone: its own, unless that has a surplus and another zone has too
/// few. Changes nothing if a safeguard applies.
fn set_zone_hints(shares: &ByZone, endpoints: &mut [&mut Endpoint]) -> Result<(), Safeguard> {
    let targets = zone_targets(shares, endpoints.len())?;
    let mut surplus: ByZone = targets
        .into_iter()
        .map(|(zone, target)| (zone, -target))
        .collect();
    for endpoint in endpoints.iter() {
        let zone = endpoint.zone.as_deref().filter(|zone| !zone.is_empty());
        // A zone without a share, for example one with only control plane nodes, keeps its
        // endpoints.
        if let Some(count) = surplus.get_mut(zone.ok_or(Safeguard::EndpointWithoutZone)?) {
            *count += 1.0;
        }
    }

    let mut receivers = receivers_by_donor(surplus);
    for endpoint in endpoints {
        let zone = endpoint.zone.as_deref();
        let receiver = zone.and_then(|zone| receivers.get_mut(zone)?.pop());
        endpoint.hints = hints(None, receiver.or(zone));
    }
    Ok(())
}

/// Returns the number of endpoints that each zone should have: its share, but at least the whole
/// number that keeps them within the overload threshold.
fn zone_targets<'a>(shares: &ByZone<'a>, endpoints: usize) -> Result<ByZone<'a>, Safeguard> {
    let zones = shares.len();
    if endpoints < zones {
        return Err(Safeguard::TooFewEndpoints { endpoints, zones });
    }

    let total = endpoints as f64;
    let minimum = |share: f64| (share * total * (1.0 / (1.0 + OVERLOAD_THRESHOLD))).ceil();
    if shares.values().map(|share| minimum(*share)).sum::<f64>() > total {
        return Err(Safeguard::Overload { endpoints, zones });
    }
    Ok(shares
        .iter()
        .map(|(zone, share)| (*zone, minimum(*share).max(*share * total)))
        .collect())
}

/// Returns, for each zone that gives endpoints away, the receiving zone of each. A negative surplus
/// is a deficit.
fn receivers_by_donor<'a>(mut surplus: ByZone<'a>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut receivers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    loop {
        let zones = surplus.iter().map(|(zone, count)| (*zone, *count));
        let most = zones.clone().max_by(|(_, a), (_, b)| a.total_cmp(b));
        let least = zones.min_by(|(_, a), (_, b)| a.total_cmp(b));
        let (Some((donor, most)), Some((receiver, least))) = (most, least) else {
            return receivers;
        };
        // Cross-zone traffic is only worthwhile if one zone is off by a whole endpoint and the
        // other by half of one.
        if most.max(-least) < 1.0 || most.min(-least) < 0.5 {
            return receivers;
        }

        surplus.insert(donor, most - 1.0);
        surplus.insert(receiver, least + 1.0);
        receivers.entry(donor).or_default().push(receiver);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fake_cluster::FakeCluster;
    use crate::framework::controller::Controller;
    use crate::network::endpoint_slice::EndpointSliceController;

    /// Returns a ready node that is named after its zone.
    fn node(zone: &str, cpu: &str) -> Value {
        json!({
            "metadata": {"name": zone, "labels": {ZONE: zone}},
            "status": {
                "allocatable": {"cpu": cpu},
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        })
    }

    /// Nodes are `zone=cpu`. Endpoints and the result have one letter per endpoint: its zone, or
    /// `-` for none.
    fn hinted_zones(nodes: &str, endpoints: &str) -> Result<String, Safeguard> {
        let nodes: Vec<Arc<Node>> = nodes
            .split(' ')
            .map(|each| each.split_once('=').unwrap())
            .map(|(zone, cpu)| Arc::new(serde_json::from_value::<Node>(node(zone, cpu)).unwrap()))
            .collect();
        let mut endpoints: Vec<Endpoint> = endpoints
            .chars()
            .map(|zone| Endpoint {
                zone: (zone != '-').then(|| zone.to_string()),
                ..Endpoint::default()
            })
            .collect();
        set_zone_hints(
            &zone_shares(&nodes)?,
            &mut endpoints.iter_mut().collect::<Vec<_>>(),
        )?;
        let zones = endpoints
            .into_iter()
            .flat_map(|endpoint| endpoint.hints.unwrap().for_zones.unwrap());
        Ok(zones.map(|zone| zone.name).collect())
    }

    #[test]
    fn zones_get_endpoints_in_proportion_to_cpu() {
        for (nodes, endpoints, expected) in [
            ("a=1 b=1", "ab", "ab"),
            ("a=1 b=1", "aaaa", "bbaa"),
            ("a=1 b=1", "aaaabbb", "aaaabbb"),
            ("a=1 b=1 c=1", "aaa", "cba"),
            ("a=500m b=1 b=500m", "aabb", "babb"),
            ("a=1 b=1", "aabc", "aabc"),
        ] {
            assert_eq!(
                hinted_zones(nodes, endpoints).unwrap(),
                expected,
                "{nodes}: {endpoints}"
            );
        }
    }

    #[test]
    fn safeguards_prevent_hints() {
        for (nodes, endpoints, expected) in [
            ("a=1 b=1 c=0", "abc", Safeguard::IncompleteNode("c".into())),
            ("a=1 b=1 =1", "ab", Safeguard::IncompleteNode(String::new())),
            ("a=1 a=1", "aa", Safeguard::TooFewZones),
            (
                "a=1 b=1 c=1",
                "ab",
                Safeguard::TooFewEndpoints {
                    endpoints: 2,
                    zones: 3,
                },
            ),
            (
                "a=1 b=1",
                "aab",
                Safeguard::Overload {
                    endpoints: 3,
                    zones: 2,
                },
            ),
            ("a=1 b=1", "a-", Safeguard::EndpointWithoutZone),
        ] {
            assert_eq!(
                hinted_zones(nodes, endpoints),
                Err(expected),
                "{nodes}: {endpoints}"
            );
        }
    }

    #[test]
    fn deprecated_annotation_takes_precedence() {
        for (annotations, expected) in [
            (json!({TOPOLOGY_MODE: "auto"}), true),
            (json!({TOPOLOGY_MODE: "Disabled"}), false),
            (
                json!({TOPOLOGY_MODE: "Disabled", TOPOLOGY_AWARE_HINTS: "Auto"}),
                true,
            ),
            (
                json!({TOPOLOGY_MODE: "Auto", TOPOLOGY_AWARE_HINTS: "Disabled"}),
                false,
            ),
        ] {
            let service: Service =
                serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
            assert_eq!(is_topology_aware(&service), expected, "{annotations}");
        }
    }

    /// `zones` has one letter per endpoint: the zone of its hint, or `-` for none. Returns the
    /// events.
    fn check(cluster: &mut FakeCluster, zones: &str, events: &[&str]) -> Vec<String> {
        cluster.settle();
        let slice = cluster.list("endpointslices").remove(0);
        let endpoints = slice["endpoints"].as_array().unwrap().iter();
        let shown: String = endpoints
            .map(|each| each["hints"]["forZones"][0]["name"].as_str().unwrap_or("-"))
            .collect();
        assert_eq!(shown, zones);
        let log = std::mem::take(&mut cluster.log);
        let reasons: Vec<&str> = log
            .iter()
            .map(|line| line.split_once(':').unwrap().0)
            .collect();
        assert_eq!(reasons, events);
        log
    }

    #[test]
    fn hints_follow_nodes_without_endpoints() {
        let mut cluster = FakeCluster::new(1, &[EndpointSliceController::NAME]);
        cluster.put("nodes", node("a", "1"));
        cluster.put("nodes", node("b", "1"));
        let spec = json!({"selector": {"app": "web"}, "trafficDistribution": "PreferSameZone"});
        let metadata = json!({"name": "web", "annotations": {TOPOLOGY_MODE: "Auto"}});
        cluster.put("services", json!({"metadata": metadata, "spec": spec}));
        for (number, ready) in ["True", "True", "True", "True", "False"]
            .into_iter()
            .enumerate()
        {
            let name = format!("p{number}");
            let ip = format!("10.1.0.{}", number + 1);
            let conditions = json!([{"type": "Ready", "status": ready}]);
            let pod = json!({
                "metadata": {"name": name, "uid": name, "labels": {"app": "web"}},
                "spec": {"nodeName": "a", "containers": [{"name": "c"}]},
                "status": {
                    "phase": "Running",
                    "podIP": ip,
                    "podIPs": [{"ip": ip}],
                    "conditions": conditions,
                },
            });
            cluster.put("pods", pod);
        }
        check(&mut cluster, "bbaa-", &["TopologyAwareHintsEnabled"]);

        cluster.put("nodes", node("b", "3"));
        check(&mut cluster, "bbba-", &[]);

        let not_ready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
        cluster.patch("nodes", "b", not_ready);
        let events = check(&mut cluster, "-----", &["TopologyAwareHintsDisabled"]);
        assert!(events[0].contains("fewer than two zones"), "{events:?}");

        cluster.put("nodes", node("c", "1"));
        check(&mut cluster, "ccaa-", &["TopologyAwareHintsEnabled"]);

        let control_plane =
            json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
        cluster.patch("nodes", "c", control_plane);
        check(&mut cluster, "-----", &["TopologyAwareHintsDisabled"]);

        cluster.patch(
            "services",
            "web",
            json!({"metadata": {"annotations": {TOPOLOGY_MODE: "Disabled"}}}),
        );
        check(&mut cluster, "aaaa-", &[]);
    }
}
