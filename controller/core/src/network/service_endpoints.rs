//! What Endpoints and EndpointSlices have in common: the pods of a Service, with their addresses
//! and ports.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;

use api_typed::endpoints::HEADLESS_LABEL;
use api_typed::object::Object as _;
use api_typed::pod::{addresses, is_sidecar, is_terminal};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::framework::cache::{Cache, Key};
use crate::framework::selector::{Labels, map_matches};
use crate::framework::watches::Change;

/// Annotation with the time of the pod change that triggered the update.
pub const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// Service port resolved for a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TargetPort {
    /// Name; can be empty if there is only one port.
    pub name: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Port number of the pod.
    pub number: i32,
    /// Application protocol.
    pub app_protocol: Option<String>,
}

/// Returns the Service's selector, if the endpoint controllers manage its endpoints.
pub fn managed_selector(service: &Service) -> Option<&Labels> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
}

/// Returns the pods of a Service. `None` if it has no selector.
pub fn selected_pods(cache: &Cache, service: &Service) -> Option<Vec<Arc<Pod>>> {
    let pods = cache.with_labels(service.namespace(), managed_selector(service)?);
    Some(pods.into_iter().cloned().collect())
}

/// Returns the Services that select a pod now, or did so before it changed.
pub fn services_of(change: &Change<Pod>) -> Vec<Key> {
    let old = change.old.and_then(|pod| pod.metadata.labels.as_ref());
    let new = change.new.and_then(|pod| pod.metadata.labels.as_ref());
    let selecting = change.selecting::<Service>().into_iter().filter(|service| {
        managed_selector(service)
            .is_some_and(|selector| map_matches(selector, old) || map_matches(selector, new))
    });
    selecting
        .map(|service| Key::of_meta(&service.metadata))
        .collect()
}

/// Returns whether a change of a pod can affect endpoints.
pub fn affects_endpoints(change: &Change<Pod>) -> bool {
    match (change.old, change.new) {
        (Some(old), Some(new)) => crate::framework::pod::affects_endpoints(old, new),
        _ => true,
    }
}

/// Returns whether the Service is headless.
pub fn is_headless(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref())
        == Some("None")
}

/// Returns the labels that Endpoints and EndpointSlices get from their Service.
pub fn inherited_labels(service: &Service) -> Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    }
    labels
}

/// Returns `publishNotReadyAddresses`.
pub fn publishes_not_ready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        .unwrap_or(false)
}

/// Returns the address family (`IPv4` or `IPv6`).
pub fn family_of(address: &str) -> Option<&'static str> {
    Some(match address.parse::<IpAddr>().ok()? {
        IpAddr::V4(_) => "IPv4",
        IpAddr::V6(_) => "IPv6",
    })
}

/// Returns the pod's IP of an address family.
pub fn address_in_family<'a>(pod: &'a Pod, family: &str) -> Option<&'a str> {
    addresses(pod)
        .into_iter()
        .find(|address| family_of(address) == Some(family))
}

/// Returns the address families of the Service.
pub fn families(service: &Service) -> Vec<String> {
    let spec = service.spec.as_ref();
    let listed = spec
        .and_then(|spec| spec.ip_families.clone())
        .unwrap_or_default();
    if !listed.is_empty() {
        return listed;
    }

    let address = spec
        .and_then(|spec| spec.cluster_ip.as_deref())
        .unwrap_or_default();
    let family = if address.contains(':') {
        "IPv6"
    } else {
        "IPv4"
    };
    vec![family.to_owned()]
}

/// Returns whether the pod can be an endpoint: it has an IP and is not finished.
pub fn is_published(pod: &Pod) -> bool {
    !is_terminal(pod) && !addresses(pod).is_empty()
}

/// Returns the Service's ports, resolved for this pod and sorted. Named ports that the pod does not
/// have are omitted.
pub fn ports(service: &Service, pod: &Pod) -> Vec<TargetPort> {
    let declared = service
        .spec
        .as_ref()
        .and_then(|spec| spec.ports.as_deref())
        .unwrap_or_default();
    let resolve = |port: &ServicePort| {
        Some(TargetPort {
            name: port.name.clone().unwrap_or_default(),
            protocol: protocol(port).to_owned(),
            number: target_port(port, pod)?,
            app_protocol: port.app_protocol.clone(),
        })
    };
    let mut ports: Vec<TargetPort> = declared.iter().filter_map(resolve).collect();
    ports.sort();
    ports
}

fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

/// Returns the port of a pod to which a port of a Service leads. `None` if the pod has no port with
/// that name.
pub fn target_port(port: &ServicePort, pod: &Pod) -> Option<i32> {
    match port.target_port.as_ref() {
        None | Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(target_port)) => Some(*target_port),
        Some(IntOrString::String(name)) => {
            let spec = pod.spec.as_ref()?;
            let sidecars = spec
                .init_containers
                .iter()
                .flatten()
                .filter(|container| is_sidecar(container));
            let containers = spec.containers.iter().chain(sidecars);
            containers
                .flat_map(|container| container.ports.iter().flatten())
                .find(|candidate| {
                    candidate.name.as_deref() == Some(name)
                        && candidate.protocol.as_deref().unwrap_or("TCP") == protocol(port)
                })
                .map(|candidate| candidate.container_port)
        }
    }
}

/// Returns the `targetRef` for a pod.
pub fn target_ref(pod: &Pod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".into()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// Returns the pod's DNS host name within the Service.
pub fn hostname(pod: &Pod, service: &Service) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let hostname = spec
        .hostname
        .as_deref()
        .filter(|hostname| !hostname.is_empty())?;
    let is_in_service =
        spec.subdomain.as_deref() == Some(service.name()) && pod.namespace() == service.namespace();
    if is_in_service {
        Some(hostname.to_owned())
    } else {
        None
    }
}
