//! Pod data for scheduling, extracted once per pod version.

mod affinity;
mod extended_requests;
mod spread;

use std::sync::Arc;

use api::component::disruption::{REPLACES, SURGE_UNTIL};
use api::component::host_ports::HostPort;
use api::component::node_affinity::{NodeSelectorTerm, RequiredNodeAffinity};
use api::component::platform::{ARCHITECTURE_LABEL, ARCHITECTURES, supports};
use api::component::taints::Taint;
use api_typed::annotations::RUNTIME_HANDLER;
use api_typed::component;
use api_typed::devices::{extended_claim_name, pod_device_claims};
use api_typed::external_kubelet::missing_feature;
use api_typed::network_attachment::{ADDRESSES, PARENTS, has_networks};
use api_typed::object::{Object, ObjectKey};
use api_typed::pod::{is_terminal, node_name, phase};
use api_typed::storage::pod_claims;
use api_typed::volume_transfer::{EXCLUSIVE, FILES_LABEL};
use k8s_openapi::api::core::v1::{Pod, PodSpec, Toleration};

pub use self::affinity::PodAffinity;
pub use self::extended_requests::ExtendedRequest;
pub use self::spread::SpreadConstraint;
use crate::resources::PodRequests;
use crate::selector::Labels;

/// Pod data that affects scheduling.
#[derive(Clone, Debug)]
pub struct PodInfo {
    /// Namespace and name.
    pub key: ObjectKey,
    /// UID.
    pub uid: String,
    /// `metadata.generation`, for the conditions that the scheduler sets.
    pub generation: Option<i64>,
    /// Labels.
    pub labels: Arc<Labels>,
    /// Priority; higher values are scheduled first.
    pub priority: i32,
    /// Whether the pod may preempt pods of lower priority (`preemptionPolicy`).
    pub may_preempt: bool,
    /// Node on which pods were preempted for this pod.
    pub nominated_node: Option<Arc<str>>,
    /// Creation time in seconds since 1970. Among pods of equal priority, younger pods are
    /// preempted first.
    pub created: i64,
    /// Node to which the pod is bound.
    pub node: Option<Arc<str>>,
    /// Whether the pod is being deleted.
    pub terminating: bool,
    /// Unix time until which a drain or the rebalancer requests a replacement for the pod, or 0
    /// without a request.
    pub surge_until: i64,
    /// Whether the pod was created to replace a pod on a lost node.
    pub replaces_lost_pod: bool,
    /// Whether the pod has the phase Pending: its containers have not all started.
    pub starting: bool,
    /// Whether the pod has the phase Succeeded or Failed. It uses no resources any more.
    pub finished: bool,
    /// Whether the pod has scheduling gates.
    pub gated: bool,
    /// Name of the requested scheduler.
    pub scheduler: String,
    /// Resource requests.
    pub requests: PodRequests,
    /// Requested host ports.
    pub ports: Vec<HostPort>,
    /// Interfaces that the node must have as parents of the pod's LAN interfaces.
    pub lan_parents: Box<[String]>,
    /// MAC and IP addresses on the LAN.
    pub lan_addresses: Box<[String]>,
    /// PersistentVolumeClaims, each once.
    pub claims: Vec<ClaimUse>,
    /// ResourceClaims.
    pub device_claims: Vec<DeviceClaimUse>,
    /// Requests of containers that a DeviceClass may provide, in the order in which the containers
    /// start.
    pub extended_requests: Vec<ExtendedRequest>,
    /// Name of the ResourceClaim for extended resources in the status.
    pub extended_claim: Option<String>,
    /// Data on which cached filter results depend.
    pub equivalence_class: Arc<EquivalenceClass>,
    /// Affinity to other pods.
    pub affinity: PodAffinity,
    /// Topology spread constraints.
    pub spread: Vec<SpreadConstraint>,
}

/// PersistentVolumeClaim that a pod uses.
#[derive(Clone, Debug)]
pub struct ClaimUse {
    /// Namespace and name of the claim.
    pub key: ObjectKey,
    /// Whether it is the claim of a generic ephemeral volume, which the pod must own.
    pub is_ephemeral: bool,
}

