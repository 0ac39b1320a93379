//! Restored clusters: the nodes that have stayed with the original, and what a test restore switches off.

use admin_types::leader_records::NAMESPACE;
use admin_types::restored_cluster::{RECORD, RestoreMode, RestoredCluster, TAKE_OVER};
use explain_types::shell::quote;
use explain_types::{Finding, Fix, ObjectId, Verdict};

use crate::context::Context;

/// Reasons of the notices that are expected in a test restore.
const SWITCHED_OFF: [&str; 4] = ["BackupTooOld", "NoBackup", "NotInBackup", "Suspended"];

/// Returns the mode of a restored cluster, if the caller may read it.
fn mode(cx: &Context<'_>) -> Option<RestoreMode> {
    if !cx.may_get("", "configmaps", NAMESPACE, RECORD) {
        return None;
    }
    // Error ignored: the record only makes findings more exact.
    Some(cx.record::<RestoredCluster>(RECORD).ok()??.mode)
}

/// Returns the notice that the cluster is a test restore.
pub fn check(cx: &Context<'_>) -> Vec<Finding> {
    let egress = match mode(cx) {
        Some(RestoreMode::Test) => "cannot",
        Some(RestoreMode::TestWithEgress) => "can",
        _ => return Vec::new(),
    };

    let message = format!(
        "is a test restore: it sends no alerts, backups or ACME orders, and pods {egress} connect outwards"
    );
    let finding = Finding::notice("TestRestore", ObjectId::part("Cluster", "restore"), message);
    vec![finding.evidence(
        "the restore has suspended CronJobs and Jobs, and --load-balancer-pool is not used",
    )]
}

/// Withdraws the notices about what a test restore has switched off.
#[expect(clippy::ptr_arg, reason = "all amendments have this signature")]
pub fn amend(cx: &Context<'_>, _: &ObjectId, findings: &mut Vec<Finding>) {
    let is_expected = |finding: &Finding| {
        finding.verdict == Verdict::Notice && SWITCHED_OFF.contains(&finding.reason.as_str())
    };
    if !findings.iter().any(is_expected) || !mode(cx).is_some_and(RestoreMode::is_test) {
        return;
    }

    for finding in findings.iter_mut().filter(|finding| is_expected(finding)) {
        *finding = Finding::healthy(
            &finding.reason,
            finding.object.clone(),
            finding.message.clone(),
        );
    }
}

/// Returns the finding about a node that has not reported since the restore.
pub(super) fn not_reported(cx: &Context<'_>, id: ObjectId) -> Finding {
    let fix = match mode(cx) {
        Some(RestoreMode::Test | RestoreMode::TestWithEgress) => Fix::guess(
            "a test restore takes over no nodes; delete this one here, so that its pods start on others",
        )
        .command(format!("orlop delete node {}", quote(&id.name))),
        Some(RestoreMode::TakeOver) => Fix::guess(
            "stop the servers of the original; if the node is in another network, restart its agent with --join HOST:PORT",
        ),
        _ => Fix::guess("if the original is lost and the host has survived, take it over permanently")
            .command(TAKE_OVER),
    };
    Finding::broken(
        "Unreachable",
        id,
        "is a node of the cluster that this one was restored from",
    )
    .fix(fix)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/restored_cluster.txt"));
}
