//! Connections to the addresses that a Service has outside of the cluster: node ports, load balancers, external IPs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use api_typed::load_balancer::{self, has_local_policy, node_address};
use api_typed::object::Object;
use api_typed::pod::node_name;
use api_typed::service::ip_families;
use explain_types::{Finding, Fix, ObjectId, Verdict};
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::{Node, Pod, Service, ServicePort};
use proxy_core::network_policy::Direction;

use super::some_address;
use crate::kinds::network_policy::flow::{self, Connection, Peer};
use crate::kinds::service::{self, Traffic, ports};
use crate::kinds::{overlay_network, warnings};
use crate::{Context, Destination, Unreadable};

/// Port of a Service at which a connection arrives.
pub(super) struct Entry {
    service: Arc<Service>,
    index: usize,
    address: IpAddr,
    /// Node that has the address.
    node: Option<Arc<Node>>,
    is_node_port: bool,
}

/// Returns the port of one of `services` that has the address and port of the destination.
pub(super) fn find(cx: &Context<'_>, services: &[Arc<Service>], to: &Destination) -> Option<Entry> {
    let address: IpAddr = to.host.parse().ok()?;
    let nodes = cx.list_if_allowed::<Node>("");
    let node = nodes
        .into_iter()
        .find(|node| overlay_network::has_address(node, &[&to.host]));
    let number = i32::from(to.port);
    // The gateways answer for their Services themselves.
    services
        .iter()
        .filter(|found| !load_balancer::is_gateway(found))
        .find_map(|found| {
            let has_address = load_balancer::ingress(found)
                .iter()
                .any(|ingress| ingress.ip.as_ref() == Some(&to.host))
                || has_external_ip(found, &to.host);
            let has_node_ports =
                node.is_some() && ip_families(found).contains(&IpFamily::of(address));
            let is_node_port =
                |port: &ServicePort| has_node_ports && port.node_port == Some(number);
            let (index, port) = ports(found).iter().enumerate().find(|(_, port)| {
                service::protocol(port) == to.protocol()
                    && (is_node_port(port) || (has_address && port.port == number))
            })?;
            let service = Arc::clone(found);
            let is_node_port = is_node_port(port);
            Some(Entry {
                service,
                index,
                address,
                node: node.clone(),
                is_node_port,
            })
        })
}

/// Follows a connection of a pod, or of a client outside of the cluster. The result has no targets, because their
/// policies are checked already.
pub(super) fn follow(
    cx: &Context<'_>,
    client: Option<&Pod>,
    entry: &Entry,
    to: &Destination,
) -> Result<Traffic, Unreadable> {
    let found = entry.service.as_ref();
    let id = ObjectId::of(found);
    let mut traffic = service::follow(cx, found, entry.index)?;
    let targets = std::mem::take(&mut traffic.targets);
    if !entry.is_node_port {
        traffic
            .problems
            .extend(service::load_balancer_problem(cx, found));
        if found.spec.iter().any(|spec| {
            spec.load_balancer_source_ranges
                .iter()
                .flatten()
                .next()
                .is_some()
        }) {
            let finding = Finding::unknown(
                "SourceRanges",
                id.clone(),
                "admits only clients with some addresses",
            );
            traffic
                .problems
                .push(finding.field("spec.loadBalancerSourceRanges"));
        }
    }
    if let Some(node) = &entry.node {
        traffic
            .problems
            .extend(cx.node_problems(node.name(), &["Unreachable"]));
        // The node of a pod translates an external IP itself.
        let is_translated =
            client.is_some() && !entry.is_node_port && has_external_ip(found, &to.host);
        if !targets.is_empty() && !is_translated {
            traffic
                .problems
                .extend(without_local_endpoint(cx, client, found, node.name())?);
        }
    }
    if !targets.is_empty() {
        check_paths(cx, client, entry, to, &mut traffic)?;
    }
    for (pod, port) in &targets {
        traffic
            .problems
            .extend(dropped(cx, client, entry, (pod.as_ref(), *port), to)?);
    }
    let reported = warnings::recent(
        cx,
        &id,
        found,
        &["AddressInUse", "PortConflict", "PortUnavailable"],
    );
    traffic
        .problems
        .extend(reported.into_iter().map(|finding| Finding {
            verdict: Verdict::Unknown,
            ..finding
        }));
    Ok(traffic)
}

/// Adds the paths between nodes that the connection takes.
fn check_paths(
    cx: &Context<'_>,
    client: Option<&Pod>,
    entry: &Entry,
    to: &Destination,
    traffic: &mut Traffic,
) -> Result<(), Unreadable> {
    let found = entry.service.as_ref();
    let ready = service::ready_pods(cx, &entry.service)?.0;
    // The node of a pod sends connections to its own node ports, and to the other addresses of a Service, to all endpoints.
    if client.is_some_and(|client| !entry.is_node_port || entry.is_on_node_of(client)) {
        traffic.endpoints = ready;
        return Ok(());
    }
    // The first address of a node is the one in the overlay network.
    let overlay_node = entry
        .node
        .as_deref()
        .filter(|node| node_address(node, IpFamily::of(entry.address)) == Some(entry.address));
    if let Some((client, node)) = client.zip(overlay_node) {
        traffic
            .problems
            .extend(overlay_network::to_node(cx, client, node.name()));
    }
    if !has_local_policy(found) {
        traffic.problems.extend(overlay_network::forwarded(
            cx,
            &ObjectId::of(found),
            &[&to.host],
            &ready,
        ));
    }
    Ok(())
}

fn has_external_ip(found: &Service, address: &str) -> bool {
    found
        .spec
        .iter()
        .flat_map(|spec| spec.external_ips.iter().flatten())
        .any(|ip| ip == address)
}

