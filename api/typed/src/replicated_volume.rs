//! What the record of a replicated volume and the reports of its nodes say about its copies.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};

use crate::node::is_node_ready;
use crate::object::Object as _;
use crate::protection::Copies;
use crate::replication::{MoveRequest, Obstacle, Record, Report, SuccessorState};
use crate::storage;
use crate::volume_integrity::Requests;

/// Reason of [`Progress::Waiting`] that each move has for a moment.
pub const NO_ANSWER: &str = "the controller and the nodes have not answered yet";

/// Volume that has a [`Record`], with all nodes of its cluster.
#[derive(Clone, Debug)]
pub struct Replicated<'a> {
    /// The PersistentVolume.
    pub volume: &'a PersistentVolume,
    /// Its record.
    pub record: Record,
    nodes: &'a [Node],
}

/// State of the move of a volume to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The node is the primary, and has the volume.
    Done,
    /// The node gets its replica. That takes as long as the size requires.
    Copying,
    /// The node takes over.
    TakingOver,
    /// Nothing goes on, for this reason.
    Waiting(String),
}

impl<'a> Replicated<'a> {
    /// Returns the state of a volume, if it has a record.
    pub fn of(volume: &'a PersistentVolume, nodes: &'a [Node]) -> Option<Self> {
        Some(Self {
            volume,
            record: Record::of(volume)?,
            nodes,
        })
    }

    /// Returns the states of those volumes that have a record and are bound.
    pub fn all(volumes: &'a [PersistentVolume], nodes: &'a [Node]) -> Vec<Self> {
        let bound = volumes
            .iter()
            .filter(|volume| storage::volume_phase(volume) == "Bound");
        bound.filter_map(|volume| Self::of(volume, nodes)).collect()
    }

    /// Returns `NAMESPACE/NAME` of its claim.
    pub fn claim(&self) -> String {
        storage::claim_key(self.volume)
            .map_or_else(|| self.volume.name().to_owned(), |key| key.to_string())
    }

