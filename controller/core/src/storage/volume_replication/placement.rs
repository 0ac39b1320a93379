//! Chooses the node of the replica of a group, and finds what would keep its pods from following.
//!
//! Moving a replica costs a full copy. So a replica stays on a node that is cordoned or reboots. It
//! leaves a node that cannot keep it, and a node on which the pods do not fit if they fit elsewhere.

use std::cmp::Reverse;
use std::time::Duration;

use api_typed::container_options::is_time_zone_path;
use api_typed::local_volume::{Space, node_of};
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::replication::{File, Obstacle, Reason, SuccessorState};
use api_typed::shared_volume::{has_nfs, is_shared};
use api_typed::storage;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};

use super::fit::{Cause, describe, pod_phrase};
use super::group::Group;
use super::nodes::{MAX_VOLUMES, Nodes};
use super::volume::Volume;
use crate::storage::binding::volume_of;

/// Time for which the node of a replica may be lost. A reboot must not cause a full copy.
const LOST_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which a node may fail to take a replica.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which the pods may not fit on the node of their replica. A rollout or a short Job must
/// not cause a full copy.
const MISFIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces [`MISFIT_TIMEOUT`] after a recent copy for that reason, so that a replica does not
/// follow a load that comes and goes.
const REPEATED_MISFIT_TIMEOUT: Duration = Duration::from_secs(600);
/// Advice for a move between nodes that cannot replicate.
const WITHOUT_REPLICA: &str =
    "With the annotation orlop.dev/replicate=false, a claim is moved without a replica";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Maximum number of nodes for which a message explains why they cannot take a replica.
const MAX_EXPLAINED_NODES: usize = 3;

