//! VolumeBinding: keeps pods on nodes that can reach the volumes of their claims. For an unbound
//! claim with `WaitForFirstConsumer`, the node needs a matching volume, or a provisioner with
//! enough capacity.
//! <https://kubernetes.io/docs/concepts/storage/storage-classes/#volume-binding-mode>

use api_typed::annotations::SAME_NODE_AS;
use api_typed::external_kubelet;
use api_typed::local_volume::{DRIVER, Placement, node_of};
use api_typed::object::{Object, ObjectKey};
use api_typed::shared_volume::{SERVER_LABEL, is_shared, requests_shared};
use api_typed::storage::{
    bound_volume_name, capacity_bytes, check_match, claim_phase, foreign_claim_message,
    is_available, match_rank, requested_bytes, selected_node, volume_name,
    waits_for_first_consumer,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;

use super::{Candidate, Plugin, SchedulingCycle, node_runtime};
use crate::cluster::{Capacity, ClusterState, StorageCache, VolumeInfo};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::local_space::{self, Fit};
use crate::node::NodeInfo;
use crate::pod::{ClaimUse, PodInfo};
use crate::score::percent;

const fn rule(message: &'static str) -> Rule {
    let resolved_by = ClusterEvents::STORAGE.with(ClusterEvents::NODE_LABELS);
    Rule::new("VolumeBinding", message, resolved_by)
}

static UNUSABLE_CLAIM: Rule = Rule {
    resolved_by: ClusterEvents::STORAGE,
    ..rule("{}")
};
static MISSING_VOLUME: Rule =
    rule("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)");
static NODE_AFFINITY: Rule = rule("node(s) didn't match PersistentVolume's node affinity");
static NO_VOLUME: Rule = rule("node(s) didn't find available persistent volumes to bind");
static NO_CAPACITY: Rule = Rule {
    resolved_by: ClusterEvents::STORAGE
        .with(ClusterEvents::NODE_LABELS)
        .with(ClusterEvents::NODE_CAPACITY),
    ..rule("node(s) did not have enough free storage")
};
static NO_LOCAL_VOLUMES: Rule =
    node_runtime::rule("node(s) had an external kubelet, which lacks local volumes");
static PROVISIONING_FAILED: Rule =
    rule("node(s) could not provision a volume (see the events of its claim)");

/// Maximum number of claims in [`SAME_NODE_AS`] that count.
const MAX_PEERS: usize = 100;

/// Score of the node that has a shared local volume. It is small, so that replicas still spread.
const SHARED_VOLUME_SCORE: i64 = 20;

/// Plugin that filters and scores nodes for pods with PersistentVolumeClaims.
pub(crate) struct VolumeBinding;

/// Claims of a pod.
#[derive(Default)]
pub(crate) struct PodVolumes<'a> {
    /// Volumes that the node must reach: the volumes of bound claims, and of the claims that
    /// unbound claims name in [`SAME_NODE_AS`]. `None` stands for a volume that does not exist.
    must_reach: Vec<Option<&'a VolumeInfo>>,
    /// Nodes for which the claims in [`SAME_NODE_AS`] are being provisioned.
    peer_nodes: Vec<&'a str>,
    /// Unbound claims. The smallest comes first, so that it does not take the only volume that is
    /// large enough for another claim.
    unbound: Vec<UnboundClaim<'a>>,
}

/// Unbound claim with `WaitForFirstConsumer`.
struct UnboundClaim<'a> {
    claim: &'a PersistentVolumeClaim,
    /// Volumes that satisfy the claim, the best first.
    volumes: Vec<&'a VolumeInfo>,
    /// Class with which a volume can be provisioned.
    class: Option<&'a StorageClass>,
    /// Nodes on which the built-in provisioner can create its volume; `None` if it has not failed
    /// yet.
    placement: Option<Placement>,
    /// Capacities that are sufficient for the claim; `None` if its driver reports none.
    capacities: Option<Vec<&'a Capacity>>,
}

/// How an unbound claim gets its volume on a node.
pub(crate) struct Assignment<'a> {
    pub(crate) claim: &'a PersistentVolumeClaim,
    /// Existing volume; `None` if one is provisioned.
    pub(crate) volume: Option<&'a VolumeInfo>,
    /// Size of that volume or of the storage to provision from, in bytes, if it is known.
    capacity: Option<i64>,
}

