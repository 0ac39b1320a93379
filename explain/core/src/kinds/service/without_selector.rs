//! Services without a selector, whose EndpointSlices are written by users or other controllers.

use std::net::IpAddr;
use std::sync::Arc;

use api::selector::LabelSelector;
use api_typed::load_balancer;
use api_typed::object::Object;
use cidr_core::IpFamily;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use proxy_core::zone::DNS_SERVICE;

use crate::{Context, Finding, Fix, ObjectId, Unreadable};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";

pub fn slices(cx: &Context<'_>, service: &Service) -> Result<Vec<Arc<EndpointSlice>>, Unreadable> {
    cx.select::<EndpointSlice>(
        service.namespace(),
        &LabelSelector::from_map([(SERVICE_LABEL, service.name())]),
    )
}

/// Returns address and port of one endpoint of a family for a port of the Service.
pub fn endpoint(
    cx: &Context<'_>,
    service: &Service,
    port: &ServicePort,
    family: IpFamily,
) -> Result<Option<(IpAddr, u16)>, Unreadable> {
    let name = port.name.as_deref().unwrap_or_default();
    Ok(slices(cx, service)?.iter().filter(|slice| slice.address_type == family.name()).find_map(|slice| {
        let port =
            slice.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == name)?;
        let address: IpAddr = slice.endpoints.iter().flatten().next()?.addresses.first()?.parse().ok()?;
        Some((address, u16::try_from(port.port?).ok()?))
    }))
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
    let (id, name) = (ObjectId::of(service), service.name());
    let mut slices = slices(cx, service)?;
    let is_ready = |endpoint: &Endpoint| {
        endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
    };
    slices.retain(|slice| slice.endpoints.iter().flatten().any(is_ready));
    let Some(first) = slices.first() else {
        let fix =
            Fix::guess(format!("add a selector, or an EndpointSlice with the label {SERVICE_LABEL}={name}"));
        let message = "has no selector, and no EndpointSlice with a ready endpoint";
        return Ok(Some(Finding::broken("NoEndpoints", id, message).field("spec.selector").fix(fix)));
    };
    let published = slices.iter().flat_map(|slice| slice.ports.iter().flatten());
    let published: Vec<&str> = published.map(|port| port.name.as_deref().unwrap_or_default()).collect();
    let mut names = ports.iter().map(|port| port.name.as_deref().unwrap_or_default());
    Ok(names.find(|name| !published.contains(name)).map(|name| {
        let message = format!("has no port with the name {name:?}, so that port of {id} has no endpoints");
        Finding::broken("PortNameDiffers", ObjectId::of::<EndpointSlice>(first), message)
            .field("ports")
            .evidence(format!("ports are matched by name, and its names are {published:?}"))
    }))
}