/// Returns why a node does not take the replica of a volume.
fn replica_problem(volume: &Volume, node: &str, nodes: &Nodes) -> Option<String> {
    let Some(report) = volume.report(nodes, node) else {
        return Some(format!(
            "that node does not report its replica; it may run an older release. {WITHOUT_REPLICA}"
        ));
    };

    let Some(problem) = report.problem else {
        let primary = &volume.record.primary;
        let is_failing = volume.record.successor.as_deref() == Some(node)
            && volume.report(nodes, primary)?.successor == Some(SuccessorState::Failing);
        return is_failing
            .then(|| format!("node {primary} cannot copy it there; its log says why"));
    };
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
        self.move_replicas(nodes, chosen.as_deref().ok());

        // Record the most important obstacle to a takeover.
        let tie = self.immovable_reason(nodes);
        let is_tied = tie.is_some();
        let immovable = tie
            .or_else(|| self.claim_room(nodes))
            .map(Obstacle::Immovable);
        let pods_fit = immovable.is_none();
        let unreplicated = self
            .pods()
            .into_iter()
            .find_map(|pod| self.unreplicated_claim(nodes, pod));
        let not_automatic = self.manual_failover_reason().map(Obstacle::NotAutomatic);
        let is_automatic = chosen.is_ok() && !is_tied && not_automatic.is_none();

        for volume in &mut self.volumes {
            let invalid = volume
                .invalid_setting
                .as_ref()
                .map(|error| Obstacle::InvalidSetting(error.to_string()));
            volume.record.obstacle = invalid.or(chosen.clone().err()).or(immovable.clone());
            if volume.record.obstacle.is_none() && volume.wants_automatic {
                volume.record.obstacle.clone_from(&not_automatic);
            }
            volume.record.is_tied = is_tied;
            volume.record.unreplicated_claim.clone_from(&unreplicated);

            // When the primary fails, its other pods can take the room for a while. That must not
            // end the standby, which a lost primary could not renew.
            let is_retained = volume.record.is_automatic && !volume.is_intact(nodes);
            volume.record.is_automatic =
                is_automatic && volume.wants_automatic && (pods_fit || is_retained);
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

        // A requested switchover needs the replica on its destination.
        let is_switchover = self
            .request()
            .is_some_and(|request| request.abandon.is_none());
        if is_switchover && let Some(to) = self.destination().map(str::to_owned) {
            match self
                .persistent_failure(nodes, &to)
                .or_else(|| self.handover_problem(nodes))
                .or_else(|| self.unfit_reason(nodes, &to).map(str::to_owned))
                .or_else(|| Some(describe(&self.misfit(nodes, &to, Cause::Request)?, &to)))
            {
                Some(why) => self.refuse(&why),
                None => return Ok(to),
            }
        }

        let Some(current) = self.current_replica(nodes) else {
            return self.best_node(nodes);
        };
        Ok(self.replacement(nodes, &current).unwrap_or(current))
    }

    /// Returns the existing node that counts as the replica of the whole group.
    fn current_replica(&self, nodes: &Nodes) -> Option<String> {
        let replicas = self
            .volumes
            .iter()
            .filter_map(|volume| Some((volume, volume.record.replica.as_ref()?)))
            .filter(|(_, node)| nodes.get(node).is_some());

        // When groups merge, the largest complete replica stays, unless the volumes are already
        // on their way to another node.
        let best = replicas.max_by_key(|(volume, node)| {
            (
                self.volumes.iter().all(|other| other.is_copied_to(node)),
                volume.has_complete_replica(nodes),
                storage::capacity_bytes(volume.object),
            )
        });
        best.map(|(_, node)| node.clone())
    }

    /// Returns the node to which the replica should move from the node `current`, if any.
    fn replacement(&self, nodes: &mut Nodes, current: &str) -> Option<String> {
        let record = self.record();
        let is_stranded = nodes.is_cordoned(&record.primary)
            && self.pods().iter().any(|pod| node_name(pod).is_none());
        let must_leave =
            self.cannot_keep_replica(nodes, current) || (is_stranded && nodes.is_cordoned(current));
        let pods_fit = self.fits_on(nodes, current);

        // A copy that has begun goes on for as long as its reason lasts. That does not depend on
        // the timers for `current`, which begin again with a new leader.
        let successor = self
            .volumes
            .iter()
            .find_map(|volume| volume.record.successor.as_deref());
        if let Some(successor) = successor
            && successor != current
            && !self.cannot_keep_replica(nodes, successor)
        {
            let is_ailing = !nodes.is_ready(current) || self.problem_of(nodes, current).is_some();
            let condition = format!("misfit/{}/{successor}", record.group);
            let is_futile =
                !self.fits_on(nodes, successor) && nodes.has_lasted(condition, MISFIT_TIMEOUT);
            if must_leave || is_ailing || (!pods_fit && !is_futile) {
                return Some(successor.to_owned());
            }
        }

        if pods_fit && !must_leave {
            return None;
        }
        let best = self.best_node(nodes).ok()?;
        if must_leave {
            return Some(best);
        }

        // A replica that the pods cannot follow still protects the data, so it moves only to a
        // better node.
        if !self.fits_on(nodes, &best) {
            return None;
        }
        let timeout = if nodes.timers.relocated.contains_key(&record.group) {
            REPEATED_MISFIT_TIMEOUT
        } else {
            MISFIT_TIMEOUT
        };
        let condition = format!("misfit/{}/{current}", record.group);
        (is_stranded || nodes.has_lasted(condition, timeout)).then_some(best)
    }

    /// Returns whether a node is gone, is being removed, or has been lost or failing for too long.
    fn cannot_keep_replica(&self, nodes: &mut Nodes, node: &str) -> bool {
        if self.persistent_failure(nodes, node).is_some() {
            let key = (self.record().group.clone(), node.to_owned());
            nodes.timers.rejected.insert(key, nodes.now);
            return true;
        }
        nodes.get(node).is_none() || nodes.is_leaving(node) || nodes.is_lost_for(node, LOST_TIMEOUT)
    }

    fn fits_on(&self, nodes: &Nodes, node: &str) -> bool {
        self.misfit(nodes, node, Cause::Outage).is_none()
    }

    /// Reserves room for the pods on the node of the replica. Returns why they do not fit there.
    fn claim_room(&self, nodes: &mut Nodes) -> Option<String> {
        let record = self.record();
        let replica = nodes.get(record.replica.as_ref()?)?.name();
        let misfit = self.misfit(nodes, replica, Cause::Outage);
        if misfit.is_none() {
            self.reserve_room(nodes, replica);
        } else if let Some(successor) = &record.successor {
            self.reserve_room(nodes, successor);
            nodes
                .timers
                .relocated
                .insert(record.group.clone(), nodes.now);
        }
        Some(describe(&misfit?, replica))
    }

    /// Returns why a node does not take the copies that are assigned to it.
    fn problem_of(&self, nodes: &Nodes, node: &str) -> Option<String> {
        self.volumes
            .iter()
            .filter(|volume| volume.is_copied_to(node))
            .find_map(|volume| replica_problem(volume, node, nodes))
    }

    /// Returns why a ready node has failed to take the replica for too long.
    fn persistent_failure(&self, nodes: &mut Nodes, node: &str) -> Option<String> {
        let problem = self.problem_of(nodes, node)?;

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

        let is_unusable = self.volumes.iter().any(|volume| {
            volume
                .report(nodes, primary)
                .is_some_and(|report| report.unusable.is_some())
        });
        if nodes.is_ready(primary) && !is_unusable {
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
            .filter(|volume| !volume.is_copied_to(node.name()));
        if !nodes.can_assign(node.name(), missing.clone().count()) {
            return None;
        }

        let needed = missing
            .map(Volume::needed_bytes)
            .fold(0, u64::saturating_add);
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
            Some(_) => None,
        }
    }

    /// Returns the best node for a new replica. The criteria are, in this order: the pods fit, the
    /// node already has a copy, it can serve shared volumes, it is in another zone than the primary,
    /// and it has the most space.
    fn best_node(&self, nodes: &Nodes) -> Result<String, Obstacle> {
        let record = self.record();
        let zone = nodes
            .get(&record.primary)
            .and_then(|node| node.label(ZONE_LABEL));
        let needs_nfs = self.volumes.iter().any(|volume| is_shared(volume.object));
        let mut candidates: Vec<_> = nodes.cache.all::<Node>().collect();
        candidates.retain(|node| node.name() != record.primary);
        candidates.sort_by_cached_key(|node| {
            Reverse((
                self.volumes
                    .iter()
                    .any(|volume| volume.is_copied_to(node.name())),
                needs_nfs && has_nfs(node),
                node.label(ZONE_LABEL) != zone,
                self.remaining_bytes(nodes, node),
                node.key(),
            ))
        });

        let mut crowded = None;
        let mut reasons = Vec::new();
        for name in candidates.iter().map(|node| node.name()) {
            let key = (record.group.clone(), name.to_owned());
            if let Some(reason) = self.unfit_reason(nodes, name) {
                reasons.push(format!("{name}: {reason}"));
            } else if nodes.timers.rejected.contains_key(&key) {
                reasons.push(format!("{name}: the node has failed to take it"));
            } else {
                match self.misfit(nodes, name, Cause::Outage) {
                    None => return Ok(name.to_owned()),
                    Some(misfit) if misfit.is_excluded => {
                        reasons.push(format!("{name}: the pods cannot run on the node"));
                    }
                    Some(_) => crowded = crowded.or(Some(name)),
                }
            }
        }

        // A copy on a node without room for the pods is better than no copy.
        if let Some(name) = crowded {
            return Ok(name.to_owned());
        }
        reasons.sort();
        reasons.truncate(MAX_EXPLAINED_NODES);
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

    /// Returns why the group could not move to its replica, however much room that node has.
    fn immovable_reason(&self, nodes: &Nodes) -> Option<String> {
        let replica = self.record().replica.as_ref()?;
        for volume in &self.volumes {
            if let Some(other) = &volume.record.replica
                && other != replica
            {
                return Some(format!(
                    "the volumes that its pods use still have their replicas on two nodes, \
                     {replica} and {other}"
                ));
            }
        }

        let mut pods = self.pods();
        pods.extend(self.template_pods());
        pods.into_iter().find_map(|pod| {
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
            } else {
                return None;
            };
            Some(format!("{} {why}", pod_phrase(pod.name())))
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
