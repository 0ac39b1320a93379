//! Connections, hop by hop: the name, the Service and its port, the policies on both sides, and the socket.

mod dns;
mod external;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::gateway_api::{Gateway, HttpRoute};
use api_typed::object::Object;
use api_typed::pod::{addresses, is_terminal, node_name};
use api_typed::service::{cluster_ips, ip_families};
use controller_core::network_rules::{is_headless, managed_selector, target_port};
use explain_types::{Finding, Fix, ObjectId, Verdict, Write};
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::{Pod, ReplicationController, Service};
use k8s_openapi::api::networking::v1::Ingress;
use proxy_core::network_policy::Direction;
use proxy_core::services::has_all_ports;
use serde_json::json;

use self::dns::{Resolved, Trace};
use super::network_policy::flow::{self, Connection, Peer, uses_host_network};
use super::service::sockets::{self, Listening};
use super::service::{self, Traffic, effect, port_list, ports, samples};
use super::{ingress, overlay_network, route};
use crate::context::{Context, ExplainResult};
use crate::{Destination, Unreadable};

/// Returns what stands for a host on the internet whose address is not known (RFC 5737, RFC 3849).
fn some_address(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::new(203, 0, 113, 1).into(),
        IpFamily::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0x113, 0, 0, 0, 1).into(),
    }
}

pub fn explain(cx: &Context<'_>, from: &ObjectId, to: &Destination) -> ExplainResult {
    let namespace = from.namespace.as_str();
    let name = from.name.as_str();
    let missing = || Ok(vec![cx.not_found(from)]);
    // Only the request matters here: the trial of a fix that adds endpoints or a route cannot collect the reports.
    let _ = cx.network();
    if from.is::<Ingress>() {
        return cx
            .get::<Ingress>(namespace, name)?
            .map_or_else(missing, |object| ingress::request::explain(cx, &object, to));
    } else if from.is::<Gateway>() {
        return cx
            .get::<Gateway>(namespace, name)?
            .map_or_else(missing, |gateway| {
                route::request::through_gateway(cx, &gateway, to)
            });
    } else if from.is::<HttpRoute>() {
        return cx
            .get::<HttpRoute>(namespace, name)?
            .map_or_else(missing, |http_route| {
                route::request::through_route(cx, &http_route, to)
            });
    }
    // Asked about a Service and one of its outer addresses, the client is outside of the cluster.
    if from.is::<Service>()
        && let Some(entry) = external::find(cx, cx.get::<Service>(namespace, name)?.as_slice(), to)
    {
        let Traffic {
            problems,
            is_observed,
            ..
        } = external::follow(cx, None, &entry, to)?;
        return Ok(vec![from_outside(from.clone(), to, problems, is_observed)]);
    }
    let Some(client) = client(cx, from)? else {
        let message = format!(
            "has no pod that could connect to {to}; ask about a pod, a workload, an Ingress, a Gateway or an HTTPRoute"
        );
        return Ok(vec![effect(
            "NoClient",
            from.clone(),
            message,
            cx.causes(from),
        )]);
    };
    let mut trace = Trace::default();
    let (traffic, way) = match to_host(cx, &client, to, &mut trace) {
        Err(_) if trace.dropped.is_some() => Default::default(),
        result => result?,
    };
    let mut causes = traffic.problems;
    let family = traffic.family.unwrap_or(cx.config().primary_family());
    causes.extend(dropped_by_policies(
        cx,
        &client,
        &traffic.targets,
        family,
        to,
    ));
    let paths = overlay_network::paths(cx, &client, &traffic.endpoints);
    causes.extend(paths.problems);
    let mut causes = trace.aliases.into_iter().rfold(causes, through_alias);
    if let Some(dropped) = trace.dropped {
        // The others are what would fail next.
        causes.retain(|cause| cause.verdict == Verdict::Broken);
        causes.insert(0, dropped);
    }
    let finding = if Verdict::of(&causes) == Verdict::Unknown {
        effect(
            "ConnectionUnknown",
            from.clone(),
            format!("may or may not reach {to}"),
            causes,
        )
    } else if !causes.is_empty() {
        effect(
            "ConnectionFails",
            from.clone(),
            format!("cannot reach {to}"),
            causes,
        )
    } else if traffic.is_observed {
        let message =
            format!("can reach {to}{way}: no policy drops the connection, and the port is open");
        Finding::healthy("Reachable", from.clone(), message)
    } else {
        let message = format!(
            "has a way to {to}{way} that no policy blocks, but whether the port is open is not known"
        );
        Finding::unknown("PortNotObserved", from.clone(), message)
    };
    Ok(vec![finding.with_evidence(paths.evidence)])
}