/// Why a pod cannot use one of its claims.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum UnusableClaim {
    #[error("waiting for ephemeral volume controller to create the persistentvolumeclaim {0:?}")]
    NotCreated(String),
    #[error("persistentvolumeclaim {0:?} not found")]
    NotFound(String),
    #[error("persistentvolumeclaim {claim:?} bound to non-existent persistentvolume {volume:?}")]
    Lost { claim: String, volume: String },
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    Terminating(String),
    #[error("{}", foreign_claim_message(.pod, .claim))]
    Foreign { pod: ObjectKey, claim: String },
}

impl Plugin for VolumeBinding {
    type Cached = ();
    type State<'a> = PodVolumes<'a>;

    fn check_pod(cluster: &ClusterState, pod: &PodInfo) -> Option<Reason> {
        let storage = &cluster.storage;
        for claim_use in &pod.claims {
            let claim = match usable_claim(storage, pod, claim_use) {
                Ok(claim) => claim,
                Err(error) => return Some(UNUSABLE_CLAIM.violated_for(error.to_string())),
            };

            if is_about_to_be_shared(cluster, claim) {
                let name = claim.name();
                let message = format!("waiting for the volume of persistentvolumeclaim {name:?}");
                return Some(UNUSABLE_CLAIM.violated_for(message));
            }
            if bound_volume_name(claim).is_none() && !has_delayed_binding(storage, claim) {
                let message = "pod has unbound immediate PersistentVolumeClaims";
                return Some(UNUSABLE_CLAIM.violated_for(message));
            }
        }
        None
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> PodVolumes<'a> {
        PodVolumes::new(&cycle.cluster.storage, cycle.pod)
    }

    fn filter(
        volumes: &PodVolumes<'_>,
        pod: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        if !pod.claims.is_empty()
            && let Err(rule) = volumes.assign(&candidate.node.info)
        {
            reject(&rule.violated());
        }
    }

    /// Prefers nodes that reach shared volumes without NFS, and nodes on which the claims take the
    /// smallest part of the storage.
    fn add_scores(
        volumes: &PodVolumes<'_>,
        _: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        for volume in volumes.must_reach.iter().flatten() {
            if is_shared(&volume.object)
                && let Some(name) = node_of(&volume.object)
                && let Some(position) = nodes
                    .iter()
                    .position(|candidate| &*candidate.node.info.name == name)
            {
                totals[position] += SHARED_VOLUME_SCORE;
            }
        }

        if volumes.unbound.is_empty() {
            return;
        }
        for (total, node) in totals.iter_mut().zip(nodes) {
            let assignments = volumes.assign(&node.node.info).unwrap_or_default();
            *total += Self::WEIGHT * mean_percent_free(&assignments);
        }
    }
}

/// Returns the mean percentage of their storage that claims leave free, or 0 if no capacity is
/// known.
fn mean_percent_free(assignments: &[Assignment<'_>]) -> i64 {
    let mut sum = 0;
    let mut count = 0;
    for assignment in assignments {
        if let Some(capacity) = assignment.capacity {
            let percent_used = percent(requested_bytes(assignment.claim), capacity);
            sum += 100 - percent_used.clamp(0, 100);
            count += 1;
        }
    }
    sum / i64::max(count, 1)
}

/// Returns a claim of a pod, or the reason why the pod cannot use it.
pub(crate) fn usable_claim<'a>(
    storage: &'a StorageCache,
    pod: &PodInfo,
    claim_use: &ClaimUse,
) -> Result<&'a PersistentVolumeClaim, UnusableClaim> {
    let name = || claim_use.key.name.to_string();
    match storage.claim(&claim_use.key) {
        None if claim_use.is_ephemeral => Err(UnusableClaim::NotCreated(name())),
        None => Err(UnusableClaim::NotFound(name())),
        Some(claim) if claim_phase(claim) == "Lost" => Err(UnusableClaim::Lost {
            claim: name(),
            volume: volume_name(claim).unwrap_or_default().to_owned(),
        }),
        Some(claim) if claim.is_terminating() => Err(UnusableClaim::Terminating(name())),
        Some(claim) if claim_use.is_ephemeral && !claim.is_controlled_by(&pod.uid) => {
            Err(UnusableClaim::Foreign {
                pod: pod.key.clone(),
                claim: name(),
            })
        }
        Some(claim) => Ok(claim),
    }
}

/// Returns whether the scheduler decides about the volume of an unbound claim.
fn has_delayed_binding(storage: &StorageCache, claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_none()
        && storage
            .class_of(claim)
            .is_some_and(waits_for_first_consumer)
}