fn without_local_endpoint(
    cx: &Context<'_>,
    client: Option<&Pod>,
    found: &Service,
    node: &str,
) -> Result<Option<Finding>, Unreadable> {
    // A node sends its own connections, and its pods' connections, to the endpoints of all nodes.
    if !has_local_policy(found) || client.is_some_and(|client| node_name(client) == Some(node)) {
        return Ok(None);
    }
    let (ready, _) = service::ready_pods(cx, found)?;
    let nodes: BTreeSet<&str> = ready.iter().filter_map(|pod| node_name(pod)).collect();
    if nodes.contains(node) {
        return Ok(None);
    }
    let message = format!(
        "has the externalTrafficPolicy Local and no endpoint on {node}, which drops connections from other hosts and their pods"
    );
    let fix = Fix::simulated(
        "use the endpoints of all nodes; pods then no longer see the addresses of clients",
    );
    let finding = Finding::broken("NoLocalEndpoints", ObjectId::of(found), message)
        .field("spec.externalTrafficPolicy")
        .evidence(format!(
            "its endpoints are on {}",
            Vec::from_iter(nodes).join(", ")
        ));
    Ok(Some(
        finding
            .fix_field(fix, "Cluster")
            .advice("connect to a node that has an endpoint"),
    ))
}

/// Returns the findings of the policies. If they can see one of several addresses, the result is known only if it is the
/// same for all.
fn dropped(
    cx: &Context<'_>,
    client: Option<&Pod>,
    entry: &Entry,
    (pod, port): (&Pod, u16),
    to: &Destination,
) -> Result<Vec<Finding>, Unreadable> {
    let protocol = to.protocol();
    let client_port = to.port;
    let family = IpFamily::of(entry.address);
    let ingress = |peer| Connection {
        pod,
        direction: Direction::Ingress,
        peer,
        family,
        protocol,
        port,
        client_port,
    };
    let mut sides = vec![
        sources(client, entry, pod)
            .into_iter()
            .map(ingress)
            .collect::<Vec<_>>(),
    ];
    if let Some(client) = client {
        let translated = Connection {
            pod: client,
            direction: Direction::Egress,
            ..ingress(Peer::Pod(pod))
        };
        let sent = Connection {
            peer: Peer::Address(entry.address),
            port: to.port,
            ..translated
        };
        sides.push(match (entry.is_node_port, entry.is_on_node_of(client)) {
            (true, true) => vec![translated],
            (true, false) => vec![sent],
            (false, _) => vec![translated, sent],
        });
    }
    let mut findings = Vec::new();
    for side in sides {
        let Some(first) = side.first() else { continue };
        let results = side
            .iter()
            .map(|connection| flow::check(cx, connection))
            .collect::<Result<Vec<_>, _>>()?;
        let are_known = entry.is_node_port
            && !side
                .iter()
                .any(|connection| matches!(connection.peer, Peer::Address(ip) if ip == some_address(family)));
        let is_certain = results.iter().all(Option::is_some)
            && (are_known || !flow::has_ip_blocks(cx, first.pod.namespace(), first.direction)?);
        let Some(finding) = results.into_iter().flatten().next() else {
            continue;
        };
        let (verdict, drops) = if is_certain {
            (Verdict::Broken, "drops")
        } else {
            (Verdict::Unknown, "may drop")
        };
        let message = format!(
            "{drops} connections through {to} to port {port} of {}",
            cx.pod_template(pod).object
        );
        findings.push(
            Finding::new(verdict, "ConnectionDropped", finding.object, message)
                .field(format!("spec.{}", first.direction.name()))
                .evidence(
                    "a connection gets the address of each node that it leaves, and is translated by the node that it is sent to",
                )
                .advice("add a rule with the port, and an ipBlock with these addresses"),
        );
    }
    Ok(findings)
}

/// Returns the sources that the policies of `target` can see.
fn sources<'a>(client: Option<&'a Pod>, entry: &Entry, target: &Pod) -> Vec<Peer<'a>> {
    let family = IpFamily::of(entry.address);
    let address = |known: Option<IpAddr>| Peer::Address(known.unwrap_or(some_address(family)));
    let local = client.filter(|client| entry.is_on_node_of(client));
    // The node of a pod masquerades its connections to the addresses of other nodes.
    let arriving = local.map_or_else(
        || address(client.and_then(|pod| host_ip(pod, family))),
        Peer::Pod,
    );
    let is_forwarded =
        !entry.is_on_node_of(target) && (local.is_some() || !has_local_policy(&entry.service));
    let mut all = Vec::new();
    if !is_forwarded || local.is_some() || !entry.is_node_port {
        all.push(arriving);
    }
    if is_forwarded {
        // The first address of a node is the one in the overlay network.
        all.push(address(
            entry
                .node
                .as_deref()
                .and_then(|node| node_address(node, family)),
        ));
    }
    // The node of a pod may translate the other addresses of a Service itself.
    if !entry.is_node_port {
        all.extend(client.map(Peer::Pod));
    }
    all
}

fn host_ip(pod: &Pod, family: IpFamily) -> Option<IpAddr> {
    let status = pod.status.as_ref()?;
    let all = status
        .host_ip
        .iter()
        .chain(status.host_ips.iter().flatten().map(|host_ip| &host_ip.ip));
    all.filter_map(|ip| ip.parse::<IpAddr>().ok())
        .find(|ip| family.has(*ip))
}

// === impl Entry ===

impl Entry {
    fn is_on_node_of(&self, pod: &Pod) -> bool {
        self.node
            .as_ref()
            .is_some_and(|node| node_name(pod) == Some(node.name()))
    }
}
