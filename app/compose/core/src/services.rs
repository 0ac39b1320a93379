//! Services and Ingresses: how a workload is reached from inside and from outside of the cluster.

use std::collections::BTreeMap;

use api_typed::annotations::{ALL_PORTS, DNS_ALIASES, IDLE_AFTER};
use api_typed::awaited_ports::AWAITED_PORTS;
use api_typed::load_balancer::{MAX_PORTS, has_local_policy};
use api_typed::object::Object as _;
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::extension::EXTENSION;
use crate::identity::own_names;
use crate::ingress::{ingress, path};
use crate::names::object_name;
use crate::placement::{HOSTNAME, Templates};
use crate::ports::{self, Port, TCP};
use crate::template::{PREFERRED, Template};
use crate::workload::{Kind, Workload, Workloads};

const SERVICE: (&str, &str) = ("v1", "Service");
/// Port of a Service whose pods declare none. A Service with a cluster IP needs one.
const PLACEHOLDER_PORT: u16 = 65535;
/// Maximum number of aliases of a Service that the cluster's DNS serves.
const MAX_ALIASES: usize = 64;

/// Adds the Services and Ingresses.
pub(crate) fn add<'a>(
    cx: &mut Context<'a>,
    workloads: &Workloads<'_, 'a>,
    templates: &Templates<'a>,
    issuer: Option<&str>,
) {
    let has_hosts = workloads
        .values()
        .flat_map(|workload| &workload.members)
        .any(|member| !member.hosts.is_empty());
    let mut publishers = BTreeMap::new();
    // The names of services come before all aliases.
    let mut owners: BTreeMap<String, &str> = workloads
        .iter()
        .map(|(main, workload)| (workload.name.clone(), *main))
        .collect();

    for (name, workload) in workloads {
        let serves = workload
            .members
            .iter()
            .any(|member| !member.ports.declared.is_empty());
        let ends = matches!(workload.kind, Kind::Job { .. });
        if workload.network_mode() != "none" && (serves || !ends) {
            add_cluster_ip(cx, workload, &mut owners);
        }
        if let Some(template) = templates.get(name) {
            add_load_balancer(cx, workload, template, has_hosts, &mut publishers);
        }
        add_ingresses(cx, workload, issuer);
    }
    cx.requirements.uses_node_ports = has_hosts || !publishers.is_empty();
}

fn service_port((number, protocol): Port, target: u16, app_protocol: Option<&str>) -> Value {
    let name = format!("{}-{number}", protocol.to_ascii_lowercase());
    json!({"name": name, "port": number, "targetPort": target, "protocol": protocol, "appProtocol": app_protocol})
}

fn add_cluster_ip<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    owners: &mut BTreeMap<String, &'a str>,
) {
    let mut known = BTreeMap::new();
    for member in &workload.members {
        let http_port = member.http_port.map(|port| (port, TCP));
        known.extend(
            member
                .ports
                .exposed
                .iter()
                .copied()
                .chain(http_port)
                .map(|port| (port, None)),
        );
    }
    known.extend(
        workload
            .members
            .iter()
            .flat_map(|member| member.ports.declared.clone()),
    );

    let mut ports: Vec<Value> = known
        .into_iter()
        .map(|(port, protocol)| service_port(port, port.0, protocol))
        .collect();
    if ports.is_empty() {
        ports.push(
            json!({"name": "all", "port": PLACEHOLDER_PORT, "targetPort": PLACEHOLDER_PORT, "protocol": TCP}),
        );
    }

    let is_headless = match workload
        .deploy()
        .and_then(|deploy| deploy.endpoint_mode.as_deref())
    {
        None | Some("vip") => false,
        Some("dnsrr") => true,
        Some(_) => {
            cx.refuse(
                &workload.key().at("deploy").at("endpoint_mode"),
                "must be vip or dnsrr",
            );
            false
        }
    };

    let aliases = aliases(cx, workload, owners);
    let selector = workload.selector(cx);
    let idle_after = match workload.main.idle {
        Some(seconds) if workload.main.service.replicas() > 0 => Some(format!("{seconds}s")),
        _ => None,
    };
    let service = json!({
        "metadata": {
            "labels": selector,
            "annotations": {
                ALL_PORTS: (!is_headless).then_some("true"),
                DNS_ALIASES: (!aliases.is_empty()).then(|| aliases.join(",")),
                IDLE_AFTER: idle_after,
            },
        },
        "spec": {"selector": selector, "ports": ports, "clusterIP": is_headless.then_some("None")},
    });
    cx.add(&workload.key(), SERVICE, &workload.name, service);
}

/// Returns the names that Docker's DNS has for a workload, other than the name of its Service.
fn aliases<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    owners: &mut BTreeMap<String, &'a str>,
) -> Vec<String> {
    let mut names = own_names(workload);
    for link in cx.project.services.values().flat_map(|other| &other.links) {
        if let Some((target, alias)) = link.split_once(':')
            && workload
                .members
                .iter()
                .any(|member| member.service.name == target)
        {
            names.insert(alias.to_ascii_lowercase());
        }
    }

    let key = workload.key();
    let main = workload.main.service.name.as_str();
    names.remove(&workload.name);
    names.retain(|name| {
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
        };
        if !name.split('.').all(is_label) {
            cx.warn(
                &key,
                format!("the alias {name:?} is ignored; use letters, digits, '-', '_' and '.'"),
            );
            return false;
        }
        let owner = *owners.entry(name.clone()).or_insert(main);
        if owner != main {
            let message = format!(
                "the name {name} leads only to {owner}, in all networks; give each service its own"
            );
            cx.warn(&key, message);
        }
        owner == main
    });

    if names.len() > MAX_ALIASES {
        let message = format!(
            "has {} further names; remove aliases until it has {MAX_ALIASES}",
            names.len()
        );
        cx.refuse(&key, message);
    }
    names.into_iter().collect()
}

