//! VolumeBinding: keeps pods on nodes that can reach the volumes of their claims. For an unbound claim with
//! `WaitForFirstConsumer`, the node needs a matching volume, or a provisioner with enough capacity.
//! <https://kubernetes.io/docs/concepts/storage/storage-classes/#volume-binding-mode>

use api_typed::annotations::SAME_NODE_AS;
use api_typed::external_kubelet;
use api_typed::local_volume::{DRIVER, Placement, node_of};
use api_typed::object::{Object, ObjectKey};
use api_typed::shared_volume::{SERVER_LABEL, is_shared, requests_shared};
use api_typed::storage::{
    bound_volume_name, capacity_bytes, check_match, claim_phase, foreign_claim_message, is_available,
    match_rank, requested_bytes, selected_node, volume_name, waits_for_first_consumer,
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

static UNUSABLE_CLAIM: Rule = Rule { resolved_by: ClusterEvents::STORAGE, ..rule("{}") };
static MISSING_VOLUME: Rule =
    rule("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)");
static NODE_AFFINITY: Rule = rule("node(s) didn't match PersistentVolume's node affinity");
static NO_VOLUME: Rule = rule("node(s) didn't find available persistent volumes to bind");
static NO_CAPACITY: Rule = Rule {
    resolved_by: ClusterEvents::STORAGE.with(ClusterEvents::NODE_LABELS).with(ClusterEvents::NODE_CAPACITY),
    ..rule("node(s) did not have enough free storage")
};
static NO_LOCAL_VOLUMES: Rule =
    node_runtime::rule("node(s) had an external kubelet, which lacks local volumes");
static PROVISIONING_FAILED: Rule = rule("node(s) could not provision a volume (see the events of its claim)");

/// Maximum number of claims in [`SAME_NODE_AS`] that count.
const MAX_PEERS: usize = 100;

/// Score of the node that has a shared local volume. It is small, so that replicas still spread.
const SHARED_VOLUME_SCORE: i64 = 20;

/// The plugin.
pub(crate) struct VolumeBinding;

/// Claims of a pod.
#[derive(Default)]
pub(crate) struct PodVolumes<'a> {
    /// Volumes of the bound claims, and of those in [`SAME_NODE_AS`] of the others; `None` for one that does not exist.
    bound: Vec<Option<&'a VolumeInfo>>,
    /// Nodes for which the claims in [`SAME_NODE_AS`] are being provisioned.
    peer_nodes: Vec<&'a str>,
    /// The smallest first, so that it does not take the only volume that is large enough for another claim.
    unbound: Vec<UnboundClaim<'a>>,
}

/// Unbound claim with `WaitForFirstConsumer`.
struct UnboundClaim<'a> {
    claim: &'a PersistentVolumeClaim,
    /// Volumes that satisfy the claim, the best first.
    volumes: Vec<&'a VolumeInfo>,
    /// Class with which a volume can be provisioned.
    class: Option<&'a StorageClass>,
    /// Nodes on which the built-in provisioner can create its volume; `None` if it has not failed yet.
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
        let unusable = pod.claims.iter().find_map(|used| match usable_claim(storage, pod, used) {
            Ok(claim) if is_about_to_be_shared(cluster, claim) => {
                Some(format!("waiting for the volume of persistentvolumeclaim {:?}", claim.name()))
            }
            Ok(claim) if bound_volume_name(claim).is_some() || is_delayed(storage, claim) => None,
            Ok(_) => Some("pod has unbound immediate PersistentVolumeClaims".to_owned()),
            Err(error) => Some(error.to_string()),
        });
        unusable.map(|message| UNUSABLE_CLAIM.violated_for(message))
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> PodVolumes<'a> {
        PodVolumes::of(&cycle.cluster.storage, cycle.pod)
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

    /// Prefers the nodes on which the claims take the smallest part of the storage, and those that need no NFS.
    fn add_scores(
        volumes: &PodVolumes<'_>,
        _: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        let shared = volumes.bound.iter().flatten().filter(|volume| is_shared(&volume.object));
        for name in shared.filter_map(|volume| node_of(&volume.object)) {
            if let Some((total, _)) = totals.iter_mut().zip(nodes).find(|(_, it)| &*it.node.info.name == name)
            {
                *total += SHARED_VOLUME_SCORE;
            }
        }

        if volumes.unbound.is_empty() {
            return;
        }
        for (total, node) in totals.iter_mut().zip(nodes) {
            let assignments = volumes.assign(&node.node.info).unwrap_or_default();
            let used =
                assignments.iter().filter_map(|it| Some(percent(requested_bytes(it.claim), it.capacity?)));
            let (sum, count) =
                used.fold((0, 0), |(sum, count), used| (sum + 100 - used.clamp(0, 100), count + 1));
            *total += Self::WEIGHT * sum / count.max(1);
        }
    }
}