/// Follows a connection to the sockets of its host. The text names the Service on the way, if there is one.
fn to_host(
    cx: &Context<'_>,
    client: &Pod,
    to: &Destination,
    trace: &mut Trace,
) -> Result<(Traffic, String), Unreadable> {
    Ok(match dns::resolve(cx, client, &to.host, trace)? {
        Resolved::Failed(finding) => (failed(*finding), String::new()),
        Resolved::Service(found) => {
            let family = ip_families(&found)
                .first()
                .copied()
                .unwrap_or(cx.config().primary_family());
            (
                to_service(cx, client, &found, family, to)?,
                format!(" through {}", ObjectId::of::<Service>(&found)),
            )
        }
        Resolved::Address(address) => {
            let traffic = to_address(cx, client, address, to)?;
            (
                Traffic {
                    family: Some(IpFamily::of(address)),
                    ..traffic
                },
                String::new(),
            )
        }
        Resolved::External => (to_outside(cx, client, None, to)?, String::new()),
    })
}

/// Puts a Service of the type ExternalName before the problems of its target.
fn through_alias(causes: Vec<Finding>, (id, target): (ObjectId, String)) -> Vec<Finding> {
    if causes.is_empty() {
        return causes;
    }
    let message = format!("is an ExternalName alias of {target}, which translates no ports");
    vec![effect("AliasFails", id, message, causes).field("spec.externalName")]
}

fn dropped_by_policies(
    cx: &Context<'_>,
    client: &Pod,
    targets: &[(Arc<Pod>, u16)],
    family: IpFamily,
    to: &Destination,
) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (pod, port) in targets {
        let egress = Connection::egress(client, Peer::Pod(pod), family, to.protocol(), *port);
        let egress = Connection {
            client_port: to.port,
            ..egress
        };
        let ingress = Connection {
            pod,
            direction: Direction::Ingress,
            peer: Peer::Pod(client),
            ..egress
        };
        for side in [egress, ingress] {
            causes.extend(
                flow::check(cx, &side)
                    .unwrap_or_else(|error| Some(error.finding(ObjectId::of(side.pod)))),
            );
        }
    }
    causes
}

fn from_outside(
    id: ObjectId,
    to: &Destination,
    causes: Vec<Finding>,
    is_observed: bool,
) -> Finding {
    let at = format!("at {to} from outside of the cluster");
    if Verdict::of(&causes) == Verdict::Unknown || (causes.is_empty() && !is_observed) {
        effect(
            "ConnectionUnknown",
            id,
            format!("may or may not be reachable {at}"),
            causes,
        )
    } else if causes.is_empty() {
        Finding::healthy(
            "Reachable",
            id,
            format!("accepts connections {at}; firewalls are not checked"),
        )
    } else {
        effect(
            "ConnectionFails",
            id,
            format!("is not reachable {at}"),
            causes,
        )
    }
}

fn failed(finding: Finding) -> Traffic {
    Traffic {
        problems: vec![finding],
        ..Traffic::default()
    }
}

