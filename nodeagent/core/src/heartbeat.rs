//! Acknowledgements of a node's heartbeats, and the renewals of its Lease that follow from them
//! (ADR 029).
//!
//! A server *hears* the node while it acknowledges the node's heartbeats. The *reach* says whether
//! all, some or no servers hear the node. While all servers do, the Lease is renewed only every few
//! minutes. Otherwise it is renewed as often as a kubelet renews it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_typed::heartbeat::{HeartbeatReach, REACH_ANNOTATION};
use jiff::Timestamp;
use serde_json::{Value, json};

/// Interval between two heartbeats to a server.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time after its last acknowledgement at which a server no longer counts as hearing the node.
pub const ACK_TIMEOUT: Duration = Duration::from_millis(2500);

/// Namespace of the Leases of nodes.
pub const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Interval between renewals of a Lease that serves as heartbeat, as in Kubernetes.
pub const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
const LEASE_DURATION_SECONDS: u64 = 40;
/// Interval between renewals while all servers acknowledge the heartbeats.
const LONG_LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(240);
const LONG_LEASE_DURATION_SECONDS: u64 = 600;
/// Delay after a failed renewal. It doubles up to the maximum, as in the kubelet.
const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(7);

/// Answer of a server to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Member id of the server.
    pub server: u64,
    /// Number of servers in the cluster.
    pub servers: u64,
    /// Whether the node must renew its Lease as if it sent no heartbeats.
    pub needs_lease: bool,
}

/// Last acknowledgement of each server that hears the node, by the address of the server.
#[derive(Clone, Debug, Default)]
pub struct Acks(BTreeMap<String, Ack>);

/// Decides when a node renews its Lease. Times are monotonic. The first renewal is due at once.
#[derive(Debug, Default)]
pub struct LeaseSchedule {
    reach: HeartbeatReach,
    /// Member ids of the servers that hear the node.
    servers: BTreeSet<u64>,
    due_at: Duration,
    backoff: Duration,
}

// === impl Acks ===

impl Acks {
    /// Sets the acknowledgement from an address, or removes it. Returns whether it has changed.
    pub fn set(&mut self, address: &str, ack: Option<Ack>) -> bool {
        if self.0.get(address) == ack.as_ref() {
            return false;
        }
        match ack {
            Some(ack) => self.0.insert(address.to_owned(), ack),
            None => self.0.remove(address),
        };
        true
    }

    /// Returns which servers hear the node. The size of the cluster comes from the
    /// acknowledgements, not from the node's list of addresses: that list leaves out servers that
    /// the leader cannot reach, and several addresses can lead to one server.
    pub fn reach(&self) -> HeartbeatReach {
        let hearing_count = self.servers().len() as u64;
        if hearing_count == 0 {
            HeartbeatReach::NoServer
        } else if self
            .0
            .values()
            .any(|ack| ack.needs_lease || ack.servers > hearing_count)
        {
            HeartbeatReach::SomeServers
        } else {
            HeartbeatReach::AllServers
        }
    }

    /// Whether the server at this address hears the node.
    pub fn contains(&self, address: &str) -> bool {
        self.0.contains_key(address)
    }

    /// Returns the number of servers in the cluster. `None` while none of them hears the node.
    pub fn cluster_size(&self) -> Option<u64> {
        self.0.values().map(|ack| ack.servers).min()
    }

    fn servers(&self) -> BTreeSet<u64> {
        self.0.values().map(|ack| ack.server).collect()
    }
}

// === impl LeaseSchedule ===

impl LeaseSchedule {
    /// Processes the current acknowledgements. A renewal is due at once if the reach has changed,
    /// or if a server has stopped hearing the node, because the controllers may run on that server.
    /// Returns whether a server has stopped hearing the node.
    pub fn observe(&mut self, acks: &Acks) -> bool {
        let reach = acks.reach();
        let servers = acks.servers();
        let has_lost_server = !self.servers.is_subset(&servers);
        if reach != self.reach || has_lost_server {
            self.due_at = Duration::ZERO;
            self.backoff = Duration::ZERO;
        }

        self.reach = reach;
        self.servers = servers;
        has_lost_server
    }

    /// Returns the reach for the next renewal.
    pub fn reach(&self) -> HeartbeatReach {
        self.reach
    }