/// Entry of a pod's `resourceClaims`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceClaimUse {
    /// Name of the entry.
    pub entry: String,
    /// Name of the ResourceClaim; `None` until it has been generated.
    pub claim: Option<String>,
    /// Whether the claim comes from a template, so that the pod must own it.
    pub is_generated: bool,
}

/// Properties of a pod that can be checked against a node without looking at other pods. Pods of
/// the same class share the cached results of these checks.
#[derive(Clone, Debug)]
pub struct EquivalenceClass {
    /// Canonical text of the class.
    pub id: Arc<str>,
    /// Canonical text of the node selector, the node affinity, the architectures and the
    /// tolerations. Most workloads have the same text, so it is the key of the cached results.
    pub node_rules_id: Arc<str>,
    /// Node selector and required node affinity.
    pub required: RequiredNodeAffinity,
    /// Architectures that the images run on, separated by commas, if they are known.
    pub architectures: Option<String>,
    /// Preferred node affinity terms with their weights.
    pub preferred: Vec<(i64, NodeSelectorTerm)>,
    /// Tolerations.
    pub tolerations: Vec<Toleration>,
    /// Images of the containers.
    pub images: Vec<String>,
    /// Handler of the pod's RuntimeClass.
    pub runtime_handler: Option<String>,
    /// What the pod needs that only the built-in kubelet has.
    pub built_in_feature: Option<&'static str>,
}

// === impl PodInfo ===

impl PodInfo {
    /// Returns whether the pod imports or exports the files of its claims, and needs them alone.
    pub(crate) fn is_exclusive_transfer(&self) -> bool {
        self.labels
            .get(FILES_LABEL)
            .is_some_and(|mode| mode == EXCLUSIVE)
    }

    /// Extracts the data of a pod.
    pub fn read(pod: &Pod) -> Self {
        let empty = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&empty);
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        let node = node_name(pod).map(Arc::from);
        let nominated_node = pod
            .status
            .as_ref()
            .and_then(|status| status.nominated_node_name.as_deref());
        let surge_until = pod
            .annotation(SURGE_UNTIL)
            .and_then(|time| api::time::parse(time).ok());

        Self {
            key: Object::key(pod),
            uid: Object::uid(pod).to_owned(),
            generation: pod.metadata.generation,
            priority: spec.priority.unwrap_or(0),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            nominated_node: nominated_node
                .filter(|name| !name.is_empty())
                .map(Arc::from),
            created: pod.creation_timestamp().as_second(),
            node,
            terminating: pod.is_terminating(),
            surge_until: surge_until.map_or(0, |time| time.as_second()),
            replaces_lost_pod: pod.annotation(REPLACES).is_some(),
            starting: phase(pod) == "Pending",
            finished: is_terminal(pod),
            gated: spec
                .scheduling_gates
                .as_ref()
                .is_some_and(|gates| !gates.is_empty()),
            scheduler: spec
                .scheduler_name
                .clone()
                .unwrap_or_else(|| "default-scheduler".to_owned()),
            requests: PodRequests::read(pod),
            ports: distinct_host_ports(spec),
            lan_parents: network_annotation(pod, PARENTS),
            lan_addresses: network_annotation(pod, ADDRESSES),
            claims: distinct_claims(pod),
            device_claims: pod_device_claims(pod)
                .map(|claim| DeviceClaimUse {
                    entry: claim.entry.to_owned(),
                    claim: claim.claim.map(str::to_owned),
                    is_generated: claim.template.is_some(),
                })
                .collect(),
            extended_requests: ExtendedRequest::read_all(pod),
            extended_claim: extended_claim_name(pod).map(str::to_owned),
            equivalence_class: Arc::new(EquivalenceClass::read(pod, spec)),
            affinity: PodAffinity::read(spec, Object::namespace(pod), &labels),
            spread: SpreadConstraint::read_all(spec, &pod.metadata, &labels),
            labels: Arc::new(labels),
        }
    }

    /// Returns whether the pod has ResourceClaims, or may get one for its extended resources.
    pub fn may_use_claims(&self) -> bool {
        !self.device_claims.is_empty() || !self.extended_requests.is_empty()
    }

    /// Returns whether the pod has a preferred pod affinity or anti-affinity, or a preferred spread
    /// constraint of its own.
    pub(crate) fn prefers_domains(&self) -> bool {
        !self.affinity.preferred.is_empty()
            || self
                .spread
                .iter()
                .any(|spread| !spread.required && !spread.is_default)
    }

    /// Returns whether the pod uses resources of a node.
    pub fn uses_node_resources(&self) -> bool {
        self.node.is_some() && !self.finished
    }
}

