//! Servers: whether they answer, keep up and have disk space, and whether the cluster has a node.

use api_typed::node::DISK_HANGS;
use explain_types::servers::{KIND, LAGGING, UNREACHABLE};
use explain_types::{Finding, ObjectId};

use crate::context::Context;

pub fn check(cx: &Context<'_>) -> Vec<Finding> {
    let plane = match cx.control_plane() {
        Ok(plane) => plane,
        Err(error) => {
            let message = format!("cannot be checked, because {error}");
            return vec![Finding::unknown(
                "NotObserved",
                ObjectId::part("Cluster", "servers"),
                message,
            )];
        }
    };

    let mut findings = Vec::from_iter(
        plane
            .members
            .findings()
            .into_iter()
            .map(|finding| with_cause(cx, finding)),
    );
    let has_no_node = cx.names("", "Node", "").is_ok_and(|names| names.is_empty());
    if has_no_node && !plane.members.list.is_empty() {
        let finding = Finding::broken(
            "NoNodes",
            ObjectId::part("Cluster", "nodes"),
            "is empty, so no pod can run",
        );
        findings.push(finding.advice("add a node with `orlop node add`"));
    }
    findings
}

/// A host that is down, or whose disk hangs, is one root cause, although both its server and its
/// node fail.
fn with_cause(cx: &Context<'_>, finding: Finding) -> Finding {
    if finding.object.kind != KIND {
        return finding;
    }

    let reasons: &[&str] = match finding.reason.as_str() {
        UNREACHABLE => &[UNREACHABLE, DISK_HANGS],
        LAGGING => &[DISK_HANGS],
        _ => return finding,
    };
    let causes = cx.node_problems(&finding.object.name, reasons);
    finding.because(causes)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/servers.txt"));
}
