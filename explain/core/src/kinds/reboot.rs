//! Hosts that ask for a reboot, are being rebooted, or have not returned.

use admin_types::leader_records::NAMESPACE;
use api_typed::node::CONTROL_PLANE_LABEL;
use api_typed::object::Object as _;
use api_typed::reboot::{OVERDUE, Reboot, SETTINGS, Settings, required_since};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::Node;

use super::overlay_network::add;
use crate::context::Context;

/// Adds the finding about the reboot of a node. That is no cause of the problems of its pods.
pub fn amend(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    if let Some(finding) = cx.find::<Node>(id).and_then(|node| of_node(cx, &node)) {
        add(findings, vec![finding]);
    }
}

fn of_node(cx: &Context<'_>, node: &Node) -> Option<Finding> {
    let id = ObjectId::of(node);
    if let Some(reboot) = Reboot::active(node) {
        if !reboot.is_late(cx.now()) {
            return Some(Finding::notice(
                "Rebooting",
                id,
                "is being rebooted for updates",
            ));
        }
        let failed = Finding::broken(
            "RebootFailed",
            id,
            "has not ended its reboot; other hosts wait",
        );
        return Some(failed.advice("read the log of its agent, and start or reboot the host"));
    }

    required_since(node)?;
    let notice = Finding::notice("RebootRequired", id.clone(), "asks for a reboot");
    match cx
        .may_get("", "configmaps", NAMESPACE, SETTINGS)
        .then(|| cx.record::<Settings>(SETTINGS))
    {
        Some(Ok(Some(settings))) if settings.is_overdue(node, cx.now()) => {
            let finding = Finding::broken(OVERDUE, id, "has waited for its reboot for over a week");
            Some(
                finding.advice(
                    "remove other problems and what `orlop plan --drain` shows, or reboot it",
                ),
            )
        }
        Some(Ok(None)) => {
            Some(notice.advice("reboot it, or see `orlop node auto-reboot enable --help`"))
        }
        _ => Some(notice),
    }
}

/// Whether a root cause is a node or server whose reboot is on time, or the quorum without that server.
pub(crate) fn is_planned(cx: &Context<'_>, cause: &ObjectId) -> bool {
    let is_on_time =
        |node: &Node| Reboot::active(node).is_some_and(|reboot| !reboot.is_late(cx.now()));
    let is_server = |node: &Node| node.label(CONTROL_PLANE_LABEL).is_some();
    let is_host = cause.is::<Node>() || *cause == ObjectId::part("Server", &cause.name);
    let is_quorum = *cause == ObjectId::part("Cluster", "servers");
    let is_cause = |node: &Node| {
        if is_host {
            node.name() == cause.name
        } else {
            is_server(node)
        }
    };
    (is_host || is_quorum)
        && cx
            .list_visible::<Node>()
            .items
            .iter()
            .any(|node| is_cause(node) && is_on_time(node))
}