    /// Returns the time until the next renewal; zero if it is due.
    pub fn delay(&self, now: Duration) -> Duration {
        self.due_at.saturating_sub(now)
    }

    /// Processes the result of a renewal.
    pub fn complete(&mut self, is_renewed: bool, now: Duration) {
        if !is_renewed {
            self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
            self.due_at = now + self.backoff;
            return;
        }

        let interval = match self.reach {
            HeartbeatReach::AllServers => LONG_LEASE_RENEW_INTERVAL,
            HeartbeatReach::SomeServers | HeartbeatReach::NoServer => LEASE_RENEW_INTERVAL,
        };
        self.backoff = Duration::ZERO;
        self.due_at = now + interval;
    }
}

/// Returns the merge patch that renews the Lease of a node.
pub fn lease_patch(node: &str, reach: HeartbeatReach, now: Timestamp) -> Value {
    json!({
        "metadata": {"annotations": {REACH_ANNOTATION: reach.annotation()}},
        "spec": lease_spec(node, reach, now),
    })
}

/// Returns the first Lease of a node. `uid` is the UID of the Node, which owns the Lease.
pub fn new_lease(node: &str, uid: Option<&str>, reach: HeartbeatReach, now: Timestamp) -> Value {
    let owners =
        uid.map(|uid| json!([{"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid}]));
    let annotations = reach
        .annotation()
        .map(|value| json!({REACH_ANNOTATION: value}));
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": node,
            "namespace": LEASE_NAMESPACE,
            "annotations": annotations,
            "ownerReferences": owners,
        },
        "spec": lease_spec(node, reach, now),
    })
}

fn lease_spec(node: &str, reach: HeartbeatReach, now: Timestamp) -> Value {
    let is_long = reach == HeartbeatReach::AllServers;
    let seconds = if is_long {
        LONG_LEASE_DURATION_SECONDS
    } else {
        LEASE_DURATION_SECONDS
    };
    let renew_time = now.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string();
    json!({"holderIdentity": node, "leaseDurationSeconds": seconds, "renewTime": renew_time})
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the acknowledgements of these members of a cluster with three servers.
    fn acks(members: &[u64]) -> Acks {
        let mut acks = Acks::default();
        for (address, &server) in members.iter().enumerate() {
            assert!(acks.set(
                &address.to_string(),
                Some(Ack {
                    server,
                    servers: 3,
                    needs_lease: false
                })
            ));
        }
        acks
    }

    #[test]
    fn reach_counts_servers_and_not_addresses() {
        assert_eq!(acks(&[]).reach(), HeartbeatReach::NoServer);
        assert_eq!(acks(&[1, 2, 2]).reach(), HeartbeatReach::SomeServers);
        let mut all = acks(&[1, 2, 3]);
        assert_eq!(all.reach(), HeartbeatReach::AllServers);
        all.set(
            "0",
            Some(Ack {
                server: 1,
                servers: 3,
                needs_lease: true,
            }),
        );
        assert_eq!(all.reach(), HeartbeatReach::SomeServers);
    }

    #[test]
    fn lease_is_renewed_at_once_when_a_server_stops_hearing_the_node() {
        let mut schedule = LeaseSchedule::default();
        let now = Duration::from_secs(5);
        let mut check = |members: &[u64], is_due: bool, interval: u64| {
            schedule.observe(&acks(members));
            assert_eq!(schedule.delay(now).is_zero(), is_due, "{members:?}");
            schedule.complete(true, now);
            assert_eq!(schedule.delay(now).as_secs(), interval, "{members:?}");
        };
        check(&[], true, 10);
        check(&[1, 2, 3], true, 240);
        check(&[1, 2, 3], false, 240);
        check(&[1, 2], true, 10);
        check(&[2], true, 10);
        check(&[2, 3], false, 10);
    }

    #[test]
    fn failed_renewal_is_retried_with_backoff() {
        let mut schedule = LeaseSchedule::default();
        schedule.observe(&acks(&[1, 2, 3]));
        let delays = [(); 7].map(|()| {
            schedule.complete(false, Duration::ZERO);
            schedule.delay(Duration::ZERO).as_millis()
        });
        assert_eq!(delays, [200, 400, 800, 1600, 3200, 6400, 7000]);
    }
}