fn distinct_host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let mut ports: Vec<HostPort> = component::host_ports(spec).collect();
    ports.sort();
    ports.dedup();
    ports
}

/// Returns the comma-separated items of an annotation about the pod's networks.
fn network_annotation(pod: &Pod, annotation: &str) -> Box<[String]> {
    // Pod Security restricts which pods have networks. Without this check, any pod could reserve an
    // address of another namespace.
    if !has_networks(pod) {
        return Box::default();
    }

    pod.annotation(annotation)
        .unwrap_or_default()
        .split_terminator(',')
        .map(str::to_owned)
        .collect()
}

fn distinct_claims(pod: &Pod) -> Vec<ClaimUse> {
    let mut claims: Vec<ClaimUse> = pod_claims(pod)
        .map(|claim| ClaimUse {
            key: ObjectKey::new(Object::namespace(pod), &*claim.name),
            is_ephemeral: claim.is_ephemeral,
        })
        .collect();
    claims.sort_by(|left, right| left.key.cmp(&right.key));
    claims.dedup_by(|left, right| left.key == right.key);
    claims
}

// === impl EquivalenceClass ===

impl EquivalenceClass {
    fn read(pod: &Pod, spec: &PodSpec) -> Self {
        let architectures = pod.annotation(ARCHITECTURES);
        let runtime_handler = pod.annotation(RUNTIME_HANDLER).map(str::to_owned);
        let built_in_feature = missing_feature(pod);

        let affinity = spec
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref());
        let mut preferred = Vec::new();
        if let Some(affinity) = affinity
            && let Some(preferences) =
                &affinity.preferred_during_scheduling_ignored_during_execution
        {
            for preference in preferences {
                if let Some(term) = component::node_selector_term(&preference.preference) {
                    preferred.push((i64::from(preference.weight), term));
                }
            }
        }

        let containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        let mut images: Vec<String> = containers
            .filter_map(|container| container.image.clone())
            .collect();
        images.sort();

        // Serialize the rules, so that equal classes have equal IDs.
        let required = component::required_node_affinity(spec);
        let tolerations = spec.tolerations.clone().unwrap_or_default();
        let rules = (
            &required.node_selector,
            affinity,
            architectures,
            &tolerations,
        );
        // Serializing derived types cannot fail.
        let rules = serde_json::to_string(&rules).unwrap_or_default();

        Self {
            id: Arc::from(format!(
                "{rules}{images:?}{runtime_handler:?}{built_in_feature:?}"
            )),
            node_rules_id: Arc::from(rules),
            required,
            architectures: architectures.map(str::to_owned),
            preferred,
            tolerations,
            images,
            runtime_handler,
            built_in_feature,
        }
    }

    /// Returns the architecture of a node with these labels, if the images are known to lack it.
    pub fn missing_architecture<'a>(&self, labels: &'a Labels) -> Option<&'a str> {
        let architecture = labels.get(ARCHITECTURE_LABEL)?.as_str();
        if supports(self.architectures.as_ref()?, architecture) {
            None
        } else {
            Some(architecture)
        }
    }

    /// Returns whether the pod tolerates the taint.
    pub fn tolerates<S: AsRef<str>>(&self, taint: &Taint<S>) -> bool {
        self.tolerations
            .iter()
            .any(|toleration| component::toleration(toleration).tolerates(taint))
    }
}
