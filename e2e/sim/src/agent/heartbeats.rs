//! Heartbeats of a simulated agent, and the renewals of its Lease.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use api_typed::heartbeat::HeartbeatReach;
use apiserver_core::heartbeats::Heartbeat;
use client_core::writes::PatchType;
use futures::future::select;
use http::Method;
use nodeagent_core::heartbeat::{
    ACK_TIMEOUT, Ack, Acks, HEARTBEAT_INTERVAL, LEASE_NAMESPACE, LeaseSchedule, lease_patch,
    new_lease,
};

use super::SimKubelet;
use crate::cluster::RequestFuture;
use crate::event_loop::{MS, Notify, Time};
use crate::network::HostId;

/// Highest number of a simulated node.
const MAX_NODE_NUMBER: u64 = 5;

/// Acknowledgements that one agent process has received.
#[derive(Default)]
pub(super) struct Acknowledgements {
    acks: RefCell<Acks>,
    /// Time of the last acknowledgement, by member ID.
    received_at: RefCell<BTreeMap<u64, Time>>,
    changed: Rc<Notify>,
    /// Notified when a server hears the node after none did.
    pub(super) reconnected: Rc<Notify>,
}

// === impl Acknowledgements ===

impl Acknowledgements {
    fn set(&self, member: u64, ack: Option<Ack>) {
        let was_unheard = self.acks.borrow().reach() == HeartbeatReach::NoServer;
        if self.acks.borrow_mut().set(&member.to_string(), ack) {
            self.changed.notify_all();
            if was_unheard {
                self.reconnected.notify_all();
            }
        }
    }
}

/// Sends a heartbeat per second to each server.
pub(super) async fn send_heartbeats(agent: Rc<SimKubelet>, acks: Rc<Acknowledgements>) {
    loop {
        let heartbeat = Heartbeat {
            unreachable_nodes: unreachable_nodes(&agent),
            ..Heartbeat::default()
        };
        for server in agent.cluster.servers() {
            agent.in_process(send_heartbeat(
                agent.clone(),
                acks.clone(),
                server.member,
                heartbeat.clone(),
            ));
        }
        agent
            .sim()
            .sleep(HEARTBEAT_INTERVAL.as_micros() as Time)
            .await;
    }
}

/// Sends one heartbeat. Its acknowledgement expires unless a later one follows.
async fn send_heartbeat(
    agent: Rc<SimKubelet>,
    acks: Rc<Acknowledgements>,
    member: u64,
    heartbeat: Heartbeat,
) {
    let node = agent.name.clone();
    let timeout = ACK_TIMEOUT.as_micros() as Time;
    let response = agent.cluster.send_request(
        agent.host_id(),
        member,
        timeout,
        move |server| -> RequestFuture<Option<Ack>> {
            Box::pin(async move { server.record_heartbeat(&node, heartbeat) })
        },
    );
    let Some(ack) = response.await.flatten() else {
        return;
    };
    let now = agent.sim().now();
    acks.received_at.borrow_mut().insert(member, now);
    acks.set(member, Some(ack));
    agent.sim().sleep(timeout).await;
    if acks.received_at.borrow().get(&member) == Some(&now) {
        acks.set(member, None);
    }
}

/// Returns the nodes that would not answer probes, because the network between the two is cut.
fn unreachable_nodes(agent: &SimKubelet) -> Vec<String> {
    let network = &agent.cluster.network;
    let own = agent.host_id();
    let is_cut = |other: HostId| network.is_cut(own, other) || network.is_cut(other, own);
    (1..=MAX_NODE_NUMBER)
        .filter(|number| is_cut(HostId::Host(*number)))
        .map(|number| format!("node-{number}"))
        .collect()
}

/// Renews the Lease of a registered node. `uid` is that of the Node.
pub(super) async fn maintain_lease(
    agent: Rc<SimKubelet>,
    acks: Rc<Acknowledgements>,
    uid: Option<String>,
) {
    let mut schedule = LeaseSchedule::default();
    loop {
        schedule.observe(&acks.acks.borrow());
        let delay = schedule.delay(agent.clock.now().moment);
        if delay.is_zero() {
            let is_renewed = renew(&agent, uid.as_deref(), schedule.reach()).await;
            schedule.complete(is_renewed, agent.clock.now().moment);
        } else {
            let changed = std::pin::pin!(acks.changed.wait());
            select(
                changed,
                agent.sim().sleep((delay.as_micros() as Time).max(MS)),
            )
            .await;
        }
    }
}

async fn renew(agent: &SimKubelet, uid: Option<&str>, reach: HeartbeatReach) -> bool {
    let name = &agent.name;
    let now = agent.clock.wall();
    let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases");
    let patch = lease_patch(name, reach, now);
    match agent
        .client
        .patch(
            &format!("{leases}/{name}"),
            PatchType::Merge.content_type(),
            &patch,
        )
        .await
    {
        Err(error) if error.is_not_found() => agent
            .client
            .send_object(Method::POST, &leases, &new_lease(name, uid, reach, now))
            .await
            .is_ok(),
        result => result.is_ok(),
    }
}