/// Returns the pod that stands for an object: the newest, which has the current template.
pub(super) fn client(cx: &Context<'_>, from: &ObjectId) -> Result<Option<Arc<Pod>>, Unreadable> {
    if from.is::<Pod>() {
        return cx.get::<Pod>(&from.namespace, &from.name);
    }
    let object = cx.get_json(from)?.unwrap_or_default();
    let written = &object["spec"]["selector"];
    let is_map = from.is::<Service>() || from.is::<ReplicationController>();
    let selector = LabelSelector::from_object(&if is_map {
        json!({"matchLabels": written})
    } else {
        written.clone()
    });
    let Some(selector) = selector
        .ok()
        .filter(|selector| written.is_object() && !selector.is_everything())
    else {
        return Ok(None);
    };
    let pods = cx
        .select::<Pod>(&from.namespace, &selector)?
        .into_iter()
        .filter(|pod| !pod.is_terminating());
    Ok(pods.max_by_key(|pod| (!is_terminal(pod), pod.creation_timestamp())))
}

fn to_service(
    cx: &Context<'_>,
    client: &Pod,
    found: &Service,
    family: IpFamily,
    to: &Destination,
) -> Result<Traffic, Unreadable> {
    if is_headless(found) && managed_selector(found).is_some() {
        let (ready, problem) = service::ready_pods(cx, found)?;
        let mut traffic = to_pods(cx, samples(&ready), to);
        for problem in &mut traffic.problems {
            problem
                .evidence
                .push(format!("{} is headless (spec.clusterIP is None) and does not translate ports: clients connect to the pods", ObjectId::of(found)));
        }
        traffic.problems.extend(problem.map(service::for_client));
        (traffic.endpoints, traffic.family) = (ready, Some(family));
        return Ok(traffic);
    }
    let index = ports(found).iter().position(|port| {
        port.port == i32::from(to.port) && service::protocol(port) == to.protocol()
    });
    if let Some(traffic) = to_all_ports(cx, client, found, index, to)? {
        return Ok(Traffic {
            family: Some(family),
            ..traffic
        });
    }
    let Some(index) = index else {
        return Ok(if is_headless(found) {
            Traffic::default()
        } else {
            failed(no_port(cx, found, to)?)
        });
    };
    let mut traffic = Traffic {
        family: Some(family),
        ..service::follow(cx, found, index)?
    };
    if let Some(port) = ports(found).get(index)
        && managed_selector(found).is_none()
        && let Some((address, port)) = service::without_selector::endpoint(cx, found, port, family)?
    {
        let connection =
            Connection::egress(client, Peer::Address(address), family, to.protocol(), port);
        traffic.problems.extend(flow::check(
            cx,
            &Connection {
                client_port: to.port,
                ..connection
            },
        )?);
    }
    let is_local = found
        .spec
        .as_ref()
        .and_then(|spec| spec.internal_traffic_policy.as_deref())
        == Some("Local");
    if !is_local && !traffic.targets.is_empty() && managed_selector(found).is_some() {
        traffic.endpoints = service::ready_pods(cx, found)?.0;
    }
    if is_local
        && !traffic.targets.is_empty()
        && let Some(node) = node_name(client)
        && !service::ready_pods(cx, found)?
            .0
            .iter()
            .any(|pod| node_name(pod) == Some(node))
    {
        let message = format!(
            "has the internalTrafficPolicy Local, and no endpoint on the client's node {node}"
        );
        let finding = Finding::broken("NoLocalEndpoints", ObjectId::of(found), message);
        let fix = Fix::simulated("use the endpoints of all nodes");
        traffic.problems.push(
            finding
                .field("spec.internalTrafficPolicy")
                .fix_field(fix, "Cluster"),
        );
    }
    Ok(traffic)
}

