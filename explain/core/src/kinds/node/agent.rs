//! What the agent of a node reports besides its readiness: heartbeats, probes of other nodes, its gateway and its
//! certificate.

use admin_types::keys::{ANNOTATION, KeyReport};
use api_typed::condition::HasConditions as _;
use api_typed::heartbeat::MAX_AGE_MILLIS;
use api_typed::node::{DISK_HANGS, PROXY_LAGS, STALLED_CONDITION};
use api_typed::object::Object as _;
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict, expiry};
use jiff::SignedDuration;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use super::describe;
use crate::context::Context;
use crate::kinds::overlay_network;
use crate::kinds::scheduling::enumerate;

/// Namespace of the Leases of nodes.
const LEASES: &str = "kube-node-lease";
/// Maximum age of the Lease of a node that reaches only some servers. It is renewed every 10 seconds.
const MAX_LEASE_AGE: SignedDuration = SignedDuration::from_secs(25);
/// Condition of a node that cannot reach the pods of other nodes.
const POD_NETWORK: &str = "PodNetworkUnreachable";
/// Remaining lifetime of a node's certificate that is a notice. It is renewed at least 10 days before it expires.
const RENEWAL_OVERDUE: SignedDuration = SignedDuration::from_hours(9 * 24);
/// Remaining lifetime of a node's certificate that needs a person.
const EXPIRY_NEAR: SignedDuration = SignedDuration::from_hours(2 * 24);

/// Returns for how long a node has sent no heartbeat, if that is too long. Its condition `Ready` changes only later.
pub fn silence(cx: &Context<'_>, node: &str) -> Option<SignedDuration> {
    let age_millis = Some(cx.heartbeat(node)?.age_millis).filter(|age| *age > MAX_AGE_MILLIS)?;
    let age = SignedDuration::from_secs((age_millis / 1000).try_into().unwrap_or(i64::MAX));
    if age <= MAX_LEASE_AGE {
        return Some(age);
    }

    // A Lease that was renewed after the last heartbeat shows that the node reaches another server.
    let may_read = ["get", "list"].iter().any(|verb| {
        cx.may(
            &Permission::new(verb, "coordination.k8s.io", "leases", LEASES),
            node,
        )
    });
    let Some(Ok(lease)) = may_read.then(|| cx.get::<Lease>(LEASES, node)) else {
        return None;
    };
    let renewed = lease.and_then(|lease| Some(lease.spec.as_ref()?.renew_time.as_ref()?.0));
    renewed
        .is_none_or(|time| cx.age(time) > MAX_LEASE_AGE)
        .then_some(age)
}

/// Adds the problems of a running node that are no cause for the failure of one of its pods.
pub fn amend(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    // The other findings say it if the node cannot be read.
    let Some(node) = cx.find::<Node>(id).filter(|node| is_running(cx, node)) else {
        return;
    };

    let has_no_path = findings
        .iter()
        .any(|finding| matches!(finding.reason.as_str(), "NoPath" | "PeerUnreachable"));
    let network = if has_no_path {
        None
    } else {
        pod_network(cx, &node)
    };
    let more = [network, gateway(&node), certificate(cx, &node)];
    overlay_network::add(findings, more.into_iter().flatten().collect());
}

/// Returns the finding that the disk of a node hangs, or that its proxy lags.
pub fn stall(cx: &Context<'_>, node: &Node) -> Option<Finding> {
    let condition = node.true_condition(STALLED_CONDITION)?;
    // The condition is not updated while the node is down.
    if !is_running(cx, node) {
        return None;
    }

    let (reason, message, advice) = if condition.reason.as_deref() == Some(DISK_HANGS) {
        (
            DISK_HANGS,
            "has a disk that does not answer, so new pods avoid it",
            "check the disk with the node's data directory, and the kernel log",
        )
    } else {
        (
            PROXY_LAGS,
            "routes to outdated endpoints, so new pods avoid it",
            "read the log of the node's agent, and check its connection to the servers",
        )
    };
    let finding = Finding::broken(reason, ObjectId::of(node), message).field("status.conditions");
    Some(finding.evidence(describe(condition)).advice(advice))
}

fn is_running(cx: &Context<'_>, node: &Node) -> bool {
    node.true_condition("Ready").is_some() && silence(cx, node.name()).is_none()
}

fn pod_network(cx: &Context<'_>, node: &Node) -> Option<Finding> {
    let id = ObjectId::of(node);
    let condition = node.condition(POD_NETWORK);
    if let Some(condition) = condition.filter(|condition| condition.status == "Unknown") {
        let finding = Finding::notice(
            "PodNetworkNotProbed",
            id,
            "cannot check whether it reaches other nodes",
        );
        return Some(finding.evidence(describe(condition)));
    }

    // The heartbeat has the result of the probes before the condition has. A peer that is down is a cause of its own.
    let heartbeat = cx.heartbeat(node.name());
    let is_up = |peer: &&str| {
        cx.heartbeat(peer)
            .is_some_and(|heartbeat| heartbeat.age_millis <= MAX_AGE_MILLIS)
    };
    let peers = heartbeat
        .iter()
        .flat_map(|heartbeat| &heartbeat.unreachable_nodes)
        .map(String::as_str);
    let peers: Vec<&str> = peers.filter(is_up).collect();
    let reported = condition.filter(|condition| condition.status == "True");
    let is_explained = heartbeat.is_some_and(|heartbeat| !heartbeat.unreachable_nodes.is_empty());
    if peers.is_empty() && (reported.is_none() || is_explained) {
        return None;
    }

    let whom = if peers.is_empty() {
        "other nodes".to_owned()
    } else {
        enumerate(peers)
    };
    let advice = "let the firewalls of the nodes pass packets with pod addresses, including ICMP";
    let finding = Finding::broken(POD_NETWORK, id, format!("cannot reach the pods of {whom}"));
    Some(finding.with_evidence(reported.map(describe)).advice(advice))
}

fn gateway(node: &Node) -> Option<Finding> {
    let condition = node.true_condition("GatewayUnavailable")?;
    let why = condition
        .message
        .as_deref()
        .unwrap_or("its gateway does not run");
    let message = format!("does not serve all Ingresses and Gateways: {why}");

    let advice = "stop the program that has the port, or read the log of the node's agent";
    Some(Finding::broken("GatewayUnavailable", ObjectId::of(node), message).advice(advice))
}

fn certificate(cx: &Context<'_>, node: &Node) -> Option<Finding> {
    let id = ObjectId::of(node);
    let Ok(report) = serde_json::from_str::<KeyReport>(node.annotation(ANNOTATION)?) else {
        let message = format!(
            "has an invalid annotation {ANNOTATION}, so the expiry of its certificate is unknown"
        );
        return Some(Finding::unknown("CertificateUnknown", id, message));
    };

    let left =
        Some(report.expires.duration_since(cx.now())).filter(|left| *left < RENEWAL_OVERDUE)?;
    let verdict = if left < EXPIRY_NEAR {
        Verdict::Broken
    } else {
        Verdict::Notice
    };
    let message = format!(
        "has a certificate that is not being renewed, and {}",
        expiry::text(report.expires, cx.now())
    );
    let fix = Fix::guess(format!(
        "read the log of the agent on {}, and check its clock",
        node.name()
    ));
    Some(Finding::new(verdict, "CertificateNotRenewed", id, message).fix(fix))
}