/// Returns a claim of a pod, or the reason why the pod cannot use it.
pub(crate) fn usable_claim<'a>(
    storage: &'a StorageCache,
    pod: &PodInfo,
    used: &ClaimUse,
) -> Result<&'a PersistentVolumeClaim, UnusableClaim> {
    let name = || used.key.name.to_string();
    match storage.claim(&used.key) {
        None if used.is_ephemeral => Err(UnusableClaim::NotCreated(name())),
        None => Err(UnusableClaim::NotFound(name())),
        Some(claim) if claim_phase(claim) == "Lost" => Err(UnusableClaim::Lost {
            claim: name(),
            volume: volume_name(claim).unwrap_or_default().to_owned(),
        }),
        Some(claim) if claim.is_terminating() => Err(UnusableClaim::Terminating(name())),
        Some(claim) if used.is_ephemeral && !claim.is_controlled_by(&pod.uid) => {
            Err(UnusableClaim::Foreign { pod: pod.key.clone(), claim: name() })
        }
        Some(claim) => Ok(claim),
    }
}

/// Returns whether the scheduler decides about the volume of an unbound claim.
fn is_delayed(storage: &StorageCache, claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_none() && storage.class_of(claim).is_some_and(waits_for_first_consumer)
}

/// Returns whether a local volume that other nodes can mount is being created. Further pods wait for it, because they
/// would otherwise all go to its node.
fn is_about_to_be_shared(cluster: &ClusterState, claim: &PersistentVolumeClaim) -> bool {
    let slot = selected_node(claim).and_then(|node| cluster.node(node));
    bound_volume_name(claim).is_none()
        && requests_shared(claim)
        && cluster.storage.class_of(claim).is_some_and(|class| class.provisioner == DRIVER)
        && slot.is_some_and(|slot| slot.info.labels.contains_key(SERVER_LABEL))
}

// === impl PodVolumes ===

impl<'a> PodVolumes<'a> {
    pub(crate) fn of(storage: &'a StorageCache, pod: &PodInfo) -> Self {
        let mut volumes = Self::default();
        for claim in pod.claims.iter().filter_map(|used| storage.claim(&used.key)) {
            match bound_volume_name(claim) {
                Some(name) => volumes.bound.push(storage.volume(name)),
                None => volumes.unbound.push(UnboundClaim::new(storage, claim)),
            }
        }
        volumes.unbound.sort_by_key(|unbound| requested_bytes(unbound.claim));

        let undecided = volumes.unbound.iter().map(|it| it.claim).filter(|it| selected_node(it).is_none());
        let peers = undecided.filter_map(|claim| claim.annotation(SAME_NODE_AS));
        for name in peers.flat_map(|names| names.split(',').take(MAX_PEERS)) {
            let Some(peer) = storage.claim(&ObjectKey::new(pod.key.namespace.clone(), name)) else {
                continue;
            };
            match bound_volume_name(peer) {
                Some(volume) => volumes.bound.push(storage.volume(volume)),
                None => volumes.peer_nodes.extend(selected_node(peer)),
            }
        }
        volumes
    }

    /// Returns how the unbound claims get their volumes on a node, or the rule that the node violates.
    pub(crate) fn assign(&self, node: &NodeInfo) -> Result<Vec<Assignment<'a>>, &'static Rule> {
        let is_reachable = |volume: &VolumeInfo| volume.affinity.matches(&node.name, &node.labels);
        for volume in &self.bound {
            if !is_reachable(volume.ok_or(&MISSING_VOLUME)?) {
                return Err(&NODE_AFFINITY);
            }
        }
        if self.peer_nodes.iter().any(|selected| *selected != &*node.name) {
            return Err(&NO_VOLUME);
        }
        let mut assignments: Vec<Assignment> = Vec::new();
        for unbound in &self.unbound {
            let is_taken = |volume: &VolumeInfo| {
                assignments.iter().filter_map(|it| it.volume).any(|it| std::ptr::eq(it, volume))
            };
            let volume =
                unbound.volumes.iter().copied().find(|volume| is_reachable(volume) && !is_taken(volume));
            let capacity = match volume {
                Some(volume) => Some(capacity_bytes(&volume.object)),
                None => unbound.provision_on(node)?,
            };
            assignments.push(Assignment { claim: unbound.claim, volume, capacity });
        }
        if self.local_fit(&assignments, node) == Fit::No { Err(&NO_CAPACITY) } else { Ok(assignments) }
    }

