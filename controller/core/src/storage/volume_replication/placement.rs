//! Chooses the node of the replica of a group, and finds what would keep its pods from following.

use std::time::Duration;

use api::component::platform::{ARCHITECTURE_LABEL, ARCHITECTURES, supports};
use api::component::taints::{NO_EXECUTE, NO_SCHEDULE};
use api_typed::component::{label_selector, required_node_affinity, taint, toleration};
use api_typed::container_options::is_time_zone_path;
use api_typed::local_volume::{Space, has_full_allocation, node_of};
use api_typed::node::taints;
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use api_typed::replication::{File, Obstacle, Reason};
use api_typed::storage;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};

use super::group::Group;
use super::nodes::{MAX_VOLUMES, Nodes};
use super::transition::set_replica;
use super::volume::Volume;
use crate::storage::binding::volume_of;

/// Time for which the node of a replica may be lost. A reboot must not cause a full copy.
const LOST_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which a node may fail to take a replica.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(120);
/// Assumed disk usage of a thinly provisioned volume. Only the primary knows the real usage. If the
/// replica turns out not to fit, its node reports the lack of space.
const THIN_BYTES: u64 = 1 << 30;
/// Advice for a move between nodes that cannot replicate.
const WITHOUT_REPLICA: &str =
    "With the annotation orlop.dev/replicate=false, a claim is moved without a replica";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Maximum number of nodes for which a message explains why they cannot take a replica.
const MAX_EXPLAINED_NODES: usize = 3;

/// Returns whether a pod could run on a node. Taints for node conditions are ignored, because they
/// are temporary.
fn can_run(pod: &Pod, node: &Node) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let mut permanent_taints = taints(node).iter().filter(|taint| {
        [NO_SCHEDULE, NO_EXECUTE].contains(&taint.effect.as_str())
            && !api_typed::node::is_condition_taint(&taint.key)
    });
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let tolerates_taints = permanent_taints.all(|node_taint| {
        tolerations
            .iter()
            .any(|entry| toleration(entry).tolerates(&taint(node_taint)))
    });

    let supports_architecture = match (
        pod.annotation(ARCHITECTURES),
        node.label(ARCHITECTURE_LABEL),
    ) {
        (Some(supported), Some(architecture)) => supports(supported, architecture),
        _ => true,
    };

    tolerates_taints
        && supports_architecture
        && required_node_affinity(spec).matches(node.name(), &node.metadata.labels)
}

fn needed_bytes(volume: &Volume) -> u64 {
    let capacity = storage::capacity_bytes(volume.object).unsigned_abs();
    let attributes =
        storage::csi_source(volume.object).and_then(|source| source.volume_attributes.as_ref());
    let is_full = storage::is_block(volume.object) || has_full_allocation(attributes);
    if is_full {
        capacity
    } else {
        capacity.min(THIN_BYTES)
    }
}

/// Moves the replica of a volume to another node, or drops it, unless that could lose data.
fn move_replica(volume: &mut Volume, target: Option<&str>, nodes: &mut Nodes) {
    let current = volume.record.replica.as_deref();
    if current == target {
        return;
    }
    if let Some(current) = current {
        // Without another node, a replica stays for as long as its Node exists.
        if target.is_none() && nodes.get(current).is_some() {
            return;
        }
        // The replica may be the only copy.
        if !volume.is_intact(nodes) {
            return;
        }
    }

    if !volume.record.is_assigned() {
        nodes.assign(&volume.record.primary);
    }
    if let Some(node) = target {
        nodes.assign(node);
    }
    set_replica(&mut volume.record, target);

    let placed = nodes
        .placed_bytes
        .entry(target.unwrap_or_default().to_owned())
        .or_default();
    *placed = placed.saturating_add(needed_bytes(volume));
}