/// Follows what only a Service with all ports forwards: a port that it does not declare, and any
/// port while no pod is ready. `index` is the position of the port, if the port is declared.
fn to_all_ports(
    cx: &Context<'_>,
    client: &Pod,
    found: &Service,
    index: Option<usize>,
    to: &Destination,
) -> Result<Option<Traffic>, Unreadable> {
    if !has_all_ports(found)
        || managed_selector(found).is_none()
        || (index.is_none() && to.protocol() == "SCTP")
    {
        return Ok(None);
    }
    let (ready, problem) = service::ready_pods(cx, found)?;
    if index.is_some() && !ready.is_empty() {
        return Ok(None);
    }
    let mut pods = if ready.is_empty() {
        service::unready_pods(cx, found)?
    } else {
        ready
    };
    if found
        .spec
        .as_ref()
        .and_then(|spec| spec.internal_traffic_policy.as_deref())
        == Some("Local")
    {
        pods.retain(|pod| node_name(pod) == node_name(client));
    }
    let mut traffic = match index {
        Some(index) => sockets::of_port(cx, found, index, &samples(&pods)),
        None => to_pods(cx, samples(&pods), to),
    };
    if pods.is_empty() || !traffic.problems.is_empty() {
        let is_elsewhere = pods.is_empty() && problem.is_none();
        let message = "has the internalTrafficPolicy Local, and no endpoint on the client's node";
        traffic.problems.extend(
            is_elsewhere.then(|| Finding::broken("NoLocalEndpoints", ObjectId::of(found), message)),
        );
        traffic.problems.extend(problem.map(service::for_client));
    }
    Ok(Some(Traffic {
        endpoints: pods,
        ..traffic
    }))
}

fn no_port(cx: &Context<'_>, found: &Service, to: &Destination) -> Result<Finding, Unreadable> {
    let id = ObjectId::of(found);
    let number = to.port;
    let protocol = to.protocol();
    let message = format!(
        "has no port {number}/{protocol}; its ports are {}",
        port_list(found)
    );
    let finding = Finding::broken("PortNotFound", id.clone(), message).field("spec.ports");
    if let Some(port) = ports(found)
        .iter()
        .find(|port| port.node_port == Some(i32::from(number)))
    {
        return Ok(finding
            .evidence(format!(
                "{number} is its node port, which only the addresses of nodes have"
            ))
            .advice(format!("make the client connect to port {}", port.port)));
    }
    if let Some(index) = ports(found)
        .iter()
        .position(|port| port.port == i32::from(number))
    {
        return Ok(finding
            .field(format!("spec.ports[{index}].protocol"))
            .advice(format!(
                "if the pods use {protocol}, make that the protocol of port {number}"
            )));
    }
    let (pods, _) = service::ready_pods(cx, found)?;
    let meant = ports(found).iter().enumerate().find(|(_, port)| {
        service::protocol(port) == protocol
            && pods.first().and_then(|pod| target_port(port, pod)) == Some(i32::from(number))
    });
    let Some((index, port)) = meant else {
        return Ok(finding);
    };
    let mut finding = finding
        .field(format!("spec.ports[{index}].port"))
        .evidence(format!(
            "{number} is the port of the pods, to which port {} leads",
            port.port
        ));
    // With another type, the port would be opened outside of the cluster too.
    if found
        .spec
        .as_ref()
        .and_then(|spec| spec.type_.as_deref())
        .is_none_or(|kind| kind == "ClusterIP")
    {
        let mut fix = Fix::simulated(format!("add port {number} to the Service"));
        if port.name.as_deref().is_none_or(str::is_empty) {
            let name_field = format!("spec.ports[{index}].name");
            fix.writes.push(Write::set(
                id.clone(),
                name_field,
                format!("port-{}", port.port),
            ));
        }
        let added = json!({"name": format!("port-{number}"), "port": number, "targetPort": number, "protocol": protocol});
        finding.fixes.push(fix.set(id, "spec.ports[-]", added));
    }
    Ok(finding.advice(format!("make the client connect to port {}", port.port)))
}

fn to_pods(cx: &Context<'_>, pods: Vec<Arc<Pod>>, to: &Destination) -> Traffic {
    let mut traffic = Traffic {
        is_observed: true,
        endpoints: pods.clone(),
        ..Traffic::default()
    };
    for pod in pods {
        match sockets::listening(cx, &pod, to.protocol(), to.port) {
            Listening::Yes => {}
            Listening::Unknown => traffic.is_observed = false,
            Listening::Loopback => traffic
                .problems
                .push(sockets::only_loopback(cx, &pod, to.port)),
            Listening::No(open) => traffic.problems.push(sockets::not_listening(
                cx,
                &pod,
                to.protocol(),
                to.port,
                &open,
            )),
        }
        traffic.targets.push((pod, to.port));
    }
    traffic
}

