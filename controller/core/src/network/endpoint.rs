//! Endpoints controller: publishes the endpoints of a Service with a selector as an Endpoints
//! object.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::rbac::{READ, Rule};
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, node_name};
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Pod, Service,
};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::{diff, to_json};
use crate::framework::plan::{EventInfo, Plan, create, delete, merge_patch_at_revision};
use crate::framework::watches::Watches;
use crate::network::service_endpoints::{
    TargetPort, address_in_family, affects_endpoints, families, hostname, inherited_labels,
    is_headless, is_published, ports, publishes_not_ready, selected_pods, services_of, target_ref,
};

/// Maximum number of addresses in one Endpoints object.
const MAX_ADDRESSES: usize = 1000;
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";

/// Endpoints controller.
pub struct EndpointController;

impl Controller for EndpointController {
    const NAME: &'static str = "endpoint-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["pods", "services"], READ),
        rule(
            "",
            &["endpoints"],
            &[
                "create", "delete", "get", "list", "patch", "update", "watch",
            ],
        ),
        rule("", &["endpoints/restricted"], &["create"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Service>()
            .maps::<Endpoints>(|_, change| vec![change.key()])
            .maps::<Pod>(|_, change| services_of(change))
            .when(affects_endpoints);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let endpoints = cache.get::<Endpoints>(key);
        if let Some(service) = cache.get::<Service>(key) {
            return match selected_pods(cache, service) {
                Some(pods) => reconcile(service, &pods, endpoints),
                None => Plan::default(),
            };
        }

        // The Service is gone. Delete its Endpoints, unless someone else manages them.
        match endpoints {
            Some(endpoints) if endpoints.label(MANAGED_BY) == Some(Self::NAME) => {
                Plan::with_write(delete::<Endpoints>(&endpoints.metadata))
            }
            _ => Plan::default(),
        }
    }
}

/// Reconciles the Endpoints object of a Service.
fn reconcile(service: &Service, pods: &[Arc<Pod>], endpoints: Option<&Arc<Endpoints>>) -> Plan {
    let mut plan = Plan::default();
    if service.is_terminating() {
        return plan;
    }

    let (subsets, truncated) = truncate(subsets(service, pods));
    let mut labels = inherited_labels(service);
    labels.insert(MANAGED_BY.into(), EndpointController::NAME.into());
    let subsets = non_empty(subsets);

    let Some(current) = endpoints.map(AsRef::as_ref) else {
        let mut annotations = BTreeMap::new();
        if truncated {
            annotations.insert(OVER_CAPACITY, "truncated");
        }
        let document = json!({
            "metadata": {
                "name": service.name(),
                "namespace": service.namespace(),
                "labels": labels,
                "annotations": annotations,
            },
            "subsets": to_json(&subsets),
        });
        let message = format!(
            "Failed to create endpoint for service {}/{}: ",
            service.namespace(),
            service.name()
        );
        let failed = EventInfo::warning(service, "FailedToCreateEndpoint", message);
        return Plan::with_write(
            create::<Endpoints>(Some(service.namespace()), document).on_failure(failed),
        );
    };

    let mut next = current.clone();
    next.subsets = subsets;
    next.metadata.labels = Some(labels);
    if truncated {
        next.metadata
            .annotations
            .get_or_insert_default()
            .insert(OVER_CAPACITY.into(), "truncated".into());
    } else if let Some(annotations) = &mut next.metadata.annotations {
        annotations.remove(OVER_CAPACITY);
    }

    if next != *current
        && let Some(body) = diff(&to_json(current), &to_json(&next))
    {
        plan.push_sequential(merge_patch_at_revision::<Endpoints>(
            &current.metadata,
            None,
            body,
        ));
    }
    plan
}

/// Addresses by IP and pod name.
type AddressMap = BTreeMap<String, EndpointAddress>;

/// Returns the endpoint addresses, grouped by ports and sorted.
fn subsets(service: &Service, pods: &[Arc<Pod>]) -> Vec<EndpointSubset> {
    let publish_not_ready = publishes_not_ready(service);
    let family = families(service)
        .into_iter()
        .next()
        .unwrap_or_else(|| "IPv4".into());

    let mut by_ports: BTreeMap<Vec<TargetPort>, (AddressMap, AddressMap)> = BTreeMap::new();
    for pod in pods
        .iter()
        .filter(|pod| is_published(pod) && (publish_not_ready || !pod.is_terminating()))
    {
        let Some(ip) = address_in_family(pod, &family) else {
            continue;
        };
        let target_ports = ports(service, pod);
        if target_ports.is_empty() && !(is_headless(service) && has_no_ports(service)) {
            continue;
        }

        let address = EndpointAddress {
            ip: ip.to_owned(),
            hostname: hostname(pod, service),
            node_name: node_name(pod).map(str::to_owned),
            target_ref: Some(target_ref(pod)),
        };
        let (ready, unready) = by_ports.entry(target_ports).or_default();
        let group = if publish_not_ready || is_ready(pod) {
            ready
        } else {
            unready
        };
        group.insert(format!("{ip}/{}", pod.name()), address);
    }

    by_ports
        .into_iter()
        .map(|(target_ports, (ready, unready))| EndpointSubset {
            addresses: non_empty(ready.into_values().collect()),
            not_ready_addresses: non_empty(unready.into_values().collect()),
            ports: non_empty(target_ports.into_iter().map(endpoint_port).collect()),
        })
        .collect()
}

/// Converts an empty list to `None`, because the API omits empty lists.
fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    if list.is_empty() { None } else { Some(list) }
}

fn has_no_ports(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.ports.as_ref())
        .is_none_or(Vec::is_empty)
}

fn endpoint_port(port: TargetPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name).filter(|name| !name.is_empty()),
        port: port.number,
        protocol: Some(port.protocol),
        app_protocol: port.app_protocol,
    }
}

/// Truncates the subsets to the maximum number of addresses. Ready addresses are kept first.
/// Also returns whether any address was dropped.
fn truncate(mut subsets: Vec<EndpointSubset>) -> (Vec<EndpointSubset>, bool) {
    let count = |list: &Option<Vec<EndpointAddress>>| list.as_ref().map_or(0, Vec::len);
    let total: usize = subsets
        .iter()
        .map(|subset| count(&subset.addresses) + count(&subset.not_ready_addresses))
        .sum();
    if total <= MAX_ADDRESSES {
        return (subsets, false);
    }

    let mut remaining = MAX_ADDRESSES;
    let mut truncate_list = |list: &mut Option<Vec<EndpointAddress>>| {
        if let Some(addresses) = list {
            addresses.truncate(remaining);
            remaining -= addresses.len();
        }
        *list = list.take().and_then(non_empty);
    };
    for subset in &mut subsets {
        truncate_list(&mut subset.addresses);
    }
    for subset in &mut subsets {
        truncate_list(&mut subset.not_ready_addresses);
    }
    subsets.retain(|subset| subset.addresses.is_some() || subset.not_ready_addresses.is_some());
    (subsets, true)
}