/// Returns a pod that keeps `pod` off a node through required anti-affinity. The `moving` pods do
/// not count, because they leave their current node.
fn conflicting_pod<'a>(
    pod: &Pod,
    node: &Node,
    moving: &[&Pod],
    nodes: &Nodes<'a>,
) -> Option<&'a Pod> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?;
    let rules = affinity.pod_anti_affinity.as_ref()?;
    let terms = rules
        .required_during_scheduling_ignored_during_execution
        .as_ref()?;
    let default_namespaces = [pod.namespace().to_owned()];

    for term in terms {
        let Some(domain) = node.label(&term.topology_key) else {
            continue;
        };
        let selector = label_selector(term.label_selector.as_ref());
        let namespaces = match term.namespaces.as_deref() {
            None | Some([]) => default_namespaces.as_slice(),
            Some(namespaces) => namespaces,
        };

        for namespace in namespaces {
            for candidate in nodes.cache.selected::<Pod>(namespace, &selector) {
                let is_moving = moving.iter().any(|pod| pod.key() == candidate.key());
                let candidate_domain = node_name(candidate)
                    .and_then(|name| nodes.get(name)?.label(&term.topology_key));
                if !is_terminal(candidate) && !is_moving && candidate_domain == Some(domain) {
                    return Some(candidate);
                }
            }
        }
    }
    None
}

/// Returns why a node does not take the replica of a volume.
fn replica_problem(volume: &Volume, node: &str, nodes: &Nodes) -> Option<String> {
    let Some(report) = volume.report(nodes, node) else {
        return Some(format!(
            "that node does not report its replica; it may run an older release. {WITHOUT_REPLICA}"
        ));
    };

    let problem = report.problem?;
    match problem.reason {
        Reason::NoSpace => Some(problem.message),
        Reason::Unsupported => Some(format!("{}. {WITHOUT_REPLICA}", problem.message)),
        _ => None,
    }
}

// === impl Group ===

