//! Decides whether a node works now. Its condition `Ready` alone can be out of date.

use api::time::human_duration;
use jiff::SignedDuration;
use serde_json::Value;

use super::fields::{self, condition_with, time_at};
use super::observation::{Cause, NODE_LEASES, Observation};
use super::report::{Finding, Health};

/// Age above which a heartbeat is missing. Agents send one per second.
pub const MAX_HEARTBEAT_AGE: SignedDuration = SignedDuration::from_secs(5);
/// Maximum age of the Lease of a node that sends no heartbeats. Such kubelets renew it every 10 seconds.
const MAX_LEASE_AGE: SignedDuration = SignedDuration::from_secs(25);

/// Returns the age of the last heartbeat that the responding server has received from a node.
pub fn heartbeat_age(observation: &Observation, node: &str) -> Option<SignedDuration> {
    let heartbeat = observation.server.heartbeats.as_ref().ok()?.get(node)?;
    Some(SignedDuration::from_millis(heartbeat.age_millis.try_into().unwrap_or(i64::MAX)))
}

/// Returns why a node does not count as ready; `None` if it does.
pub fn check(observation: &Observation, node: &Value) -> Option<Finding> {
    let name = fields::name(node);
    if condition_with(node, "Ready", "True").is_none() {
        let condition = api::component::json::condition(node, "Ready");
        let why = condition.map(fields::condition_text).filter(|text| !text.is_empty());
        let why = why.unwrap_or_else(|| "it has reported no status".to_owned());
        return Some(Health::Problem.finding("NotReady", format!("not ready: {why}")));
    }
    let lease = observation.get(NODE_LEASES, "kube-node-lease", name);
    let renewed = lease.clone().ok().flatten().and_then(|lease| time_at(lease, "/spec/renewTime"));
    let has_fresh_lease = observation.age(renewed).abs() <= MAX_LEASE_AGE;
    match heartbeat_age(observation, name) {
        Some(age) if age <= MAX_HEARTBEAT_AGE => None,
        // The Lease was renewed after the last heartbeat, for example because the node reaches only other servers.
        Some(age) if age > MAX_LEASE_AGE + MAX_HEARTBEAT_AGE && has_fresh_lease => None,
        Some(age) => {
            Some(Health::Problem.finding("Silent", format!("no heartbeat for {}", human_duration(age))))
        }
        None if has_fresh_lease => None,
        None => {
            let heartbeats = observation.server.heartbeats.as_ref().err();
            let failure = heartbeats.filter(|it| it.cause != Cause::NotFound).cloned().or(lease.err());
            let message = "this server has received no heartbeat, and the node's Lease is not being renewed";
            Some(failure.map_or_else(|| Health::Unknown.finding("NoHeartbeat", message), Finding::from))
        }
    }
}
