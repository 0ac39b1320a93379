//! EndpointSlice controller: publishes the endpoints of a Service as EndpointSlices.
//!
//! It changes as little as possible: endpoints stay in their slice. New endpoints first fill slices
//! that change anyway, then other slices, then new ones.

mod hints;
mod mirror;
mod stopped;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::generate_name;
use api::rbac::{READ, Rule};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::endpoints::STOPPED_LABEL;
use api_typed::object::{Object as _, controller_reference};
use api_typed::pod::{is_ready, node_name};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use rand::RngCore;
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::merge_patch::{diff, to_json};
use crate::framework::plan::{
    EventInfo, Plan, PlannedWrite, create, delete, merge_patch_at_revision,
};
use crate::framework::selector::{Labels, map_matches};
use crate::framework::watches::{Change, Watches};
use crate::network::service_endpoints::{
    TRIGGER_TIME, TargetPort, address_in_family, affects_endpoints, families, hostname,
    inherited_labels, is_published, managed_selector, ports, publishes_not_ready, selected_pods,
    services_of, target_ref,
};

/// Maximum number of endpoints per slice.
const MAX_ENDPOINTS: usize = 100;
/// Label with the controller that manages a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Value of this label for slices of this controller.
pub const MANAGER: &str = "endpointslice-controller.k8s.io";
/// Label with the Service name of a slice.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Label with the zone of a node.
const ZONE: &str = "topology.kubernetes.io/zone";

/// EndpointSlice controller.
#[derive(Default)]
pub struct EndpointSliceController {
    /// Services with Topology Aware Routing, so that a change of a node need not look at all
    /// Services.
    topology_aware: ControllerState<BTreeSet<Key>>,
}

/// Desired content of a Service's slices.
#[derive(Default)]
pub struct DesiredSlices {
    /// Owner of the slices.
    pub owner: OwnerReference,
    /// Labels of each slice.
    pub labels: Labels,
    /// Annotations of each slice. `None`: leave existing annotations unchanged.
    pub annotations: Option<Labels>,
    /// Endpoints.
    pub desired: DesiredEndpoints,
}

/// Desired endpoints by address family and ports, then by [`identity`].
pub type DesiredEndpoints = BTreeMap<(String, Vec<TargetPort>), BTreeMap<String, DesiredEndpoint>>;

/// Desired endpoint.
pub struct DesiredEndpoint {
    /// Endpoint as stored in a slice.
    pub endpoint: Endpoint,
    /// Time of the pod change that triggered the update.
    pub changed_at: Option<Timestamp>,
}

/// Slice with planned changes.
struct PlannedSlice {
    current: Arc<EndpointSlice>,
    endpoints: Vec<Endpoint>,
    changed: bool,
    trigger: Option<Timestamp>,
}

impl Controller for EndpointSliceController {
    const NAME: &'static str = "endpointslice-controller";
    const EVENT_SOURCE: &'static str = "endpoint-slice-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["nodes", "pods", "services"], READ),
        rule("", &["endpoints"], READ),
        rule("apps", &["deployments", "statefulsets"], READ),
        rule("", &["services/finalizers"], &["update"]),
        rule(
            "discovery.k8s.io",
            &["endpointslices"],
            &[
                "create", "delete", "get", "list", "patch", "update", "watch",
            ],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Service>()
            .maps::<EndpointSlice>(|_, change| match change.object.label(SERVICE_NAME) {
                Some(service) => vec![Key::new(change.object.namespace(), service)],
                None => Vec::new(),
            })
            .maps::<Pod>(|_, change| services_of(change))
            .when(affects_endpoints)
            .maps::<Deployment>(|_, change| {
                stopped::app_services(&change.cache, change.object.namespace())
            })
            .when(|change| change.differs(|deployment| deployment.spec.replicas == Some(0)))
            .maps::<StatefulSet>(|_, change| {
                stopped::app_services(&change.cache, change.object.namespace())
            })
            .when(|change| change.differs(|set| set.spec.replicas == Some(0)))
            .maps::<Endpoints>(|_, change| vec![change.key()])
            .when(|change| {
                // The slices of a Service without a selector mirror its Endpoints.
                let service = change.cache.get::<Service>(&change.key());
                service.is_some_and(|service| managed_selector(service).is_none())
            })
            .maps::<Node>(|_, change| services_on_node(change))
            .when(|change| {
                let zone = |node: Option<&Arc<Node>>| node?.label(ZONE).map(str::to_owned);
                zone(change.old) != zone(change.new)
            })
            .maps::<Service>(|this, change| {
                change.track(&mut this.topology_aware.lock(), hints::is_topology_aware);
                Vec::new()
            })
            .maps::<Node>(|this, _| this.topology_aware.lock().iter().cloned().collect())
            .when(|change| change.differs(hints::node_capacity));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let slices = cache.labeled::<EndpointSlice>(&key.namespace, SERVICE_NAME, &key.name);
        let Some(service) = cache.get::<Service>(key) else {
            return delete_mirrored(slices);
        };
        let mut plan = Plan::default();
        if service.is_terminating() {
            return plan;
        }

        let slices: Vec<Arc<EndpointSlice>> = slices.cloned().collect();
        let mut events = Vec::new();
        let desired_slices = if let Some(pods) = selected_pods(cache, service) {
            let mut nodes: Vec<Arc<Node>> = Vec::new();
            if hints::is_topology_aware(service) {
                nodes.extend(cache.all::<Node>().cloned());
            }
            let mut desired = desired(cache, service, &pods);
            events = hints::set_hints(service, &nodes, &slices, &mut desired);
            let labels = labels(service, stopped::is_stopped(cache, service));
            DesiredSlices {
                owner: controller_reference::<Service>(service),
                labels,
                annotations: None,
                desired,
            }
        } else {
            mirror::desired_slices(
                service,
                cache.get::<Endpoints>(key).map(AsRef::as_ref),
                &mut plan,
            )
        };

        plan_writes(service, &slices, &desired_slices, events, &mut plan, cx.rng);
        plan
    }
}

