//! Ports of a service: those that it is known to have, and those that are published.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_typed::app::APP_LABEL;
use api_typed::load_balancer::{AddressSource, NODE_PORTS, RESERVED_PORTS, assigned_ports};
use api_typed::object::Object as _;
use compose_model::Service;
use k8s_openapi::api::core::v1 as core;

use crate::context::{Context, Key};
use crate::inputs::Image;
use crate::names;

pub(crate) const TCP: &str = "TCP";
/// Ports on which the gateway serves Ingresses.
pub(crate) const GATEWAY_PORTS: [u16; 2] = [80, 443];
/// Maximum number of ports that are declared for one range. The Service forwards the others too.
const MAX_DECLARED: usize = 20;

/// Number and protocol.
pub(crate) type Port = (u16, &'static str);

#[derive(Default)]
pub(crate) struct Ports<'a> {
    /// Ports of `ports` and `expose`, with their application protocols.
    pub declared: BTreeMap<Port, Option<&'a str>>,
    /// Ports of the image's `EXPOSE`.
    pub exposed: BTreeSet<Port>,
    /// By the public port.
    pub published: BTreeMap<Port, Published<'a>>,
    /// Why ports are not published. A service with a host needs no warning about it.
    pub unpublished: Vec<(Key<'a>, &'static str)>,
}

pub(crate) struct Published<'a> {
    pub target: u16,
    /// Whether it is a `hostPort`.
    pub on_host: bool,
    pub key: Key<'a>,
}

/// Returns the ports of a service.
pub(crate) fn collect<'a>(cx: &mut Context<'a>, service: &'a Service, image: &Image) -> Ports<'a> {
    let mut ports = Ports::default();
    let exposed = image
        .config
        .iter()
        .flat_map(|config| config.exposed_ports.keys());
    ports
        .exposed
        .extend(exposed.filter_map(|text| parse_range(text)).flatten());
    for (index, text) in service.expose.iter().enumerate() {
        let key = Key::of(service).at("expose").at(index);
        match parse_range(text) {
            Some(range) => ports
                .declared
                .extend(range.into_iter().map(|port| (port, None))),
            // All ports are reachable anyway.
            None if text.is_empty() => cx.warn(
                &key,
                "is ignored, because it is empty; set its variable, or remove it",
            ),
            None => cx.refuse(
                &key,
                format!("{text:?} is not a port; write it like 80, 53/udp or 8000-8010"),
            ),
        }
    }
    for (index, port) in service.ports.iter().enumerate() {
        let key = Key::of(service).at("ports").at(index);
        let (Some(target), Some(protocol)) = (
            names::port(&port.target.to_string()),
            protocol(&port.protocol),
        ) else {
            cx.refuse(
                &key,
                "needs a target from 1 to 65535, and the protocol tcp, udp or sctp",
            );
            continue;
        };
        let app_protocol = ports.declared.entry((target, protocol)).or_default();
        *app_protocol = port.app_protocol.as_deref().or(*app_protocol);
        match public_port(cx, service, port, &key) {
            Ok(Some(number)) => {
                let published = Published {
                    target,
                    on_host: port.mode == "host",
                    key: key.clone(),
                };
                if ports
                    .published
                    .insert((number, protocol), published)
                    .is_some_and(|earlier| earlier.target != target)
                {
                    cx.refuse(
                        &key,
                        format!("port {number} is published twice; choose another one"),
                    );
                }
            }
            Ok(None) => {}
            Err(reason) => ports.unpublished.push((key, reason)),
        }
    }
    ports
}

