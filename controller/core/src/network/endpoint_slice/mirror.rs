//! EndpointSlice mirroring: copies the Endpoints of a Service without a selector to EndpointSlices,
//! because proxies and DNS only read those.

use api_typed::object::{Object as _, controller_reference};
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service,
};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};

use super::{DesiredEndpoint, DesiredEndpoints, DesiredSlices, MANAGED_BY, SERVICE_NAME, identity};
use crate::framework::plan::{EventInfo, Plan};
use crate::network::service_endpoints::{TRIGGER_TIME, TargetPort, family_of};

/// Value of the label `managed-by` of mirrored slices.
pub const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// Maximum number of addresses to mirror per subset.
const MAX_ADDRESSES: usize = 1000;
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotation of Endpoints that are only used for leader election.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns the desired slices of a Service without a selector. Empty if its Endpoints are not
/// mirrored.
pub fn desired_slices(
    service: &Service,
    endpoints: Option<&Endpoints>,
    plan: &mut Plan,
) -> DesiredSlices {
    let Some(endpoints) = endpoints.filter(|endpoints| should_mirror(service, endpoints)) else {
        return DesiredSlices::default();
    };

    let subsets = endpoints.subsets.iter().flatten();
    let skipped: usize = subsets
        .map(|subset| addresses(subset).skip(MAX_ADDRESSES).count())
        .sum();
    if skipped > 0 {
        let message = format!(
            "A max of {MAX_ADDRESSES} addresses can be mirrored to EndpointSlices per Endpoints \
             subset. {skipped} addresses were skipped"
        );
        plan.events.push(EventInfo::warning(
            endpoints,
            "TooManyAddressesToMirror",
            message,
        ));
    }

    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.into(), endpoints.name().into());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| key != TRIGGER_TIME && key != LAST_APPLIED);
    DesiredSlices {
        owner: controller_reference(endpoints),
        labels,
        annotations: Some(annotations),
        desired: desired(endpoints),
    }
}

/// Returns whether this controller created the slice.
pub fn is_mirrored(slice: &EndpointSlice) -> bool {
    slice.label(MANAGED_BY) == Some(MANAGER)
}

fn should_mirror(service: &Service, endpoints: &Endpoints) -> bool {
    let selector = service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref());
    selector.is_none_or(|selector| selector.is_empty())
        && !endpoints.is_terminating()
        && endpoints.label(SKIP_MIRROR) != Some("true")
        && endpoints.annotation(LEADER).is_none()
}

fn desired(endpoints: &Endpoints) -> DesiredEndpoints {
    let mut desired = DesiredEndpoints::new();
    for subset in endpoints.subsets.iter().flatten() {
        let target_ports = ports(subset);
        for (address, is_ready) in addresses(subset).take(MAX_ADDRESSES) {
            let Some(family) = family_of(&address.ip) else {
                continue;
            };

            let endpoint = endpoint(address, is_ready);
            let group = desired
                .entry((family.to_owned(), target_ports.clone()))
                .or_default();
            group.entry(identity(&endpoint)).or_insert(DesiredEndpoint {
                endpoint,
                changed_at: None,
            });
        }
    }
    desired
}

/// Returns the addresses of a subset and whether they are ready, ready ones first.
fn addresses(subset: &EndpointSubset) -> impl Iterator<Item = (&EndpointAddress, bool)> {
    let ready = subset
        .addresses
        .iter()
        .flatten()
        .map(|address| (address, true));
    ready.chain(
        subset
            .not_ready_addresses
            .iter()
            .flatten()
            .map(|address| (address, false)),
    )
}

fn endpoint(address: &EndpointAddress, is_ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(is_ready),
            ..EndpointConditions::default()
        }),
        hostname: address
            .hostname
            .clone()
            .filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn ports(subset: &EndpointSubset) -> Vec<TargetPort> {
    let to_target_port = |port: &EndpointPort| TargetPort {
        name: port.name.clone().unwrap_or_default(),
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
        number: port.port,
        app_protocol: port.app_protocol.clone(),
    };
    let mut ports: Vec<TargetPort> = subset.ports.iter().flatten().map(to_target_port).collect();
    ports.sort();
    ports
}