impl Group<'_> {
    /// Gives all volumes the same replica, and updates their obstacles.
    pub fn place_replica(&mut self, nodes: &mut Nodes) {
        let chosen = self.choose_replica(nodes);
        for volume in &mut self.volumes {
            move_replica(volume, chosen.as_deref().ok(), nodes);
        }

        // Record the most important obstacle to a takeover.
        let conflict = self
            .record()
            .replica
            .as_ref()
            .and_then(|node| self.anti_affinity_conflict(nodes, node));
        let immovable = self
            .immovable_reason(nodes)
            .or(conflict)
            .map(Obstacle::Immovable);
        let unreplicated = self
            .pods()
            .into_iter()
            .find_map(|pod| self.unreplicated_claim(nodes, pod));
        let not_automatic = self.manual_failover_reason().map(Obstacle::NotAutomatic);
        let is_automatic = chosen.is_ok() && immovable.is_none() && not_automatic.is_none();

        for volume in &mut self.volumes {
            let invalid = volume
                .invalid_setting
                .as_ref()
                .map(|error| Obstacle::InvalidSetting(error.to_string()));
            volume.record.obstacle = invalid.or(chosen.clone().err()).or(immovable.clone());
            if volume.record.obstacle.is_none() && volume.wants_automatic {
                volume.record.obstacle.clone_from(&not_automatic);
            }
            volume.record.unreplicated_claim.clone_from(&unreplicated);
            volume.record.is_automatic = is_automatic && volume.wants_automatic;
        }
    }

    /// Returns the node that should have the replica. It refuses a request that cannot be met.
    fn choose_replica(&mut self, nodes: &mut Nodes) -> Result<String, Obstacle> {
        let unassigned = self
            .volumes
            .iter()
            .filter(|volume| !volume.record.is_assigned())
            .count();
        if !nodes.can_assign(&self.record().primary, unassigned)
            && nodes.cache.all::<Node>().count() > 1
        {
            let why = format!(
                "{}: a node has at most {MAX_VOLUMES} replicated volumes",
                self.record().primary
            );
            self.refuse(&why);
            return Err(Obstacle::Unplaced(why));
        }

        // When groups merge, the largest complete replica stays.
        let replicas = self
            .volumes
            .iter()
            .filter_map(|volume| Some((volume, volume.record.replica.as_ref()?)));
        let best = replicas.max_by_key(|(volume, node)| {
            (
                volume.file(nodes, node) == Some(File::Replica),
                storage::capacity_bytes(volume.object),
            )
        });
        let current = best.map(|(_, node)| node.clone());
        let failure = current
            .as_ref()
            .and_then(|node| self.persistent_failure(nodes, node));

        // A requested switchover needs the replica on its destination.
        let is_switchover = self
            .request()
            .is_some_and(|request| request.abandon.is_none());
        if is_switchover && let Some(to) = self.destination().map(str::to_owned) {
            let failure = if current.as_ref() == Some(&to) {
                failure.clone()
            } else {
                None
            };
            match failure
                .or_else(|| self.handover_problem(nodes))
                .or_else(|| self.unfit_reason(nodes, &to).map(str::to_owned))
                .or_else(|| self.anti_affinity_conflict(nodes, &to))
            {
                Some(why) => self.refuse(&why),
                None => return Ok(to),
            }
        }

        let Some(current) = current else {
            return self.best_node(nodes);
        };
        if failure.is_some() {
            nodes
                .timers
                .rejected
                .insert((self.record().group.clone(), current.clone()), nodes.now);
        }
        let Some(node) = nodes.get(&current) else {
            return self.best_node(nodes);
        };

        let should_move = nodes.is_lost_for(&current, LOST_TIMEOUT)
            || failure.is_some()
            || nodes.is_cordoned(&current)
            || !self.pods().iter().all(|pod| can_run(pod, node));
        if !should_move && self.anti_affinity_conflict(nodes, &current).is_none() {
            return Ok(current);
        }

        // A replica that the pods cannot follow still protects the data, so it moves only to a
        // better node.
        match self.best_node(nodes) {
            Ok(best) if should_move || self.anti_affinity_conflict(nodes, &best).is_none() => {
                Ok(best)
            }
            _ => Ok(current),
        }
    }

    /// Returns a sentence about a pod whose required anti-affinity to other pods keeps it off a
    /// node.
    fn anti_affinity_conflict(&self, nodes: &Nodes, name: &str) -> Option<String> {
        let node = nodes.get(name)?;
        let pods = self.pods();
        pods.iter().find_map(|pod| {
            let conflict = conflicting_pod(pod, node, &pods, nodes)?;
            Some(format!(
                "pod {} cannot run on node {name}, because of its anti-affinity to pod {}",
                pod.name(),
                conflict.name()
            ))
        })
    }

    /// Returns why a ready node has failed to take the replica for too long.
    fn persistent_failure(&self, nodes: &mut Nodes, node: &str) -> Option<String> {
        let problem = self
            .volumes
            .iter()
            .find_map(|volume| replica_problem(volume, node, nodes))?;

        let condition = format!("failure/{}/{node}", self.record().group);
        if nodes.is_ready(node) && nodes.has_lasted(condition, FAILURE_TIMEOUT) {
            Some(problem)
        } else {
            None
        }
    }

    /// Returns why the primary cannot hand over its volumes.
    fn handover_problem(&self, nodes: &mut Nodes) -> Option<String> {
        let primary = &self.record().primary;
        let cannot_send = self.volumes.iter().any(|volume| {
            let report = volume.report(nodes, primary);
            report.is_none_or(|report| {
                report.file != File::Volume || (!report.is_current && report.failure().is_some())
            })
        });

        if nodes.is_ready(primary) {
            let condition = format!("source/{}", self.record().group);
            if !cannot_send || !nodes.has_lasted(condition, FAILURE_TIMEOUT) {
                return None;
            }

            let mut problems = self
                .volumes
                .iter()
                .filter_map(|volume| volume.report(nodes, primary)?.problem);
            if let Some(problem) = problems.find(|problem| problem.reason == Reason::Unsupported) {
                return Some(format!(
                    "node {primary} cannot replicate it: {}. {WITHOUT_REPLICA}",
                    problem.message
                ));
            }
        }

        Some(format!(
            "node {primary} is not ready or cannot copy it; `--adopt` uses the replica, and \
             loses the last writes"
        ))
    }

    /// Returns the space that a node would have left with the replica. `None` if that does not fit.
    fn remaining_bytes(&self, nodes: &Nodes, node: &Node) -> Option<u64> {
        let missing = self
            .volumes
            .iter()
            .filter(|volume| volume.record.replica.as_deref() != Some(node.name()));
        if !nodes.can_assign(node.name(), missing.clone().count()) {
            return None;
        }

        let needed = missing.map(needed_bytes).fold(0, u64::saturating_add);
        let placed = nodes.placed_bytes.get(node.name()).copied().unwrap_or(0);
        Space::of(node)?
            .available_bytes
            .saturating_sub(placed)
            .checked_sub(needed)
    }

    /// Returns why a node cannot take the replica.
    fn unfit_reason(&self, nodes: &Nodes, name: &str) -> Option<&'static str> {
        match nodes.get(name) {
            None => Some("the node does not exist"),
            Some(_) if !nodes.is_ready(name) => Some("the node is not ready"),
            Some(_) if nodes.is_cordoned(name) => Some("the node is cordoned"),
            Some(node) if Space::of(node).is_none() => {
                Some("the node has not reported its free space")
            }
            Some(node) if self.remaining_bytes(nodes, node).is_none() => {
                Some("the node has no room")
            }
            Some(node) if !self.pods().iter().all(|pod| can_run(pod, node)) => {
                Some("the pods cannot run on the node")
            }
            Some(_) => None,
        }
    }

    /// Returns the best node for a new replica. The criteria are, in this order: the pods can
    /// follow, the node is in another zone than the primary, and the node has the most free space.
    fn best_node(&self, nodes: &Nodes) -> Result<String, Obstacle> {
        let record = self.record();
        let other_nodes = || {
            nodes
                .cache
                .all::<Node>()
                .filter(|node| node.name() != record.primary)
        };
        let unfit_reason = |name: &str| {
            let has_failed = nodes
                .timers
                .rejected
                .contains_key(&(record.group.clone(), name.to_owned()));
            self.unfit_reason(nodes, name)
                .or(has_failed.then_some("the node has failed to take it"))
        };

        let zone = nodes
            .get(&record.primary)
            .and_then(|node| node.label(ZONE_LABEL));
        let fitting = other_nodes().filter(|node| unfit_reason(node.name()).is_none());
        let best = fitting.max_by_key(|node| {
            let can_follow = self.anti_affinity_conflict(nodes, node.name()).is_none();
            (
                can_follow,
                node.label(ZONE_LABEL) != zone,
                self.remaining_bytes(nodes, node),
            )
        });
        if let Some(node) = best {
            return Ok(node.name().to_owned());
        }

        let mut reasons = Vec::new();
        for node in other_nodes().take(MAX_EXPLAINED_NODES) {
            if let Some(reason) = unfit_reason(node.name()) {
                reasons.push(format!("{}: {reason}", node.name()));
            }
        }
        if reasons.is_empty() {
            Err(Obstacle::SingleNode)
        } else {
            Err(Obstacle::Unplaced(reasons.join("; ")))
        }
    }

    /// Returns a claim of a pod that is on the primary, and does not move with the group.
    fn unreplicated_claim(&self, nodes: &Nodes, pod: &Pod) -> Option<String> {
        let stays = |claim: &PersistentVolumeClaim| {
            volume_of(&nodes.cache, claim).is_some_and(|other| {
                node_of(other) == Some(self.record().primary.as_str())
                    && !self
                        .volumes
                        .iter()
                        .any(|volume| volume.object.name() == other.name())
            })
        };

        let mut claims = storage::pod_claim_keys(pod)
            .filter_map(|key| nodes.cache.get::<PersistentVolumeClaim>(&key));
        // The replacement of the pod gets its own ephemeral volumes.
        claims
            .find(|claim| !claim.is_controlled_by(pod.uid()) && stays(claim))
            .map(|claim| claim.name().to_owned())
    }

    /// Returns why a pod could not follow the volumes to their replica.
    fn immovable_reason(&self, nodes: &Nodes) -> Option<String> {
        let replica = nodes.get(self.record().replica.as_ref()?)?;
        self.pods().into_iter().find_map(|pod| {
            let why = if let Some(claim) = self.unreplicated_claim(nodes, pod) {
                format!("also has the claim {claim}, which has no replica")
            } else if pod
                .spec
                .as_ref()?
                .volumes
                .iter()
                .flatten()
                .filter_map(|volume| volume.host_path.as_ref())
                .any(|source| !is_time_zone_path(&source.path))
            {
                "has a hostPath volume".to_owned()
            } else if !can_run(pod, replica) {
                format!("cannot run on node {}", replica.name())
            } else {
                return None;
            };
            Some(format!("pod {} {why}", pod.name()))
        })
    }

    /// Returns why the group cannot fail over automatically.
    fn manual_failover_reason(&self) -> Option<String> {
        if let Some(manual) = self.volumes.iter().find(|volume| !volume.wants_automatic) {
            let claim = storage::claim_key(manual.object)?;
            return Some(format!(
                "its pods also use the claim {}, whose failover is manual",
                claim.name
            ));
        }

        let pod = self
            .pods()
            .into_iter()
            .find(|pod| api_typed::pod::cannot_be_isolated(pod))?;
        Some(format!(
            "pod {} has hostNetwork or an interface on the LAN, so its node cannot isolate it",
            pod.name()
        ))
    }
}
