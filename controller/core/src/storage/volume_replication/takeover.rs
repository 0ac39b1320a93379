//! Decides when the primary of a group changes.
//!
//! In a switchover, the previous primary (the *source*) copies its last writes and turns its file
//! into a replica. The volume is then *released* to the new primary. If the copy fails, the volume
//! is *given back*: released to the source instead. A takeover ends when the primary reports that
//! it has all volumes of the group.
//!
//! The records of a group are written separately, so each step first completes a previous step
//! that reached only some of them.

use std::time::Duration;

use api::component::disruption::DISRUPTION_TARGET;
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::replication::{Fence, File, Obstacle, Takeover};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::failover::recall_lease;
use super::group::Group;
use super::nodes::Nodes;
use super::transition::{observe_fence, set_primary};
use super::volume::Volume;

/// Time for which a node may fail to do its part in a takeover.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the precedence of a takeover. A takeover only replaces one of lower precedence.
fn precedence(takeover: Option<Takeover>) -> u8 {
    match takeover {
        None => 0,
        Some(Takeover::Switchover) => 1,
        Some(Takeover::Released) => 2,
        Some(Takeover::Failover | Takeover::Forced) => 3,
    }
}

// === impl Group ===

impl Group<'_> {
    /// Takes the next step with the records of all volumes.
    pub fn advance(&mut self, nodes: &mut Nodes, now: Timestamp) {
        // A new group name must be stored first: after a crash, only that name tells which volumes
        // must follow a takeover.
        let is_renamed = |volume: &Volume| {
            volume
                .stored
                .as_ref()
                .is_none_or(|stored| stored.group != volume.record.group)
        };
        if self.volumes.iter().any(is_renamed)
            || self.finish_interrupted_step(nodes)
            || self.handle_abandon_request(nodes)
        {
            return;
        }

        if self
            .volumes
            .iter()
            .any(|volume| volume.record.takeover.is_some())
        {
            return self.continue_takeover(nodes);
        }
        if self.fail_over_if_due(nodes, now) {
            return;
        }

        self.place_replica(nodes);
        let is_verified = self.verify_replicas(nodes, now);
        if is_verified && let Some(target) = self.switchover_target(nodes) {
            return self.take_over(&target, Takeover::Switchover);
        }

        for volume in &mut self.volumes {
            // A request to move to the current primary is fulfilled.
            volume.request.take_if(|request| {
                request.to == volume.record.primary && request.abandon.is_none()
            });

            // Deleting the primary's Node does not end its promise to fence itself.
            if nodes.get(&volume.record.primary).is_some() {
                let fence = volume
                    .report(nodes, &volume.record.primary)
                    .map_or(Fence::Off, |report| report.fence);
                observe_fence(&mut volume.record, fence);
            }
        }
    }

    pub(super) fn take_over(&mut self, node: &str, takeover: Takeover) {
        for volume in &mut self.volumes {
            set_primary(&mut volume.record, node, Some(takeover));
        }
    }

    /// Repeats a takeover for the volumes whose write has failed. Returns whether there are any.
    fn finish_interrupted_step(&mut self, nodes: &Nodes) -> bool {
        // With a stale cache, one volume can be given back while another volume is released. The
        // release wins, because its node may have acted on it. It is recognized by having a report
        // for its epoch.
        let leading = self.volumes.iter().max_by_key(|volume| {
            (
                precedence(volume.record.takeover),
                volume.report(nodes, &volume.record.primary).is_some(),
            )
        });
        let Some(leading) = leading.map(|volume| volume.record.clone()) else {
            return false;
        };

        let mut is_interrupted = false;
        for volume in &mut self.volumes {
            let has_previous = leading.takeover == Some(Takeover::Forced)
                && volume.has_previous_replica(nodes, &leading.primary);
            let record = &mut volume.record;
            let can_follow = has_previous
                || record.replica.as_ref() == Some(&leading.primary)
                || (record.primary == leading.primary && record.takeover.is_some());
            let is_given_back = record.takeover == Some(Takeover::Released)
                && record.takeover == leading.takeover
                && record.primary != leading.primary;
            if can_follow
                && (is_given_back || precedence(record.takeover) < precedence(leading.takeover))
            {
                set_primary(record, &leading.primary, leading.takeover);
                is_interrupted = true;
            }
        }
        is_interrupted
    }

    /// Returns whether a node is ready and has the data of every volume: one of these `files` as
    /// the primary or replica, or else a previous replica.
    pub fn has_files(&self, nodes: &Nodes, node: &str, files: &[File]) -> bool {
        nodes.is_ready(node)
            && self.volumes.iter().all(|volume| {
                let has_role =
                    volume.record.primary == node || volume.record.replica.as_deref() == Some(node);
                let has_file = volume
                    .file(nodes, node)
                    .is_some_and(|file| files.contains(&file));
                if has_role && has_file {
                    return true;
                }

                // A previous replica does not know the leases that a standby has granted, so it
                // only counts without a standby.
                !volume.record.is_standby && volume.has_previous_replica(nodes, node)
            })
    }

    /// Handles a request that gives up the last writes. Returns whether it has changed anything.
    fn handle_abandon_request(&mut self, nodes: &mut Nodes) -> bool {
        let Some(request) = self.request().cloned() else {
            return false;
        };
        let Some(abandoned) = request.abandon else {
            return false;
        };

        let record = self.record().clone();
        let to = request.to.as_str();
        let is_switchover = record.takeover == Some(Takeover::Switchover);
        let is_outdated = abandoned != record.primary && abandoned != record.source();

        if to == record.primary && record.takeover.is_some() && (is_outdated || !is_switchover) {
            // The requested takeover is already in progress.
            return false;
        } else if to == record.primary
            && (is_outdated || self.volumes.iter().all(|volume| volume.is_intact(nodes)))
        {
            // The volumes are already where the request wants them.
            for volume in &mut self.volumes {
                volume.request.take_if(|request| request.to == to);
            }
        } else if is_outdated {
            self.refuse(&format!(
                "node {} has become its primary since the request",
                record.primary
            ));
        } else if !self.has_files(nodes, to, &[File::Replica, File::Volume]) {
            // A report for a new epoch takes a moment.
            let awaits_report = self.volumes.iter().any(|volume| {
                volume.record.nodes().any(|node| node == to) && volume.file(nodes, to).is_none()
            });
            if awaits_report
                && !nodes.has_lasted(format!("abandon/{}", record.group), TAKEOVER_TIMEOUT)
            {
                return false;
            }
            self.refuse(
                "that node is not ready, or has no complete replica of each volume that its pods \
                 use",
            );
        } else if is_switchover && to == record.source() {
            self.take_over(to, Takeover::Released);
        } else if self.volumes.iter().any(|volume| volume.record.is_standby) {
            self.take_over(to, Takeover::Failover);
        } else {
            self.take_over(to, Takeover::Forced);
        }
        true
    }

    /// Releases or gives back the volumes of a switchover, or ends another takeover.
    fn continue_takeover(&mut self, nodes: &mut Nodes) {
        let record = self.record().clone();
        let target = record.primary.as_str();
        if record.takeover != Some(Takeover::Switchover) {
            for volume in &mut self.volumes {
                recall_lease(volume, nodes);
            }
            if self
                .volumes
                .iter()
                .all(|volume| volume.file(nodes, target) == Some(File::Volume))
            {
                for volume in &mut self.volumes {
                    end_takeover(volume, nodes);
                }
            }
            return;
        }

        let source = record.source();
        let is_released = self
            .volumes
            .iter()
            .all(|volume| volume.file(nodes, source) == Some(File::Replica));
        if is_released && self.has_files(nodes, target, &[File::Replica]) {
            return self.take_over(target, Takeover::Released);
        }

        // Give the volumes back if the switchover cannot finish.
        let lacks_replica = |volume: &Volume| {
            volume
                .file(nodes, target)
                .is_some_and(|file| file != File::Replica)
        };
        let has_failed = !nodes.is_ready(target) || self.volumes.iter().any(lacks_replica);
        let is_stuck = self.volumes.iter().any(|volume| {
            volume
                .report(nodes, target)
                .is_none_or(|report| report.failure().is_some())
                || volume
                    .report(nodes, source)
                    .is_some_and(|report| report.failure().is_some())
        });
        let condition = format!("switchover/{}", record.group);
        if has_failed || (is_stuck && nodes.has_lasted(condition, TAKEOVER_TIMEOUT)) {
            self.refuse(&format!(
                "the last writes could not be copied, so it stays on node {source}"
            ));
            self.take_over(source, Takeover::Released);
        }
    }

    /// Returns the node of the replica, if a user or a drain moves the volumes there, and nothing
    /// would be lost.
    fn switchover_target(&self, nodes: &Nodes) -> Option<String> {
        let record = self.record();
        let target = record.replica.as_ref()?;
        let is_wanted = match self.request() {
            Some(request) => request.to == *target && request.abandon.is_none(),
            None => self.is_drained(nodes),
        };

        let source = nodes.get(&record.primary)?;
        let replica = nodes.get(target)?;
        let is_possible = |volume: &Volume| {
            volume
                .record
                .can_switch_over(source, replica, volume.object.name())
        };
        if is_wanted && self.volumes.iter().all(is_possible) {
            Some(target.clone())
        } else {
            None
        }
    }

    /// Returns whether the pods are leaving a cordoned primary, and can follow the volumes.
    fn is_drained(&self, nodes: &Nodes) -> bool {
        let pods = self.pods();
        let is_leaving = |pod: &Pod| {
            node_name(pod).is_none()
                || (pod.is_terminating() && pod.true_condition(DISRUPTION_TARGET).is_some())
        };
        let is_immovable = self
            .volumes
            .iter()
            .any(|volume| matches!(volume.record.obstacle, Some(Obstacle::Immovable(_))));
        if !nodes.is_cordoned(&self.record().primary) || is_immovable {
            return false;
        }

        // The move deletes the remaining pods, and nothing would replace a pod without a
        // controller.
        let can_replace_all = pods
            .iter()
            .all(|pod| is_leaving(pod) || pod.controller().is_some());
        can_replace_all && pods.iter().any(|pod| is_leaving(pod))
    }
}

/// Records that the primary has the volume.
fn end_takeover(volume: &mut Volume, nodes: &Nodes) {
    let promoted_cut = volume
        .report(nodes, &volume.record.primary)
        .and_then(|report| report.promoted_cut);
    volume.record.is_lease_revoked = false;
    let has_lost_writes = matches!(
        volume.record.takeover.take(),
        Some(Takeover::Failover | Takeover::Forced)
    );
    if has_lost_writes && let Some(failover) = &mut volume.record.last_failover {
        failover.lost_since = promoted_cut;
    }

    volume
        .request
        .take_if(|request| request.to == volume.record.primary);
}
