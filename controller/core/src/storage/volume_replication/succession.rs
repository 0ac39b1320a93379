//! Moves the replicas of a group to the node that was chosen for them.
//!
//! A complete replica keeps its role until its successor is current, so a failover is possible
//! throughout. An incomplete replica protects nothing, and is replaced at once.
//!
//! The successor gets the blocks of the primary, and only the replica can tell whether these are
//! damaged. So both copies are checked meanwhile, and the replica stays while there is a doubt.

use api_typed::object::Object as _;
use api_typed::replication::{File, Report, SuccessorState};
use api_typed::volume_integrity::Requests;

use super::group::Group;
use super::nodes::Nodes;
use super::transition::{set_replica, set_successor};
use super::volume::Volume;

// === impl Volume ===

impl Volume<'_> {
    /// Returns whether the node of the replica has last reported a complete copy. The epoch does
    /// not matter, so that the answer stays the same while that node is slow or away.
    pub fn has_complete_replica(&self, nodes: &Nodes) -> bool {
        let node = self
            .record
            .replica
            .as_ref()
            .and_then(|name| nodes.get(name));
        node.and_then(|node| Report::of(node, self.object.name()))
            .is_some_and(|report| report.file == File::Replica)
    }

    /// Returns whether a node is the replica or its successor.
    pub fn is_copied_to(&self, node: &str) -> bool {
        self.record.replica.as_deref() == Some(node)
            || self.record.successor.as_deref() == Some(node)
    }

    /// Returns the number of the check to request, if this reconcile has named a successor.
    pub fn check_for_successor(&self, nodes: &Nodes) -> Option<u64> {
        let record = &self.record;
        let is_new =
            record.successor.is_some() && self.stored.as_ref()?.successor != record.successor;
        if !is_new || !nodes.is_ready(record.replica.as_ref()?) {
            return None;
        }

        let integrity = Report::of(nodes.get(&record.primary)?, self.object.name())?.integrity?;
        let highest = Requests::of(self.object)
            .check
            .max(integrity.answered.check);
        Some(highest.unwrap_or(0).saturating_add(1))
    }

    /// Returns whether `node` is the successor, and may take the place of the replica.
    fn can_succeed(&self, nodes: &Nodes, node: &str) -> bool {
        if self.record.successor.as_deref() != Some(node) || !self.is_intact(nodes) {
            return false;
        }
        let Some(report) = self.report(nodes, &self.record.primary) else {
            return false;
        };

        let is_suspect = report
            .integrity
            .is_some_and(|integrity| integrity.depends_on_replica(&self.record.primary));
        if is_suspect {
            return false;
        }

        match report.successor {
            Some(state) => {
                state == SuccessorState::Current
                    && self.pending_requests(nodes).check.is_none()
                    && nodes.is_ready(node)
                    && self.file(nodes, node) == Some(File::Replica)
            }
            // An agent of an earlier release sends only to the replica.
            None => true,
        }
    }

    /// Starts the copy to `target`, and ends a copy to any other successor.
    fn copy_to(&mut self, nodes: &mut Nodes, target: Option<&str>) {
        // The replica may be the only copy, and a new epoch would end its standby.
        let replica = self.record.replica.as_deref();
        if replica.is_some() && !self.is_intact(nodes) {
            return;
        }

        // Without another node, a replica stays for as long as its Node exists.
        let has_node = replica.is_some_and(|name| nodes.get(name).is_some());
        if replica == target || (target.is_none() && has_node) {
            return set_successor(&mut self.record, None);
        }

        if !self.record.is_assigned() {
            nodes.assign(&self.record.primary);
        }
        if let Some(node) = target
            && !self.is_copied_to(node)
        {
            nodes.assign(node);
            let placed = nodes.placed_bytes.entry(node.to_owned()).or_default();
            *placed = placed.saturating_add(self.needed_bytes());
        }

        if self.has_complete_replica(nodes) {
            set_successor(&mut self.record, target);
        } else {
            set_replica(&mut self.record, target);
        }
    }
}

// === impl Group ===

impl Group<'_> {
    /// Takes the next step towards replicas on `target`. `None` means that no node can take them.
    pub fn move_replicas(&mut self, nodes: &mut Nodes, target: Option<&str>) {
        for volume in &mut self.volumes {
            volume.copy_to(nodes, target);
        }

        // A failover needs all replicas on one node, so they change their node together.
        let Some(node) = target else { return };
        let is_complete = self.volumes.iter().all(|volume| {
            volume.record.replica.as_deref() == target || volume.can_succeed(nodes, node)
        });
        if is_complete {
            for volume in &mut self.volumes {
                set_replica(&mut volume.record, target);
            }
        }
    }
}
