//! Services without a selector, whose EndpointSlices are written by users or other controllers.

use std::net::IpAddr;
use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::load_balancer;
use api_typed::node::HOLLOW_RUNTIME;
use api_typed::object::Object;
use explain_types::{Finding, Fix, ObjectId};
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::{Node, Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use proxy_core::zone::DNS_SERVICE;

use crate::{Context, Unreadable};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";

pub fn slices(cx: &Context<'_>, service: &Service) -> Result<Vec<Arc<EndpointSlice>>, Unreadable> {
    let selector = LabelSelector::from_map([(SERVICE_LABEL, service.name())]);
    cx.select::<EndpointSlice>(service.namespace(), &selector)
}

/// Returns address and port of one endpoint of a family for a port of the Service.
pub fn endpoint(
    cx: &Context<'_>,
    service: &Service,
    port: &ServicePort,
    family: IpFamily,
) -> Result<Option<(IpAddr, u16)>, Unreadable> {
    let name = port.name.as_deref().unwrap_or_default();
    Ok(slices(cx, service)?
        .iter()
        .filter(|slice| slice.address_type == family.name())
        .find_map(|slice| {
            let port = slice
                .ports
                .iter()
                .flatten()
                .find(|port| port.name.as_deref().unwrap_or_default() == name)?;
            let address: IpAddr = slice
                .endpoints
                .iter()
                .flatten()
                .next()?
                .addresses
                .first()?
                .parse()
                .ok()?;
            Some((address, u16::try_from(port.port?).ok()?))
        }))
}

/// Returns whether this is the Service of the API, and no process can connect to it because all nodes are hollow. The
/// server of such a cluster listens only on loopback, which cannot be an endpoint.
pub(super) fn has_no_clients(cx: &Context<'_>, service: &Service) -> bool {
    let is_hollow = |node: &Arc<Node>| {
        let info = node
            .status
            .as_ref()
            .and_then(|status| status.node_info.as_ref());
        info.is_some_and(|info| info.container_runtime_version == HOLLOW_RUNTIME)
    };
    is_api(service)
        && cx
            .list::<Node>("")
            .is_ok_and(|nodes| !nodes.is_empty() && nodes.iter().all(is_hollow))
}

fn is_api(service: &Service) -> bool {
    (service.namespace(), service.name()) == ("default", "kubernetes")
}

/// Returns why one of `ports` has no endpoint.
pub(super) fn problem(
    cx: &Context<'_>,
    service: &Service,
    ports: &[ServicePort],
) -> Result<Option<Finding>, Unreadable> {
    // The nodes serve these themselves.
    if (service.namespace(), service.name()) == DNS_SERVICE || load_balancer::is_gateway(service) {
        return Ok(None);
    }
    let id = ObjectId::of(service);
    let name = service.name();
    let mut slices = slices(cx, service)?;
    let is_ready = |endpoint: &Endpoint| {
        endpoint
            .conditions
            .as_ref()
            .and_then(|conditions| conditions.ready)
            != Some(false)
    };
    slices.retain(|slice| slice.endpoints.iter().flatten().any(is_ready));
    let Some(first) = slices.first() else {
        if is_api(service) {
            let fix = "check that a server is reachable at an address other than loopback; --advertise-address sets it";
            let message = "has no endpoints, so pods cannot reach the API";
            return Ok(Some(
                Finding::broken("NoEndpoints", id, message).advice(fix),
            ));
        }
        let fix = Fix::guess(format!(
            "add a selector, or an EndpointSlice with the label {SERVICE_LABEL}={name}"
        ));
        let message = "has no selector, and no EndpointSlice with a ready endpoint";
        return Ok(Some(
            Finding::broken("NoEndpoints", id, message)
                .field("spec.selector")
                .fix(fix),
        ));
    };
    let published = slices.iter().flat_map(|slice| slice.ports.iter().flatten());
    let published: Vec<&str> = published
        .map(|port| port.name.as_deref().unwrap_or_default())
        .collect();
    let mut names = ports
        .iter()
        .map(|port| port.name.as_deref().unwrap_or_default());
    Ok(names.find(|name| !published.contains(name)).map(|name| {
        let message =
            format!("has no port with the name {name:?}, so that port of {id} has no endpoints");
        Finding::broken(
            "PortNameDiffers",
            ObjectId::of::<EndpointSlice>(first),
            message,
        )
        .field("ports")
        .evidence(format!(
            "ports are matched by name, and its names are {published:?}"
        ))
    }))
}

#[test]
fn api_needs_endpoints_unless_all_nodes_are_hollow() {
    crate::fixture::check(
        r#"
object {apiVersion: v1, kind: Service, metadata: {name: kubernetes}, spec: {ports: [{name: https, port: 443}]}}
object {apiVersion: v1, kind: Node, metadata: {name: a}, status: {nodeInfo: {containerRuntimeVersion: "hollow://1"}}}
why service/kubernetes
verdict Healthy
says all nodes are hollow
object {apiVersion: v1, kind: Node, metadata: {name: b}, status: {nodeInfo: {containerRuntimeVersion: "orlop://1"}}}
why service/kubernetes
verdict Broken
says pods cannot reach the API
"#,
    );
}