/// Returns whether a local volume that other nodes can mount is being created. Further pods wait
/// for it, because they would otherwise all go to its node.
fn is_about_to_be_shared(cluster: &ClusterState, claim: &PersistentVolumeClaim) -> bool {
    let slot = selected_node(claim).and_then(|node| cluster.node(node));
    bound_volume_name(claim).is_none()
        && requests_shared(claim)
        && cluster
            .storage
            .class_of(claim)
            .is_some_and(|class| class.provisioner == DRIVER)
        && slot.is_some_and(|slot| slot.info.labels.contains_key(SERVER_LABEL))
}

// === impl PodVolumes ===

impl<'a> PodVolumes<'a> {
    pub(crate) fn new(storage: &'a StorageCache, pod: &PodInfo) -> Self {
        let mut volumes = Self::default();
        for claim in pod
            .claims
            .iter()
            .filter_map(|claim_use| storage.claim(&claim_use.key))
        {
            match bound_volume_name(claim) {
                Some(name) => volumes.must_reach.push(storage.volume(name)),
                None => volumes.unbound.push(UnboundClaim::new(storage, claim)),
            }
        }
        volumes
            .unbound
            .sort_by_key(|unbound| requested_bytes(unbound.claim));

        // A claim that has no node yet must follow the claims that it names as its peers.
        let peers = volumes
            .unbound
            .iter()
            .filter(|unbound| selected_node(unbound.claim).is_none())
            .filter_map(|unbound| unbound.claim.annotation(SAME_NODE_AS));
        for name in peers.flat_map(|names| names.split(',').take(MAX_PEERS)) {
            let Some(peer) = storage.claim(&ObjectKey::new(pod.key.namespace.clone(), name)) else {
                continue;
            };
            if let Some(volume) = bound_volume_name(peer) {
                volumes.must_reach.push(storage.volume(volume));
            } else if let Some(node) = selected_node(peer) {
                volumes.peer_nodes.push(node);
            }
        }
        volumes
    }

    /// Returns how the unbound claims get their volumes on a node, or the rule that the node
    /// violates.
    pub(crate) fn assign(&self, node: &NodeInfo) -> Result<Vec<Assignment<'a>>, &'static Rule> {
        let is_reachable = |volume: &VolumeInfo| volume.affinity.matches(&node.name, &node.labels);
        for volume in &self.must_reach {
            let Some(volume) = volume else {
                return Err(&MISSING_VOLUME);
            };
            if !is_reachable(volume) {
                return Err(&NODE_AFFINITY);
            }
        }
        if self
            .peer_nodes
            .iter()
            .any(|selected| *selected != &*node.name)
        {
            return Err(&NO_VOLUME);
        }

        // Give each unbound claim the best remaining volume, or else provision a volume.
        let mut assignments: Vec<Assignment> = Vec::new();
        for unbound in &self.unbound {
            let is_taken = |volume: &VolumeInfo| {
                assignments
                    .iter()
                    .filter_map(|assignment| assignment.volume)
                    .any(|assigned| std::ptr::eq(assigned, volume))
            };
            let volume = unbound
                .volumes
                .iter()
                .copied()
                .find(|volume| is_reachable(volume) && !is_taken(volume));
            let capacity = match volume {
                Some(volume) => Some(capacity_bytes(&volume.object)),
                None => unbound.check_provisioning(node)?,
            };
            assignments.push(Assignment {
                claim: unbound.claim,
                volume,
                capacity,
            });
        }

        if self.local_fit(&assignments, node) == Fit::No {
            Err(&NO_CAPACITY)
        } else {
            Ok(assignments)
        }
    }

    /// Returns whether the claims can get their volumes on a node, with space to spare for new
    /// local volumes.
    pub(crate) fn certainly_fit(&self, node: &NodeInfo) -> bool {
        self.assign(node)
            .is_ok_and(|assignments| self.local_fit(&assignments, node) == Fit::Yes)
    }

