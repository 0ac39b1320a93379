//! Finds the address of a Gateway, which comes from a LoadBalancer Service that the Gateway owns.
//!
//! The Service has no endpoints and no node ports. Its address is allocated and announced like any
//! other, but the sockets of the gateway serve it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_typed::gateway_api::Gateway;
use api_typed::load_balancer::{self, AddressSource, GATEWAY_LABEL, is_gateway};
use api_typed::object::{Object as _, Resource as _, controller_reference};
use gateway_core::addresses::{SOURCE_RANGES_ANNOTATION, source_ranges};
use gateway_core::fragment::Address;
use gateway_core::model::IpNet;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::served_class;
use super::status::Problem;
use crate::framework::cache::Cache;
use crate::framework::merge_patch::{diff, to_json};
use crate::framework::plan::{EventInfo, PlannedWrite, create, delete, merge_patch_at_revision};

/// Label with the name of the Gateway, on all objects that are created for it (GEP-1762).
const NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// Maximum number of addresses in the status of a Gateway.
const MAX_ADDRESSES: usize = 16;

/// Address that a Gateway has got.
pub struct Assignment {
    /// Address of its sockets.
    pub address: Address,
    /// Addresses for clients.
    pub ips: Vec<IpAddr>,
    /// Ports that it may use on these addresses.
    pub ports: BTreeSet<i32>,
    /// Networks of the clients that its sockets must admit. `None` also if the service rules do
    /// that.
    pub source_ranges: Option<Vec<IpNet>>,
}