    /// Returns whether the claims can get their volumes on a node, with space to spare for the new local ones.
    pub(crate) fn certainly_fit(&self, node: &NodeInfo) -> bool {
        self.assign(node).is_ok_and(|assignments| self.local_fit(&assignments, node) == Fit::Yes)
    }

    fn local_fit(&self, assignments: &[Assignment<'a>], node: &NodeInfo) -> Fit {
        let provisioned = self.unbound.iter().zip(assignments).filter(|(_, it)| it.volume.is_none());
        let mut local = provisioned.filter_map(|(it, _)| Some((it.claim, it.local_class()?))).peekable();
        if local.peek().is_none() {
            return Fit::Yes;
        }
        // A new node has not reported its space yet.
        node.local_space.map_or(Fit::Uncertain, |space| local_space::fit(local, space))
    }
}

// === impl UnboundClaim ===

impl<'a> UnboundClaim<'a> {
    fn new(storage: &'a StorageCache, claim: &'a PersistentVolumeClaim) -> Self {
        let satisfies = |volume: &&VolumeInfo| check_match(&volume.object, claim).is_ok();
        // The binder takes the first reserved volume, whatever the scheduler does.
        if let Some(reserved) = storage.reserved_for(claim).find(satisfies) {
            return Self { claim, volumes: vec![reserved], class: None, placement: None, capacities: None };
        }
        let class = storage.class_of(claim).filter(|class| !class.provisioner.starts_with("kubernetes.io/"));
        // Provisioning has begun, and has taken its part of the capacity.
        if selected_node(claim).is_some() {
            return Self { claim, volumes: Vec::new(), class, placement: None, capacities: None };
        }
        let available = storage.with_claim_ref(None).filter(|volume| is_available(&volume.object));
        let mut volumes: Vec<&VolumeInfo> = available.filter(satisfies).collect();
        volumes.sort_by_cached_key(|volume| match_rank(&volume.object));
        let reports_capacity = |class: &&StorageClass| {
            storage
                .drivers
                .get(&class.provisioner)
                .is_some_and(|driver| driver.spec.storage_capacity == Some(true))
        };
        let size = requested_bytes(claim);
        let capacities = class.filter(reports_capacity).map(|class| {
            storage
                .capacities
                .values()
                .filter(|it| it.class == class.name() && it.max_volume >= size)
                .collect()
        });
        Self { claim, volumes, class, placement: Placement::of(claim), capacities }
    }

    /// Returns its class if that has the built-in provisioner, and no node has been asked for the volume yet.
    fn local_class(&self) -> Option<&'a StorageClass> {
        self.class.filter(|class| class.provisioner == DRIVER && selected_node(self.claim).is_none())
    }

    /// Checks that a volume can be provisioned for a node. Returns the free bytes there, if the driver reports them.
    fn provision_on(&self, node: &NodeInfo) -> Result<Option<i64>, &'static Rule> {
        let topologies = self.class.ok_or(&NO_VOLUME)?.allowed_topologies.as_deref().unwrap_or_default();
        if selected_node(self.claim).is_some_and(|selected| selected != &*node.name)
            || !(topologies.is_empty() || topologies.iter().any(|term| is_in_topology(node, term)))
        {
            return Err(&NO_VOLUME);
        }
        if self.local_class().is_some() && node.labels.contains_key(external_kubelet::LABEL) {
            return Err(&NO_LOCAL_VOLUMES);
        }
        if self.placement.as_ref().is_some_and(|placement| !placement.allows(&node.name)) {
            return Err(&PROVISIONING_FAILED);
        }
        if let Some(space) = node.local_space.filter(|_| self.local_class().is_some()) {
            // The request is added, so that the score also orders nodes whose disks are smaller than a thin volume.
            return Ok(Some(requested_bytes(self.claim).saturating_add_unsigned(space.available_bytes)));
        }
        let Some(capacities) = &self.capacities else { return Ok(None) };
        let capacity = capacities.iter().find(|capacity| capacity.nodes.matches(&node.labels));
        capacity.map(|capacity| Some(capacity.free)).ok_or(&NO_CAPACITY)
    }
}

/// An empty term matches no node.
fn is_in_topology(node: &NodeInfo, term: &TopologySelectorTerm) -> bool {
    let expressions = term.match_label_expressions.as_deref().unwrap_or_default();
    !expressions.is_empty()
        && expressions
            .iter()
            .all(|it| node.labels.get(&it.key).is_some_and(|value| it.values.contains(value)))
}