/// `publishers` has the first service that publishes each port.
fn add_load_balancer<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    template: &Template,
    has_hosts: bool,
    publishers: &mut BTreeMap<Port, String>,
) {
    let name = format!("{}-public", workload.name);
    let has_pool = ports::has_pool(cx);
    let mut service_ports = Vec::new();
    for member in &workload.members {
        for (&(port, protocol), published) in &member.ports.published {
            let key = &published.key;
            let is_on_nodes = published.on_host || !has_pool;
            if let Some(other) = publishers.get(&(port, protocol)) {
                cx.refuse(
                    key,
                    format!("{other} publishes port {port} too; choose another one"),
                );
            } else if is_on_nodes
                && let Some(problem) = ports::unavailable(cx, (port, protocol), has_hosts)
            {
                cx.refuse(key, problem);
            } else if protocol == "SCTP" && !published.on_host && !has_pool {
                cx.refuse(
                    key,
                    "the addresses of the nodes do not serve SCTP; use mode: host",
                );
            }
            if workload.main.idle.is_some() {
                cx.warn(
                    key,
                    "connections to this port neither start an idle service nor keep it running",
                );
            }
            if !published.on_host {
                service_ports.push(service_port((port, protocol), published.target, None));
            }
            publishers
                .entry((port, protocol))
                .or_insert_with(|| member.service.name.clone());
        }
    }

    let key = workload.key().at("ports");
    if service_ports.len() > MAX_PORTS && !has_pool {
        cx.refuse(
            &key,
            format!("a service can publish {MAX_PORTS} ports; for more, use network_mode: host"),
        );
    }
    if service_ports.is_empty() {
        return;
    }

    let is_local = !publishes_on_all_nodes(workload);
    if is_local && was_on_all_nodes(cx, &name) {
        let message = "are now open only on the nodes that run the service, so that it sees the \
                       addresses of its clients; to keep them on all nodes, set \
                       x-orlop.publishOnAllNodes: true";
        cx.warn(&key, message);
    }

    // While the only pod waits for a port that it may never open, its other ports must work.
    let has_one_pod = workload.main.service.replicas() == 1
        && workload.update_order() != Some("start-first")
        && (template.is_exclusive || !template.anonymous.is_empty());
    let serves_early =
        has_one_pod && service_ports.len() > 1 && template.annotations.contains_key(AWAITED_PORTS);

    let selector = workload.selector(cx);
    let spec = json!({
        "type": "LoadBalancer",
        // Node ports would publish the service on further ports, which the project does not name.
        "allocateLoadBalancerNodePorts": false,
        "externalTrafficPolicy": is_local.then_some("Local"),
        "publishNotReadyAddresses": serves_early.then_some(true),
        "selector": selector,
        "ports": service_ports,
    });
    let service = json!({"metadata": {"labels": selector}, "spec": spec});
    cx.add(&key, SERVICE, &name, service);
}

fn publishes_on_all_nodes(workload: &Workload<'_, '_>) -> bool {
    workload
        .members
        .iter()
        .any(|member| member.publishes_on_all_nodes)
}

/// Returns whether the App has a load balancer with this name that all nodes serve.
fn was_on_all_nodes(cx: &Context<'_>, name: &str) -> bool {
    cx.inputs.cluster.services.iter().any(|service| {
        service.namespace() == cx.options.namespace
            && service.name() == name
            && !has_local_policy(service)
    })
}

/// Lets new pods prefer the nodes of the pods that they replace, if the workload publishes ports.
/// Clients know the addresses of these nodes, so a release should not move the ports elsewhere.
pub(crate) fn stay_on_published_nodes(
    cx: &Context<'_>,
    workload: &Workload<'_, '_>,
    template: &mut Template,
) {
    let publishes = workload
        .members
        .iter()
        .any(|member| !member.ports.published.is_empty());
    // Volumes keep a service on its node anyway.
    let has_claims = !template.claims.is_empty() || !template.anonymous.is_empty();
    if !publishes
        || has_claims
        || publishes_on_all_nodes(workload)
        || workload.kind != Kind::Deployment
    {
        return;
    }

    let earlier_pods = json!({
        "labelSelector": {"matchLabels": workload.selector(cx)},
        "mismatchLabelKeys": ["pod-template-hash"],
        "topologyKey": HOSTNAME,
    });
    let preference = json!({"weight": 100, "podAffinityTerm": earlier_pods});
    template.push(&["affinity", "podAffinity", PREFERRED], preference);
}

fn add_ingresses<'a>(cx: &mut Context<'a>, workload: &Workload<'_, 'a>, issuer: Option<&str>) {
    for member in &workload.members {
        let Some(port) = member.http_port else {
            continue;
        };
        let name = object_name(&member.service.name);
        let key = Key::of(member.service).at(EXTENSION).at("host");
        if workload.network_mode() == "none" {
            cx.refuse(
                &key,
                "a service without a network cannot have a host; remove network_mode",
            );
        }

        let mut object = ingress(&name, &workload.name, port, &member.hosts, issuer);
        for (index, host) in member.hosts.iter().enumerate() {
            let routes = cx
                .project
                .routes
                .iter()
                .filter(|route| route.host == *host && route.service == member.service.name);
            let paths = Vec::from_iter(
                routes.map(|route| path(&route.path, &workload.name, route.port.unwrap_or(port))),
            );
            if !paths.is_empty() {
                object["spec"]["rules"][index]["http"]["paths"] = paths.into();
            }
        }
        object["metadata"]["labels"] = workload.selector(cx);
        cx.add(&key, ("networking.k8s.io/v1", "Ingress"), &name, object);
    }
}
