//! Packets that nodes have dropped recently, and that the policies would still drop.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::Object;
use api_typed::observation::PolicyDrop;
use api_typed::pod::{addresses, is_terminal};
use explain_types::{Finding, Fix, ObjectId, Verdict};
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use proxy_core::network_policy::Direction;

use super::flow::{self, Connection, Peer, uses_host_network};
use crate::Context;

/// Maximum number of drops of one pod that are explained.
const MAX_DROPS: usize = 2;

/// Pods that the caller may see, by their addresses.
struct ByAddress(BTreeMap<String, Arc<Pod>>);

/// Returns notices about the wanted drops of a pod. Dropping can be what the policy is for.
pub fn notices(
    cx: &Context<'_>,
    pod: &Pod,
    is_wanted: &dyn Fn(&PolicyDrop) -> bool,
) -> Vec<Finding> {
    // The number of observations is limited, so nodes are asked only where there are policies.
    if cx
        .list_if_allowed::<NetworkPolicy>(pod.namespace())
        .is_empty()
    {
        return Vec::new();
    }
    let drops = cx
        .policy_drops(pod)
        .unwrap_or_default()
        .iter()
        .filter(|packet| is_wanted(packet));
    drops
        .filter_map(|packet| notice(cx, pod, packet))
        .take(MAX_DROPS)
        .collect()
}

fn notice(cx: &Context<'_>, pod: &Pod, packet: &PolicyDrop) -> Option<Finding> {
    let address = packet.peer;
    let pods = cx.cached("", || {
        let mut index = BTreeMap::new();
        for pod in cx.list_visible::<Pod>().items {
            if !uses_host_network(&pod) && !is_terminal(&pod) {
                index.extend(
                    addresses(&pod)
                        .into_iter()
                        .map(|address| (address.to_owned(), Arc::clone(&pod))),
                );
            }
        }
        ByAddress(index)
    });
    let peer = pods
        .0
        .get(&address.to_string())
        .map_or(Peer::Address(address), |pod| Peer::Pod(pod.as_ref()));
    let connection = Connection {
        direction: if packet.egress {
            Direction::Egress
        } else {
            Direction::Ingress
        },
        ..Connection::egress(
            pod,
            peer,
            IpFamily::of(address),
            &packet.protocol,
            packet.port,
        )
    };
    let finding = flow::check(cx, &connection).ok()??;
    if finding.fixes.iter().all(|fix| fix.writes.is_empty()) {
        return Some(Finding {
            verdict: Verdict::Notice,
            ..finding
        });
    }

    // Without writes: otherwise anyone could get a policy opened by sending a packet.
    let fix = Fix::guess(
        "if the connection is wanted, get the rule for it: orlop why CLIENT --to HOST:PORT",
    );
    Some(Finding {
        verdict: Verdict::Notice,
        fixes: vec![fix],
        ..finding
    })
}

/// Returns the policy's notice that it drops the gateway's connections to a port of one of the pods.
pub(super) fn of_gateway(
    cx: &Context<'_>,
    id: &ObjectId,
    pods: &[Arc<Pod>],
    port: u16,
) -> Option<Finding> {
    pods.iter().find_map(|pod| {
        let connection = Connection::from_gateway(pod, cx.config().primary_family(), port);
        let finding = flow::check(cx, &connection).ok()??;
        Some(Finding {
            verdict: Verdict::Notice,
            object: id.clone(),
            fixes: Vec::new(),
            ..finding
        })
    })
}
