//! Services with their images, ports and hosts.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::load_balancer::is_gateway;
use api_typed::object::Object as _;
use compose_model::{Route, Service};

use crate::context::{Context, Key};
use crate::extension::{self, EXTENSION, Schedule};
use crate::inputs::Image;
use crate::ports::{self, GATEWAY_PORTS, Ports, TCP};

const HTTP_PORT: u16 = 80;

/// A service of a workload, with all that is known about it before its objects are made.
pub(crate) struct Member<'a> {
    pub service: &'a Service,
    pub image: Image,
    pub ports: Ports<'a>,
    pub hosts: Vec<String>,
    /// Port that the gateway sends requests to. Set if there are hosts.
    pub http_port: Option<u16>,
    /// Seconds without requests after which it is scaled to zero.
    pub idle: Option<u32>,
    /// Whether nodes without a pod of the service forward its published ports too. The service then
    /// sees the address of that node instead of the address of the client.
    pub publishes_on_all_nodes: bool,
    /// Whether each new pod gets its anonymous volumes from the image.
    pub renews_volumes: bool,
    pub schedule: Option<Schedule>,
}

/// Returns all services by name, with their ports and hosts.
pub(crate) fn members<'a>(
    cx: &mut Context<'a>,
    mut images: BTreeMap<&'a str, Image>,
) -> BTreeMap<&'a str, Member<'a>> {
    let mut members = BTreeMap::new();
    for (name, service) in &cx.project.services {
        let image = images.remove(name.as_str()).unwrap_or_default();
        let ports = ports::collect(cx, service, &image);
        let extension::ServiceExtension {
            hosts,
            port,
            idle,
            publishes_on_all_nodes,
            renews_volumes,
            schedule,
        } = extension::of_service(cx, service);
        let member = Member {
            service,
            image,
            ports,
            hosts,
            http_port: port,
            idle,
            publishes_on_all_nodes,
            renews_volumes,
            schedule,
        };
        members.insert(name.as_str(), member);
    }

    apply_options(cx, &mut members);
    let project = cx.project;
    for route in &project.routes {
        let Some(member) = members.get_mut(route.service.as_str()) else {
            continue;
        };
        member.hosts.push(route.host.clone());
        member.http_port = member.http_port.or(route.port);
        if let Some(port) = route.port {
            member.ports.declared.entry((port, TCP)).or_default();
        }
    }

    let mut owners = BTreeMap::new();
    for member in members.values_mut() {
        let key = Key::of(member.service).at(EXTENSION);
        let name = &member.service.name;
        member.hosts.sort();
        member.hosts.dedup();

        // Services can share a host whose routes have different paths.
        for host in &member.hosts {
            for path in paths(&project.routes, name, host) {
                if let Some(other) = owners.insert((host.clone(), path), name) {
                    cx.refuse(
                        &key.at("host"),
                        format!("{other} has the host {host} too; remove one of them"),
                    );
                }
            }
        }

        if member.hosts.is_empty() {
            member.http_port = None;
            if member.idle.take().is_some() {
                let message =
                    "only requests at the gateway start a service; add x-orlop.host or --host";
                cx.refuse(&key.at("idle"), message);
            }
            for (key, reason) in &member.ports.unpublished {
                cx.warn(key, reason);
            }
        } else {
            if member.http_port.is_none() {
                member.http_port = Some(http_port(cx, member, &key));
            }
            leave_ports_to_gateway(cx, member, &key);
        }
    }
    members
}

/// Returns the path prefixes that a service serves at one of its hosts.
fn paths<'a>(routes: &'a [Route], service: &str, host: &str) -> BTreeSet<&'a str> {
    let mut paths: BTreeSet<&str> = routes
        .iter()
        .filter(|route| route.service == service && route.host == host)
        .map(|route| route.path.as_str())
        .collect();
    if paths.is_empty() {
        paths.insert("/");
    }
    paths
}