fn to_address(
    cx: &Context<'_>,
    client: &Pod,
    address: IpAddr,
    to: &Destination,
) -> Result<Traffic, Unreadable> {
    if address.is_loopback() {
        return Ok(match sockets::listening(cx, client, to.protocol(), to.port) {
            Listening::Yes | Listening::Loopback => Traffic { is_observed: true, ..Traffic::default() },
            Listening::Unknown => Traffic::default(),
            Listening::No(open) => {
                failed(sockets::not_listening(cx, client, to.protocol(), to.port, &open).evidence(
                    "localhost is the pod itself; other pods are reached by the name of their Service",
                ))
            }
        });
    }
    let text = address.to_string();
    let id = ObjectId::of(client);
    let family = IpFamily::of(address);
    if !cx.config().families().contains(&family) {
        if uses_host_network(client) {
            return to_outside(cx, client, Some(address), to);
        }
        let message =
            format!("connects to {text}, but pods of this cluster have no {family} address");
        let fix = Fix::guess(format!("connect to an {} address", family.other()));
        return Ok(failed(
            Finding::broken("UnsupportedIPFamily", id, message).fix(fix),
        ));
    }
    if cx
        .config()
        .service_cidrs
        .iter()
        .any(|cidr| cidr.contains(&address))
    {
        let services = cx.list_visible::<Service>();
        let found = services
            .items
            .iter()
            .find(|service| cluster_ips(service).any(|ip| ip == address));
        return match (found, services.incomplete) {
            (Some(found), _) => to_service(cx, client, found, family, to),
            (None, Some(error)) => Err(error),
            (None, None) => {
                let message = format!(
                    "connects to {text}, which no Service has; a Service that is created again gets another address"
                );
                Ok(failed(
                    Finding::broken("NoSuchAddress", id, message)
                        .advice("use the name of the Service"),
                ))
            }
        };
    }
    if let Some(entry) = external::find(cx, &cx.list_visible::<Service>().items, to) {
        return external::follow(cx, Some(client), &entry, to);
    }
    let pods = cx.list_visible::<Pod>();
    let has_address = |pod: &Pod| {
        !uses_host_network(pod) && !is_terminal(pod) && addresses(pod).contains(&text.as_str())
    };
    match (
        pods.items.into_iter().find(|pod| has_address(pod)),
        pods.incomplete,
    ) {
        (Some(pod), _) => Ok(to_pods(cx, vec![pod], to)),
        (None, Some(error)) => Err(error),
        (None, None) => to_outside(cx, client, Some(address), to),
    }
}

fn to_outside(
    cx: &Context<'_>,
    client: &Pod,
    address: Option<IpAddr>,
    to: &Destination,
) -> Result<Traffic, Unreadable> {
    let family = cx.config().primary_family();
    let peer = Peer::Address(address.unwrap_or(some_address(family)));
    let connection = Connection::egress(client, peer, family, to.protocol(), to.port);
    let Some(dropped) = flow::check(cx, &connection)? else {
        let message = format!(
            "may connect to {}, but that is no pod or Service, so the rest of the way is not known",
            to.host
        );
        return Ok(failed(Finding::unknown(
            "LeavesCluster",
            ObjectId::of(client),
            message,
        )));
    };
    if address.is_some() {
        return Ok(failed(dropped));
    }
    let (verdict, drops) = if flow::has_ip_blocks(cx, client.namespace(), Direction::Egress)? {
        (Verdict::Unknown, "allows only some addresses, and may drop")
    } else {
        (Verdict::Broken, "drops")
    };
    let message = format!(
        "{drops} connections to port {} of {}, which is outside of the cluster",
        to.port, to.host
    );
    let fix = Fix::guess(
        "add an egress rule with the port, and an ipBlock with the addresses of the host",
    );
    Ok(failed(
        Finding::new(verdict, "ConnectionDropped", dropped.object, message)
            .field("spec.egress")
            .fix(fix),
    ))
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/connection.txt")
    ));
}

#[test]
fn dual_stack_fixtures() {
    let fixture = concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/dual_stack.txt")
    );
    crate::fixture::check(fixture);
}