/// Returns the Services with pods on a node: their slices contain its zone.
fn services_on_node(change: &Change<Node>) -> Vec<Key> {
    let mut keys = Vec::new();
    for pod in change.cache.on_node::<Pod>(change.object.name()) {
        for service in change.cache.selecting::<Service>(pod.as_ref()) {
            let selector = managed_selector(service);
            if selector.is_some_and(|selector| map_matches(selector, pod.metadata.labels.as_ref()))
            {
                keys.push(Key::of_meta(&service.metadata));
            }
        }
    }
    keys
}

/// Deletes the mirrored slices of a deleted Service. The garbage collector deletes the others with
/// their owner.
fn delete_mirrored<'a>(slices: impl Iterator<Item = &'a Arc<EndpointSlice>>) -> Plan {
    let mut plan = Plan::default();
    let mirrored = slices.filter(|slice| mirror::is_mirrored(slice) && !slice.is_terminating());
    plan.push_parallel(
        mirrored
            .map(|slice| delete::<EndpointSlice>(&slice.metadata))
            .collect(),
    );
    plan
}

/// Plans the writes that give the slices their desired content. Each event is recorded after one of
/// the writes.
fn plan_writes(
    service: &Service,
    slices: &[Arc<EndpointSlice>],
    desired_slices: &DesiredSlices,
    events: Vec<EventInfo>,
    plan: &mut Plan,
    rng: &mut dyn RngCore,
) {
    let mut creations = Vec::new();
    let mut changes = Vec::<PlannedWrite>::new();
    let mut deletions = Vec::new();

    // Group the existing slices by address family and ports.
    let mut groups: BTreeMap<(String, Vec<TargetPort>), Vec<PlannedSlice>> = BTreeMap::new();
    for slice in slices.iter().filter(|slice| !slice.is_terminating()) {
        match slice.label(MANAGED_BY) {
            Some(manager)
                if desired_slices
                    .labels
                    .get(MANAGED_BY)
                    .is_some_and(|value| value == manager) =>
            {
                let group = (slice.address_type.clone(), slice_ports(slice));
                groups
                    .entry(group)
                    .or_default()
                    .push(PlannedSlice::new(slice));
            }
            // Another controller's slice: the Service has gained or lost its selector, or its
            // Endpoints are no longer mirrored.
            Some(MANAGER | mirror::MANAGER) => {
                deletions.push(delete::<EndpointSlice>(&slice.metadata))
            }
            _ => {}
        }
    }

    for (group, desired) in &desired_slices.desired {
        let slices = groups.remove(group).unwrap_or_default();
        let (slices, rest) = assign_endpoints(slices, desired);
        for chunk in rest.chunks(MAX_ENDPOINTS) {
            let trigger = chunk.iter().filter_map(|desired| desired.changed_at).min();
            let endpoints: Vec<&Endpoint> = chunk.iter().map(|desired| &desired.endpoint).collect();
            creations.push(create_slice(
                service,
                group,
                desired_slices,
                &endpoints,
                trigger,
                rng,
            ));
        }

        // Keep one empty slice as a placeholder if the Service has no endpoints.
        let keep_placeholder = desired.is_empty();
        let mut remaining = 0;
        for slice in slices {
            if slice.endpoints.is_empty() && !(keep_placeholder && remaining == 0) {
                deletions.push(delete::<EndpointSlice>(&slice.current.metadata));
                continue;
            }
            remaining += 1;
            changes.extend(change(slice, desired_slices));
        }
        if keep_placeholder && remaining == 0 {
            creations.push(create_slice(service, group, desired_slices, &[], None, rng));
        }
    }

    // The remaining groups have a family or ports that the Service no longer uses.
    deletions.extend(
        groups
            .into_values()
            .flatten()
            .map(|slice| delete::<EndpointSlice>(&slice.current.metadata)),
    );

    for (write, event) in creations
        .iter_mut()
        .chain(&mut changes)
        .chain(&mut deletions)
        .zip(events)
    {
        write.succeeded = Some(event);
    }

    // Add new endpoints before old slices are deleted.
    plan.push_parallel(creations);
    plan.push_parallel(changes);
    plan.push_parallel(deletions);
}

