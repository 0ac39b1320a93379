//! Follows the requests of users about damaged volumes. [`api_typed::volume_integrity`] defines
//! the terms.

use api_typed::replication::Takeover;
use api_typed::volume_integrity::{Integrity, Requests};
use jiff::Timestamp;

use super::group::Group;
use super::nodes::Nodes;
use super::volume::Volume;

// === impl Volume ===

impl Volume<'_> {
    /// Returns the requests that the nodes must still carry out.
    pub fn pending_requests(&self, nodes: &Nodes) -> Requests {
        // A request is about the copies that the user has seen, so it ends with their primary.
        let (Some(stored), Some(replica)) = (&self.stored, &self.record.replica) else {
            return Requests::default();
        };
        if self.record.takeover.is_some() || stored.primary != self.record.primary {
            return Requests::default();
        }

        let mut requests = Requests::of(self.object);
        let primary = self.integrity(nodes, &self.record.primary);
        let Some(Integrity { answered, .. }) = primary else {
            return requests;
        };
        if answered.check >= requests.check {
            requests.check = None;
        }

        // An agent of an earlier release keeps no earlier state, and never answers.
        let has_replica_resumed = self.report(nodes, replica).is_some_and(|report| {
            report
                .integrity
                .is_none_or(|integrity| integrity.answered.resume >= requests.resume)
        });
        if answered.resume >= requests.resume && has_replica_resumed {
            requests.resume = None;
        }
        requests
    }

    /// Returns whether `node` keeps an earlier state that is not older than `oldest`.
    fn has_earlier_state(&self, nodes: &Nodes, node: &str, oldest: Timestamp) -> bool {
        self.integrity(nodes, node)
            .and_then(|integrity| integrity.earlier_state)
            .is_some_and(|state| state.time >= oldest)
    }

    fn integrity(&self, nodes: &Nodes, node: &str) -> Option<Integrity> {
        self.report(nodes, node)?.integrity
    }
}

// === impl Group ===

impl Group<'_> {
    /// Makes `node` the primary, with the earlier states that are not older than `oldest`. Refuses
    /// the request if the node has no such state.
    pub fn return_to_earlier_state(&mut self, nodes: &Nodes, node: &str, oldest: Timestamp) {
        let has_state = |volume: &Volume| volume.has_earlier_state(nodes, node, oldest);
        if !self.volumes.iter().any(has_state) {
            return self.refuse(&format!(
                "that node no longer keeps the state of {oldest:.0}"
            ));
        }

        if self.volumes.iter().any(|volume| volume.record.is_standby) {
            self.take_over(node, Takeover::Failover);
        } else {
            self.take_over(node, Takeover::Forced);
        }
        for volume in &mut self.volumes {
            volume.record.return_to = Some(oldest);
        }
    }
}