/// Returns why the requested addresses of a Gateway are not accepted.
pub fn unsupported(gateway: &Gateway) -> Option<Problem> {
    let address = gateway
        .spec
        .addresses
        .iter()
        .find(|address| address.r#type != "IPAddress")?;
    let message = format!(
        "addresses of the type {} are not supported; use IPAddress",
        address.r#type
    );
    Some(Problem::new("UnsupportedAddress", message))
}

/// Returns the address of a Gateway.
///
/// # Errors
///
/// Fails if no address is assigned yet, or the Gateway requests an address that it cannot have.
pub fn assignment(cache: &Cache, gateway: &Gateway) -> Result<Assignment, Problem> {
    let service = service(cache, gateway);
    let entries = service.map(load_balancer::ingress).unwrap_or_default();
    let mut ips: Vec<IpAddr> = entries
        .iter()
        .filter_map(|entry| entry.ip.as_ref()?.parse().ok())
        .collect();

    let advice = format!("see the events of the Service {}", service_name(gateway));
    match requested(gateway).collect::<Vec<_>>()[..] {
        [] => {}
        [ip] if ip.parse().is_ok_and(|ip| ips.contains(&ip)) => {}
        [ip] => {
            return Err(Problem::new(
                "AddressNotUsable",
                format!("{ip} is not assigned; {advice}"),
            ));
        }
        _ => {
            return Err(Problem::new(
                "AddressNotUsable",
                "a Gateway can request only one address",
            ));
        }
    }

    let address = match (service.and_then(AddressSource::of), ips.first()) {
        (Some(AddressSource::Nodes), _) => Address::Node,
        (Some(AddressSource::Pool), Some(&ip)) => Address::Floating(ip),
        _ => {
            return Err(Problem::new(
                "AddressNotAssigned",
                format!("no address is assigned; {advice}"),
            ));
        }
    };

    ips.truncate(MAX_ADDRESSES);
    let ports = service.into_iter().flat_map(load_balancer::assigned_ports);
    let ports = ports
        .filter(|(protocol, _)| *protocol == "TCP")
        .map(|(_, port)| port)
        .collect();
    let source_ranges = service.and_then(|service| admitted_networks(gateway, service, address));
    Ok(Assignment {
        address,
        ips,
        ports,
        source_ranges,
    })
}

/// Returns the source ranges that the sockets of a Gateway must enforce. On an address of the pool,
/// the service rules already enforce the ranges of its Service. The annotation is read from the
/// Gateway first, because the API server keeps an invalid annotation from reaching the Service.
fn admitted_networks(gateway: &Gateway, service: &Service, address: Address) -> Option<Vec<IpNet>> {
    let field = service
        .spec
        .as_ref()
        .and_then(|spec| spec.load_balancer_source_ranges.as_deref());
    let annotated = gateway
        .spec
        .infrastructure
        .annotations
        .get(SOURCE_RANGES_ANNOTATION)
        .map(String::as_str);
    let stored = service.annotation(SOURCE_RANGES_ANNOTATION);
    let wanted = annotated.or(stored);
    if address != Address::Node && wanted == stored {
        return None;
    }
    source_ranges(field, wanted)
}

/// Returns the write that gives a Gateway a Service with these ports, unless it has one.
pub fn sync_service(
    cache: &Cache,
    gateway: &Gateway,
    ports: &BTreeSet<u16>,
) -> Option<PlannedWrite> {
    let infrastructure = &gateway.spec.infrastructure;
    let mut labels = infrastructure.labels.clone();
    let short_name = prefix(gateway.name(), 63);
    labels
        .extend([GATEWAY_LABEL, NAME_LABEL].map(|label| (label.to_owned(), short_name.to_owned())));
    let port = |port: &u16| {
        json!({
            "name": format!("tcp-{port}"),
            "protocol": "TCP",
            "port": port,
            "targetPort": port,
        })
    };

    let current = service(cache, gateway);
    let old = current.map_or(json!({"metadata": {}, "spec": {}}), to_json);
    let mut new = old.clone();
    // Labels and annotations of others stay.
    for (field, entries) in [
        ("labels", &labels),
        ("annotations", &infrastructure.annotations),
    ] {
        for (key, value) in entries {
            new["metadata"][field][key] = json!(value);
        }
    }

    let spec = &mut new["spec"];
    spec["type"] = json!("LoadBalancer");
    spec["allocateLoadBalancerNodePorts"] = json!(false);
    spec["ports"] = ports.iter().map(port).collect::<Value>();
    if let Some(ip) = requested(gateway).next() {
        spec["loadBalancerIP"] = json!(ip);
    } else if let Some(spec) = spec.as_object_mut() {
        spec.remove("loadBalancerIP");
    }

    let write = match current {
        Some(current) => {
            merge_patch_at_revision::<Service>(&current.metadata, None, diff(&old, &new)?)
        }
        None => {
            let metadata = &mut new["metadata"];
            metadata["namespace"] = json!(gateway.namespace());
            metadata["name"] = json!(service_name(gateway));
            metadata["ownerReferences"] = json!([controller_reference(gateway)]);
            create::<Service>(Some(gateway.namespace()), new)
        }
    };
    let message = "cannot write the Service that requests an address: ";
    Some(write.on_failure(EventInfo::warning(gateway, "FailedService", message)))
}

/// Returns the writes that delete the Services of Gateways that Orlop no longer serves. The
/// Services of deleted Gateways are left to the garbage collector.
pub fn delete_unused_services(cache: &Cache) -> Vec<PlannedWrite> {
    let others = cache
        .all::<Gateway>()
        .filter(|gateway| !gateway.is_terminating() && served_class(cache, gateway).is_none());
    let services = others.filter_map(|gateway| service(cache, gateway));
    let unused = services.filter(|service| is_gateway(service) && !service.is_terminating());
    unused
        .map(|service| delete::<Service>(&service.metadata))
        .collect()
}

fn requested(gateway: &Gateway) -> impl Iterator<Item = &str> {
    let values = gateway
        .spec
        .addresses
        .iter()
        .map(|address| address.value.as_str());
    values.filter(|value| !value.is_empty())
}

fn service<'a>(cache: &Cache<'a>, gateway: &Gateway) -> Option<&'a Service> {
    let service = cache.named::<Service>(gateway.namespace(), &service_name(gateway))?;
    let owner = service.controller()?;
    if owner.kind != Gateway::kind(&()) || owner.uid != gateway.uid() {
        return None;
    }
    Some(service)
}

/// Returns the name of the Service. A part of the uid keeps it apart from the Services of users.
fn service_name(gateway: &Gateway) -> String {
    format!(
        "gateway-{}-{}",
        prefix(gateway.name(), 46).replace('.', "-"),
        prefix(gateway.uid(), 8)
    )
}

/// Returns at most `length` bytes of a name, without a separator at the end.
fn prefix(name: &str, length: usize) -> &str {
    name.get(..length)
        .unwrap_or(name)
        .trim_end_matches(['-', '.'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_on_a_pool_address_apply_the_ranges_that_the_service_lacks() {
        let annotations =
            json!({"annotations": {SOURCE_RANGES_ANNOTATION: "203.0.113.0/24, 198.51.100.7"}});
        let spec =
            json!({"gatewayClassName": "orlop", "listeners": [], "infrastructure": annotations});
        let gateway: Gateway =
            serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        for (metadata, expected) in [(json!({}), Some(1)), (annotations, None)] {
            let service: Service = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            let ranges =
                admitted_networks(&gateway, &service, Address::Floating([192, 0, 2, 7].into()));
            assert_eq!(ranges.as_ref().map(Vec::len), expected);
        }
    }
}