    /// Returns whether a node has space for the local volumes that would be provisioned there.
    fn local_fit(&self, assignments: &[Assignment<'a>], node: &NodeInfo) -> Fit {
        let mut local_claims = self
            .unbound
            .iter()
            .zip(assignments)
            .filter(|(_, assignment)| assignment.volume.is_none())
            .filter_map(|(unbound, _)| Some((unbound.claim, unbound.local_class()?)))
            .peekable();
        if local_claims.peek().is_none() {
            return Fit::Yes;
        }

        match node.local_space {
            Some(space) => local_space::fit(local_claims, space),
            // A new node has not reported its space yet.
            None => Fit::Uncertain,
        }
    }
}

// === impl UnboundClaim ===

impl<'a> UnboundClaim<'a> {
    fn new(storage: &'a StorageCache, claim: &'a PersistentVolumeClaim) -> Self {
        let satisfies = |volume: &&VolumeInfo| check_match(&volume.object, claim).is_ok();
        // The PersistentVolume binder binds a claim to the first volume that is reserved for
        // it, so that volume is the only option.
        if let Some(reserved) = storage.reserved_for(claim).find(satisfies) {
            return Self {
                claim,
                volumes: vec![reserved],
                class: None,
                placement: None,
                capacities: None,
            };
        }

        // Provisioners such as `kubernetes.io/no-provisioner` create no volumes.
        let class = storage
            .class_of(claim)
            .filter(|class| !class.provisioner.starts_with("kubernetes.io/"));
        // If provisioning has begun, the reported capacity already accounts for the claim.
        if selected_node(claim).is_some() {
            return Self {
                claim,
                volumes: Vec::new(),
                class,
                placement: None,
                capacities: None,
            };
        }

        let available = storage
            .with_claim_ref(None)
            .filter(|volume| is_available(&volume.object));
        let mut volumes: Vec<&VolumeInfo> = available.filter(satisfies).collect();
        volumes.sort_by_cached_key(|volume| match_rank(&volume.object));

        let capacities = class.and_then(|class| sufficient_capacities(storage, class, claim));
        Self {
            claim,
            volumes,
            class,
            placement: Placement::of(claim),
            capacities,
        }
    }

    /// Returns the claim's class if it uses the built-in provisioner, and no node has been asked
    /// for the volume yet.
    fn local_class(&self) -> Option<&'a StorageClass> {
        self.class
            .filter(|class| class.provisioner == DRIVER && selected_node(self.claim).is_none())
    }

    /// Checks that a volume can be provisioned for a node. Returns the free bytes there, if the
    /// driver reports them.
    fn check_provisioning(&self, node: &NodeInfo) -> Result<Option<i64>, &'static Rule> {
        let Some(class) = self.class else {
            return Err(&NO_VOLUME);
        };
        if selected_node(self.claim).is_some_and(|selected| selected != &*node.name) {
            return Err(&NO_VOLUME);
        }
        let topologies = class.allowed_topologies.as_deref().unwrap_or_default();
        if !topologies.is_empty() && !topologies.iter().any(|term| is_in_topology(node, term)) {
            return Err(&NO_VOLUME);
        }

        // Apply the restrictions of the built-in provisioner.
        if self.local_class().is_some() && node.labels.contains_key(external_kubelet::LABEL) {
            return Err(&NO_LOCAL_VOLUMES);
        }
        if self
            .placement
            .as_ref()
            .is_some_and(|placement| !placement.allows(&node.name))
        {
            return Err(&PROVISIONING_FAILED);
        }
        if let Some(space) = node.local_space
            && self.local_class().is_some()
        {
            // A thin volume can be larger than the free space, which would give all such nodes the
            // score 0. Adding the request keeps nodes with more free space ahead.
            return Ok(Some(
                requested_bytes(self.claim).saturating_add_unsigned(space.available_bytes),
            ));
        }

        let Some(capacities) = &self.capacities else {
            return Ok(None);
        };
        let capacity = capacities
            .iter()
            .find(|capacity| capacity.nodes.matches(&node.labels));
        match capacity {
            Some(capacity) => Ok(Some(capacity.free)),
            None => Err(&NO_CAPACITY),
        }
    }
}

/// Returns the capacities of a class that are large enough for a claim, or `None` if the driver
/// reports no capacities.
fn sufficient_capacities<'a>(
    storage: &'a StorageCache,
    class: &StorageClass,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<&'a Capacity>> {
    let driver = storage.drivers.get(&class.provisioner)?;
    if driver.spec.storage_capacity != Some(true) {
        return None;
    }

    let size = requested_bytes(claim);
    let capacities = storage
        .capacities
        .values()
        .filter(|capacity| capacity.class == class.name() && capacity.max_volume >= size);
    Some(capacities.collect())
}

/// Returns whether a node matches a term of `allowedTopologies`. An empty term matches no node.
fn is_in_topology(node: &NodeInfo, term: &TopologySelectorTerm) -> bool {
    let expressions = term.match_label_expressions.as_deref().unwrap_or_default();
    !expressions.is_empty()
        && expressions.iter().all(|expression| {
            node.labels
                .get(&expression.key)
                .is_some_and(|value| expression.values.contains(value))
        })
}
