//! Passes the questions of terminating pods to the heartbeats, and the answers of the servers back.
//!
//! Each server answers for the nodes that it hears. A node may reach only some servers, so the
//! removal of an endpoint is *confirmed* when all servers that currently answer confirm it.

use std::collections::BTreeMap;

use proto::tunnel::ClusterRouting;
use tokio::sync::watch;

/// Channels between the terminating pods and the heartbeats.
#[derive(Clone, Default)]
pub(crate) struct Confirmations {
    /// The heartbeats ask the servers while this channel has a receiver.
    pub(crate) answers: watch::Sender<Answers>,
    /// Each notification causes an additional heartbeat.
    pub(crate) questions: watch::Sender<()>,
}

/// Last answer of each server, by the address of the server.
#[derive(Default)]
pub(crate) struct Answers(BTreeMap<String, ClusterRouting>);

/// Reason why the removal of a pod's endpoints is not confirmed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unconfirmed {
    #[error("the EndpointSlice {0} still lists the pod; check the controllers with `orlop status`")]
    StillListed(String),
    #[error("no server has confirmed the removal of its endpoints; check `orlop status`")]
    NoServer,
    #[error("node {0} has not confirmed the removal of its endpoints; see `orlop why node/{0}`")]
    LateNode(String),
    #[error("the gateway of node {0} still has requests to the pod in flight")]
    RequestsInFlight(String),
}

// === impl Answers ===

impl Answers {
    /// Sets the answer of a server, or removes it. Returns whether the answer has changed.
    pub(crate) fn set(&mut self, server: &str, answer: Option<ClusterRouting>) -> bool {
        if self.0.get(server) == answer.as_ref() {
            return false;
        }
        match answer {
            Some(answer) => self.0.insert(server.to_owned(), answer),
            None => self.0.remove(server),
        };
        true
    }

    /// Checks that no node uses the `addresses`, which left the EndpointSlices up to `revision`.
    ///
    /// # Errors
    /// Names what is missing.
    pub(crate) fn confirm(&self, revision: u64, addresses: &[&str]) -> Result<(), Unconfirmed> {
        let Some(slowest) = self.0.values().min_by_key(|answer| answer.revision) else {
            return Err(Unconfirmed::NoServer);
        };
        if slowest.revision < revision {
            // The answer is empty until the question has reached the server.
            if slowest.slowest_node.is_empty() {
                return Err(Unconfirmed::NoServer);
            }
            return Err(Unconfirmed::LateNode(slowest.slowest_node.clone()));
        }

        for endpoint in self.0.values().flat_map(|answer| &answer.busy_endpoints) {
            if addresses.contains(&endpoint.address.as_str()) {
                return Err(Unconfirmed::RequestsInFlight(endpoint.node.clone()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto::tunnel::BusyEndpoint;

    use super::*;

    #[test]
    fn all_servers_must_confirm_and_a_request_holds_only_its_own_pod() {
        let mut answers = Answers::default();
        assert_eq!(answers.confirm(7, &[]), Err(Unconfirmed::NoServer));

        let answer = ClusterRouting {
            revision: 7,
            slowest_node: "a".into(),
            busy_endpoints: vec![BusyEndpoint {
                address: "10.0.0.1".into(),
                node: "b".into(),
            }],
        };
        answers.set("first", Some(answer));
        answers.set("second", Some(ClusterRouting::default()));
        assert_eq!(answers.confirm(7, &[]), Err(Unconfirmed::NoServer));

        answers.set("second", None);
        assert_eq!(answers.confirm(7, &["10.0.0.2"]), Ok(()));
        assert_eq!(
            answers.confirm(7, &["10.0.0.1"]),
            Err(Unconfirmed::RequestsInFlight("b".into()))
        );
        assert_eq!(
            answers.confirm(8, &[]),
            Err(Unconfirmed::LateNode("a".into()))
        );
    }
}
