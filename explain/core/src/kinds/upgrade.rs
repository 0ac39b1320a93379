//! Upgrades that have stopped or make no progress, and hosts whose versions do not work together.

use explain_types::{Finding, Fix, ObjectId};
use upgrade_core::api::{Cluster, Phase, Rollout};
use upgrade_core::rollout::STALL_TIME;

use super::scheduling::enumerate;
use crate::context::Context;

/// Seconds in which each host is expected to fetch the binary, restart and try it.
const SECONDS_PER_HOST: i64 = 600;

pub fn check(cx: &Context<'_>) -> Vec<Finding> {
    // The check of the servers reports it if they are unknown.
    let Ok(plane) = cx.control_plane() else {
        return Vec::new();
    };
    let cluster = &plane.upgrade;

    let unfinished = cluster
        .rollout
        .as_ref()
        .and_then(|rollout| unfinished(cx, cluster, rollout));
    unfinished
        .into_iter()
        .chain(version_skew(cluster))
        .collect()
}

/// Returns the one finding about an upgrade that has not reached all hosts.
fn unfinished(cx: &Context<'_>, cluster: &Cluster, rollout: &Rollout) -> Option<Finding> {
    let pending = cluster.pending();
    let id = ObjectId::part("Upgrade", &rollout.binary.build.release);
    let repeat = Fix::guess("remove the cause, and repeat `orlop upgrade`");
    let age = rollout
        .started
        .map(|started| cx.now().as_second().saturating_sub(started));

    for (host, phase) in &pending {
        if let Some(Phase::Failed(reason)) = phase {
            let state = if cluster.has_failed() {
                "has stopped"
            } else {
                "is incomplete"
            };
            let message = format!("{state}, because {host} has kept its previous binary: {reason}");
            return Some(Finding::broken("UpgradeFailed", id, message).fix(repeat));
        }
    }
    // A start in the future comes from a wrong clock, and must not hide the stall.
    let has_had_time = age.is_none_or(|age| age.unsigned_abs() > STALL_TIME.as_secs());
    if has_had_time && let Some(stall) = cluster.stall() {
        let message = format!("cannot go on, because {stall}");
        return Some(Finding::broken("UpgradeStuck", id, message).fix(repeat));
    }

    pending.first()?;
    let message = format!(
        "has not reached {}",
        enumerate(pending.iter().map(|(host, _)| *host))
    );
    let allowed =
        SECONDS_PER_HOST.saturating_mul(rollout.hosts.len().try_into().unwrap_or(i64::MAX));
    let finding = if age.is_none_or(|age| age <= allowed) {
        Finding::starting("Upgrading", id, message + " yet")
    } else if pending
        .iter()
        .all(|(host, phase)| phase.is_none() && host.starts_with("node/"))
    {
        // Such a node is off, which is a root cause of its own. It is upgraded when it returns.
        Finding::notice("UpgradePending", id, message)
    } else {
        Finding::broken("UpgradeStuck", id, message + " in time").fix(repeat)
    };
    let phases = pending
        .iter()
        .filter_map(|(host, phase)| Some(format!("{host}: {}", (*phase)?)));
    Some(finding.with_evidence(phases))
}

fn version_skew(cluster: &Cluster) -> Option<Finding> {
    let protocols = || {
        cluster
            .hosts
            .iter()
            .filter_map(|(name, host)| Some((host.report.as_ref()?.build.protocol, name)))
    };
    let (lowest, oldest) = protocols().min()?;
    let (highest, newest) = protocols().max()?;

    let message = format!(
        "cannot work together: {oldest} has protocol version {lowest}, and {newest} has {highest}"
    );
    let finding = Finding::broken("VersionSkew", ObjectId::part("Upgrade", "hosts"), message);
    (!version::are_compatible(lowest, highest)).then(|| finding.advice(format!("upgrade {oldest}")))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/upgrade.txt"));
}