/// Returns the public port, or why there is none.
fn public_port(
    cx: &mut Context<'_>,
    service: &Service,
    port: &compose_model::Port,
    key: &Key<'_>,
) -> Result<Option<u16>, &'static str> {
    if !["", "ingress", "host"].contains(&port.mode.as_str()) {
        cx.refuse(&key.at("mode"), "must be ingress or host");
    }
    if service
        .network_mode
        .as_deref()
        .is_some_and(|mode| mode == "host" || mode == "none")
    {
        return Err("is ignored because of network_mode");
    }
    if is_internal(cx, service) {
        return Err("is not published, because all networks of the service are internal");
    }
    let Some(published) = port
        .published
        .as_deref()
        .filter(|text| !["", "0"].contains(text))
    else {
        return Err(
            "is not published, because it has no port of the host; write HOST:CONTAINER, or use x-orlop.host",
        );
    };
    match port.host_ip.as_deref().filter(|text| !text.is_empty()).map(str::parse::<IpAddr>) {
        None => {}
        Some(Ok(address)) if address.is_unspecified() => {}
        Some(Ok(address)) if address.is_loopback() => {
            return Err("is not published, because it is for localhost; reach it with orlop port-forward");
        }
        Some(_) => cx.refuse(
            key,
            "a port cannot be limited to one address; remove the address to publish it on all addresses, or use \
             127.0.0.1 to keep it inside of the cluster",
        ),
    }
    let number = names::port(published.split('-').next().unwrap_or_default());
    if number.is_none() {
        cx.refuse(&key.at("published"), "must be a port from 1 to 65535");
    }
    Ok(number)
}

fn is_internal(cx: &Context<'_>, service: &Service) -> bool {
    let is_internal = |name: &String| {
        cx.project
            .networks
            .get(name)
            .is_some_and(|network| network.internal)
    };
    !service.networks.is_empty() && service.networks.keys().all(is_internal)
}

fn protocol(text: &str) -> Option<&'static str> {
    let text = if text.is_empty() { TCP } else { text };
    [TCP, "UDP", "SCTP"]
        .into_iter()
        .find(|name| name.eq_ignore_ascii_case(text))
}

/// Parses `80`, `53/udp` or `8000-8010`.
fn parse_range(text: &str) -> Option<Vec<Port>> {
    let (range, name) = text.split_once('/').unwrap_or((text, ""));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = names::port(first)?..=names::port(last)?;
    let protocol = protocol(name)?;
    Some(
        range
            .take(MAX_DECLARED)
            .map(|number| (number, protocol))
            .collect(),
    )
}

/// Returns whether new load balancers get an address of their own, as far as the existing ones show
/// it.
pub(crate) fn has_pool(cx: &Context<'_>) -> bool {
    cx.inputs.cluster.services.iter().any(|service| {
        let has_class = service
            .spec
            .as_ref()
            .is_some_and(|spec| spec.load_balancer_class.is_some());
        !has_class && AddressSource::of(service) == Some(AddressSource::Pool)
    })
}

/// Returns the Service outside of this App that has a port on the addresses of the nodes.
pub(crate) fn holder<'a>(cx: &Context<'a>, (number, protocol): Port) -> Option<&'a core::Service> {
    cx.inputs.cluster.services.iter().find(|service| {
        let is_own = service.namespace() == cx.options.namespace
            && service.label(APP_LABEL) == Some(cx.options.name.as_str());
        !is_own
            && AddressSource::of(service) == Some(AddressSource::Nodes)
            && assigned_ports(service).any(|port| port == (protocol, i32::from(number)))
    })
}

/// Returns why the nodes cannot serve a public port.
pub(crate) fn unavailable(cx: &Context<'_>, port: Port, has_hosts: bool) -> Option<String> {
    let (number, protocol) = port;
    let has_gateway = has_hosts || cx.inputs.cluster.has_other_ingresses;
    if let Some((_, program)) = RESERVED_PORTS
        .iter()
        .find(|(reserved, _)| *reserved == i32::from(number))
    {
        Some(format!(
            "port {number} of the nodes is reserved for {program}; choose another one"
        ))
    } else if NODE_PORTS.contains(&i32::from(number)) {
        let (first, last) = NODE_PORTS.into_inner();
        Some(format!(
            "ports {first} to {last} of the nodes are reserved for node ports; choose another one"
        ))
    } else if has_gateway && protocol == TCP && GATEWAY_PORTS.contains(&number) {
        Some(format!(
            "the gateway has port {number} of the nodes; give the service a host with --host or x-orlop.host, or \
             choose another port"
        ))
    } else {
        let holder = holder(cx, port)?.key();
        Some(format!(
            "port {number} is in use by the Service {holder}; choose another one"
        ))
    }
}

// === impl Ports ===

impl Ports<'_> {
    /// Returns the TCP ports of the container that are published.
    pub fn published_targets(&self) -> BTreeSet<u16> {
        self.published
            .iter()
            .filter(|((_, protocol), _)| *protocol == TCP)
            .map(|(_, port)| port.target)
            .collect()
    }
}
