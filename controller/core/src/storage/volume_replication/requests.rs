//! Decides when the requests of users about damaged volumes end. [`api_typed::volume_integrity`]
//! defines the terms.

use api_typed::replication::Record;
use api_typed::volume_integrity::Requests;

use super::nodes::Nodes;
use super::volume::Volume;

impl Volume<'_> {
    /// Returns the requests that the primary must still carry out.
    pub fn pending_requests(&self, nodes: &Nodes) -> Requests {
        // A request is about the copy that the user has seen, so it ends with its primary.
        let has_same_primary = self
            .stored
            .as_ref()
            .is_some_and(|stored| stored.primary == self.record.primary);
        if !has_same_primary || self.record.takeover.is_some() {
            return Requests::default();
        }

        let report = self.report(nodes, &self.record.primary);
        let answered = match report.and_then(|report| report.integrity) {
            Some(integrity) => integrity.answered,
            None => Requests::default(),
        };
        let mut requests = Requests::of(self.object);
        let verification = self.stored.as_ref().and_then(Record::running_check);
        requests.check = requests.check.max(verification);
        if answered.check >= requests.check || self.record.replica.is_none() {
            requests.check = None;
        }
        if answered.resume >= requests.resume {
            requests.resume = None;
        }
        requests
    }
}