    /// Returns what its nodes report about its protection.
    pub fn copies(&self) -> Copies<'_> {
        Copies::new(self.volume, &self.record, |name| {
            self.nodes.iter().find(|node| node.name() == name)
        })
    }

    /// Returns the node that is ready and has a complete replica, however old that is.
    pub fn usable_replica(&self) -> Option<&str> {
        let node = self.ready_node(self.record.target()?)?;
        self.record
            .has_usable_replica(node, self.volume.name())
            .then(|| node.name())
    }

    /// Returns whether the node that has the volume is ready, and can use its file.
    pub fn has_source(&self) -> bool {
        let node = self.ready_node(self.record.source());
        node.is_some_and(|node| {
            Report::of(node, self.volume.name()).is_none_or(|report| report.has_usable_volume())
        })
    }

    /// Returns whether the replica has all but the last seconds of writes.
    pub fn is_current(&self) -> bool {
        self.usable_replica().is_some()
            && self
                .report(self.record.source())
                .is_some_and(|report| report.is_current)
    }

    /// Returns the node to which the volume and its pods can move at once, without losing a write.
    pub fn switchover_target(&self) -> Option<&str> {
        let is_movable = !matches!(self.record.obstacle, Some(Obstacle::Immovable(_)));
        let source = self.ready_node(self.record.source())?;
        let target = self.ready_node(self.record.target()?)?;
        (is_movable
            && self
                .record
                .can_switch_over(source, target, self.volume.name()))
        .then(|| target.name())
    }

    /// Returns whether another volume moves together with this one.
    pub fn moves_with(&self, other: &Self) -> bool {
        self.record.group == other.record.group && self.record.source() == other.record.source()
    }

    /// Returns how far the move to the node `to` has come.
    pub fn progress(&self, to: &str) -> Progress {
        let record = &self.record;
        if record.primary == to
            && record.takeover.is_none()
            && MoveRequest::of(self.volume).is_none()
        {
            return Progress::Done;
        }
        if self.ready_node(to).is_none() {
            return Progress::Waiting(format!("node {to} is not ready"));
        }
        if record.takeover.is_some() {
            return Progress::TakingOver;
        }
        // The controller follows a request also if the volume is immovable.
        if let Some(Obstacle::Unplaced(reason)) = &record.obstacle {
            return Progress::Waiting(reason.clone());
        }

        // A problem of the primary can be about the replica that the successor replaces.
        if record.successor.as_deref() == Some(to) {
            return self.successor_progress(to);
        }

        let problem = [to, record.source()]
            .into_iter()
            .find_map(|node| self.report(node)?.failure().cloned());
        let is_receiving = record.target() == Some(to) && self.report(to).is_some();
        match problem {
            Some(problem) => Progress::Waiting(problem.message),
            None if is_receiving && self.has_source() && !self.is_current() => Progress::Copying,
            None => Progress::Waiting(NO_ANSWER.to_owned()),
        }
    }

    /// Returns whether the replica may have the only good copy of some blocks.
    pub fn depends_on_replica(&self) -> bool {
        let source = self.record.source();
        self.report(source)
            .and_then(|report| report.integrity)
            .is_some_and(|integrity| integrity.depends_on_replica(source))
    }

    fn successor_progress(&self, successor: &str) -> Progress {
        let primary = &self.record.primary;
        let (Some(sender), Some(receiver)) = (self.report(primary), self.report(successor)) else {
            return Progress::Waiting(NO_ANSWER.to_owned());
        };
        if let Some(problem) = receiver.failure() {
            return Progress::Waiting(problem.message.clone());
        }

        if self.depends_on_replica() {
            return Progress::Waiting(format!(
                "its copy on node {primary} may be damaged, so the replica stays; see `orlop status`"
            ));
        }

        let is_checking = Requests::of(self.volume).check.is_some();
        match sender.successor {
            Some(SuccessorState::Current) if is_checking => Progress::Copying,
            Some(SuccessorState::Copying) => Progress::Copying,
            Some(SuccessorState::Failing) => Progress::Waiting(format!(
                "node {primary} cannot copy it to node {successor}; its log says why"
            )),
            Some(SuccessorState::Current) | None => Progress::Waiting(NO_ANSWER.to_owned()),
        }
    }

    fn ready_node(&self, name: &str) -> Option<&'a Node> {
        self.nodes
            .iter()
            .find(|node| node.name() == name && is_node_ready(node))
    }

    /// Returns the report of a node that is ready, if it is about the present epoch.
    fn report(&self, node: &str) -> Option<Report> {
        self.record
            .report(self.ready_node(node)?, self.volume.name())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::replication::{RECORD, REPORT_PREFIX};

    fn node(name: &str, ready: &str, report: Value) -> Node {
        let annotations = json!({format!("{REPORT_PREFIX}v"): report.to_string()});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        from_value(
            json!({"metadata": {"name": name, "annotations": annotations}, "status": status}),
        )
        .unwrap()
    }

    #[test]
    fn replica_counts_only_if_it_is_complete_and_reported_for_the_epoch() {
        let record = json!({"epoch": 2, "primary": "a", "replica": "b"}).to_string();
        let volume =
            from_value(json!({"metadata": {"name": "v", "annotations": {RECORD: record}}}))
                .unwrap();
        let check = |ready: &str, replica: Value| {
            let primary = json!({"epoch": 2, "file": "Volume", "isCurrent": true});
            let nodes = [node("a", ready, primary), node("b", "True", replica)];
            let state = Replicated::of(&volume, &nodes).unwrap();
            assert_eq!(state.progress("a"), Progress::Done);
            let is_copying = state.progress("b") == Progress::Copying;
            [
                state.usable_replica().is_some(),
                state.switchover_target().is_some(),
                is_copying,
            ]
        };

        assert_eq!(
            check("True", json!({"epoch": 2, "file": "Replica"})),
            [true, true, false]
        );
        assert_eq!(
            check("Unknown", json!({"epoch": 2, "file": "Replica"})),
            [true, false, false]
        );
        assert_eq!(
            check("True", json!({"epoch": 2, "file": "Partial"})),
            [false, false, true]
        );
        assert_eq!(
            check("Unknown", json!({"epoch": 2, "file": "Partial"})),
            [false; 3]
        );
        assert_eq!(
            check("True", json!({"epoch": 1, "file": "Replica"})),
            [false; 3]
        );
    }
}