/// Applies `--host`. A host without a service prefers a route with the path `/`.
fn apply_options(cx: &mut Context<'_>, members: &mut BTreeMap<&str, Member<'_>>) {
    let routes = &cx.project.routes;
    let default = routes
        .iter()
        .min_by_key(|route| route.path != "/")
        .map(|route| route.service.clone())
        .or_else(|| default_service(members));
    let names = members.keys().copied().collect::<Vec<_>>().join(", ");

    let mut replaced = BTreeSet::new();
    for option in &cx.options.hosts {
        let host = &option.host;
        let routed = routes
            .iter()
            .filter(|route| route.host == *host)
            .min_by_key(|route| route.path != "/")
            .map(|route| route.service.as_str());
        let name = option.service.as_deref().or(routed).or(default.as_deref());
        let Some(member) = name.and_then(|name| members.get_mut(name)) else {
            let problem = match name {
                Some(name) => format!("there is no active service {name}"),
                None => "several services could get the requests".to_owned(),
            };
            let message = format!(
                "--host {host}: {problem}; write --host SERVICE={host} with one of {names}"
            );
            cx.refuse(&Key::default(), message);
            continue;
        };

        if replaced.insert(name) {
            member.hosts.clear();
        }
        member.hosts.push(host.clone());
        member.http_port = option.port.or(member.http_port);
    }
}

/// Returns the service that `--host` means. The first condition that any service meets decides, and
/// only one service may meet it.
fn default_service(members: &BTreeMap<&str, Member<'_>>) -> Option<String> {
    let conditions: [fn(&Member<'_>) -> bool; 5] = [
        |member| !member.hosts.is_empty() || member.http_port.is_some(),
        |member| {
            GATEWAY_PORTS
                .iter()
                .any(|port| member.ports.published.contains_key(&(*port, TCP)))
        },
        |member| !member.ports.published_targets().is_empty(),
        |member| !member.ports.declared.is_empty(),
        |_| true,
    ];

    let matching = |condition: fn(&Member<'_>) -> bool| {
        members
            .values()
            .filter(|member| condition(member))
            .collect::<Vec<_>>()
    };
    match conditions
        .into_iter()
        .map(matching)
        .find(|found| !found.is_empty())?
        .as_slice()
    {
        [member] => Some(member.service.name.clone()),
        _ => None,
    }
}

/// Returns the port for the gateway of a service that names none.
fn http_port(cx: &mut Context<'_>, member: &Member<'_>, extension: &Key<'_>) -> u16 {
    let ports = &member.ports;
    let tcp = |port: &ports::Port| (port.1 == TCP).then_some(port.0);
    let choices: [BTreeSet<u16>; 4] = [
        ports
            .published
            .get(&(HTTP_PORT, TCP))
            .map(|published| published.target)
            .into_iter()
            .collect(),
        ports.published_targets(),
        ports.declared.keys().filter_map(tcp).collect(),
        ports.exposed.iter().filter_map(tcp).collect(),
    ];
    let found = choices
        .into_iter()
        .find(|ports| !ports.is_empty())
        .unwrap_or_default();

    let remedy = format!(
        "name it in x-orlop.port, or with --host {}:PORT=HOST",
        member.service.name
    );
    match found.first() {
        Some(port) if found.len() == 1 => return *port,
        Some(_) if found.contains(&HTTP_PORT) => {}
        first
            if cx
                .project
                .routes
                .iter()
                .any(|route| route.service == member.service.name) =>
        {
            let port = first.copied().unwrap_or(HTTP_PORT);
            cx.warn(
                &extension.at("port"),
                format!("requests go to port {port}; if that is wrong, {remedy}"),
            );
            return port;
        }
        Some(_) => cx.refuse(
            &extension.at("port"),
            format!("one of the ports {found:?} must get the requests; {remedy}"),
        ),
        None if member.image.config.is_some() => {
            let message = format!("neither the service nor its image has a port; {remedy}");
            cx.refuse(&extension.at("port"), message);
        }
        None => {
            let problem = "the image's ports are unknown, so requests go to port 80";
            cx.warn(
                &extension.at("port"),
                format!("{problem}; if that is wrong, {remedy}"),
            );
        }
    }
    HTTP_PORT
}

fn leave_ports_to_gateway(cx: &mut Context<'_>, member: &mut Member<'_>, extension: &Key<'_>) {
    for port in GATEWAY_PORTS {
        if let Some(published) = member.ports.published.remove(&(port, TCP)) {
            cx.warn(
                &published.key,
                format!("is not published: the gateway serves the hosts on port {port}"),
            );
        }
        if let Some(holder) = ports::holder(cx, (port, TCP)).filter(|holder| !is_gateway(holder)) {
            let holder = holder.key();
            let message = format!(
                "the gateway needs port {port} of the nodes, which the Service {holder} has; move that to another port"
            );
            cx.refuse(&extension.at("host"), message);
        }
    }
}