fn desired(cache: &Cache, service: &Service, pods: &[Arc<Pod>]) -> DesiredEndpoints {
    let mut desired = DesiredEndpoints::new();
    for family in families(service) {
        for pod in pods.iter().filter(|pod| is_published(pod)) {
            let Some(address) = address_in_family(pod, &family) else {
                continue;
            };
            let endpoint = endpoint(cache, service, pod, address);
            let changed_at = pod
                .condition("Ready")
                .and_then(|ready| ready.transition_time());
            let group = desired
                .entry((family.clone(), ports(service, pod)))
                .or_default();
            group.insert(
                identity(&endpoint),
                DesiredEndpoint {
                    endpoint,
                    changed_at,
                },
            );
        }

        // A family without endpoints still needs a placeholder slice.
        if desired.keys().all(|(other, _)| *other != family) {
            desired.insert((family, Vec::new()), BTreeMap::new());
        }
    }
    desired
}

fn endpoint(cache: &Cache, service: &Service, pod: &Pod, address: &str) -> Endpoint {
    let serving = is_ready(pod);
    let terminating = pod.is_terminating();
    let ready = publishes_not_ready(service) || (serving && !terminating);
    let zone = node_name(pod).and_then(|node| cache.named::<Node>("", node)?.label(ZONE));
    Endpoint {
        addresses: vec![address.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: hostname(pod, service),
        node_name: node_name(pod).map(str::to_owned),
        target_ref: Some(target_ref(pod)),
        zone: zone.map(str::to_owned),
        ..Endpoint::default()
    }
}

/// Returns the identity of an endpoint, which does not depend on its conditions.
pub fn identity(endpoint: &Endpoint) -> String {
    let uid = endpoint
        .target_ref
        .as_ref()
        .and_then(|target| target.uid.as_deref())
        .unwrap_or_default();
    format!("{uid} {}", endpoint.addresses.join(","))
}

/// Distributes the desired endpoints to the existing slices. Returns those that need new slices.
fn assign_endpoints(
    mut slices: Vec<PlannedSlice>,
    desired: &BTreeMap<String, DesiredEndpoint>,
) -> (Vec<PlannedSlice>, Vec<&DesiredEndpoint>) {
    let mut unassigned: BTreeMap<&str, &DesiredEndpoint> = desired
        .iter()
        .map(|(key, desired)| (key.as_str(), desired))
        .collect();

    for slice in &mut slices {
        let current = std::mem::take(&mut slice.endpoints);
        for endpoint in current {
            match unassigned.remove(identity(&endpoint).as_str()) {
                None => slice.changed = true,
                Some(desired) if desired.endpoint == endpoint => slice.endpoints.push(endpoint),
                Some(desired) => slice.add(desired),
            }
        }
    }

    // `fill` takes endpoints from the end, so reverse the list while it runs.
    let mut rest: Vec<&DesiredEndpoint> = unassigned.into_values().collect();
    rest.reverse();
    // First fill slices that are written anyway, then the fullest slice with enough space for the
    // rest.
    for slice in slices
        .iter_mut()
        .filter(|slice| slice.changed && !slice.endpoints.is_empty())
    {
        slice.fill(&mut rest);
    }
    if !rest.is_empty() {
        let has_room =
            |slice: &&mut PlannedSlice| slice.endpoints.len() + rest.len() <= MAX_ENDPOINTS;
        if let Some(slice) = slices
            .iter_mut()
            .filter(has_room)
            .max_by_key(|slice| slice.endpoints.len())
        {
            slice.fill(&mut rest);
        }
    }
    rest.reverse();
    (slices, rest)
}

/// Returns the patch for a changed slice.
fn change(slice: PlannedSlice, desired_slices: &DesiredSlices) -> Option<PlannedWrite> {
    let current = &*slice.current;
    if !slice.changed && desired_slices.has_metadata(current) {
        return None;
    }

    let mut next = current.clone();
    next.endpoints = Some(slice.endpoints);
    next.metadata.labels = Some(desired_slices.labels.clone());
    next.metadata.owner_references = Some(vec![desired_slices.owner.clone()]);
    if let Some(annotations) = &desired_slices.annotations {
        next.metadata.annotations = Some(annotations.clone());
    }
    if let Some(trigger) = slice.trigger {
        next.metadata
            .annotations
            .get_or_insert_default()
            .insert(TRIGGER_TIME.into(), trigger.to_string());
    }

    let mut body = diff(&to_json(current), &to_json(&next))?;
    // The API stores a missing list like an empty one.
    if let (Some(map), Some([]) | None) = (body.as_object_mut(), next.endpoints.as_deref()) {
        map.insert("endpoints".into(), Value::Array(Vec::new()));
    }
    Some(merge_patch_at_revision::<EndpointSlice>(
        &current.metadata,
        None,
        body,
    ))
}

fn labels(service: &Service, is_stopped: bool) -> Labels {
    let mut labels = inherited_labels(service);
    if is_stopped {
        labels.insert(STOPPED_LABEL.into(), String::new());
    }
    labels.insert(SERVICE_NAME.into(), service.name().into());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    labels
}

fn create_slice(
    service: &Service,
    (family, target_ports): &(String, Vec<TargetPort>),
    desired_slices: &DesiredSlices,
    endpoints: &[&Endpoint],
    trigger: Option<Timestamp>,
    rng: &mut dyn RngCore,
) -> PlannedWrite {
    let prefix = format!("{}-", service.name());
    let mut annotations = desired_slices.annotations.clone().unwrap_or_default();
    if let Some(trigger) = trigger {
        annotations.insert(TRIGGER_TIME.into(), trigger.to_string());
    }

    let ports: Vec<EndpointPort> = target_ports
        .iter()
        .map(|port| EndpointPort {
            name: Some(port.name.clone()),
            port: Some(port.number),
            protocol: Some(port.protocol.clone()),
            app_protocol: port.app_protocol.clone(),
        })
        .collect();
    let slice = json!({
        "metadata": {
            "name": generate_name(&prefix, rng),
            "generateName": prefix,
            "namespace": service.namespace(),
            "labels": desired_slices.labels,
            "annotations": annotations,
            "ownerReferences": [to_json(&desired_slices.owner)],
        },
        "addressType": family,
        "ports": to_json(&ports),
        "endpoints": to_json(&endpoints),
    });
    create::<EndpointSlice>(Some(service.namespace()), slice)
}

fn slice_ports(slice: &EndpointSlice) -> Vec<TargetPort> {
    let mut ports: Vec<TargetPort> = slice
        .ports
        .iter()
        .flatten()
        .map(|port| TargetPort {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
            number: port.port.unwrap_or(0),
            app_protocol: port.app_protocol.clone(),
        })
        .collect();
    ports.sort();
    ports
}

// === impl DesiredSlices ===

impl DesiredSlices {
    /// Returns whether the slice has the desired metadata.
    fn has_metadata(&self, slice: &EndpointSlice) -> bool {
        let meta = &slice.metadata;
        meta.labels.as_ref() == Some(&self.labels)
            && meta.owner_references.as_deref() == Some(std::slice::from_ref(&self.owner))
            && self
                .annotations
                .as_ref()
                .is_none_or(|desired| meta.annotations.iter().flatten().eq(desired))
    }
}

// === impl PlannedSlice ===

impl PlannedSlice {
    fn new(slice: &Arc<EndpointSlice>) -> Self {
        PlannedSlice {
            current: Arc::clone(slice),
            endpoints: slice.endpoints.clone().unwrap_or_default(),
            changed: false,
            trigger: None,
        }
    }

    fn add(&mut self, desired: &DesiredEndpoint) {
        self.endpoints.push(desired.endpoint.clone());
        self.changed = true;
        if let Some(time) = desired.changed_at
            && self.trigger.is_none_or(|trigger| time < trigger)
        {
            self.trigger = Some(time);
        }
    }

    fn fill(&mut self, rest: &mut Vec<&DesiredEndpoint>) {
        while self.endpoints.len() < MAX_ENDPOINTS {
            let Some(desired) = rest.pop() else { return };
            self.add(desired);
        }
    }
}
