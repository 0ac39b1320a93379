//! Section about the versions of the hosts, and an upgrade that is in progress.

use std::collections::BTreeSet;

use upgrade_core::api::Phase;

use crate::status::observation::{Cause, Observation, Reading};
use crate::status::report::{Health, Section};

/// Shows the releases, and the hosts that an upgrade has not reached.
pub fn check(observation: &Observation) -> Reading<Section> {
    let cluster = match &observation.server.versions {
        Err(failure) if failure.cause == Cause::NotFound => {
            return Ok(Section::new("not reported", Vec::new()));
        }
        versions => versions.as_ref().map_err(Clone::clone)?,
    };
    let builds = || cluster.hosts.values().filter_map(|host| Some(&host.report.as_ref()?.build));
    let releases: BTreeSet<&str> = builds().map(|build| build.release.as_str()).collect();
    if releases.is_empty() {
        return Ok(Section::new("not reported", Vec::new()));
    }
    let mut summary =
        format!("{}, cluster version {}", Vec::from_iter(releases).join(" and "), cluster.version);
    let pending = cluster.pending();
    let has_failed = cluster.has_failed();
    let mut findings = Vec::new();
    if let Some(rollout) = cluster.rollout.as_ref().filter(|_| !pending.is_empty()) {
        let state = if has_failed { "has stopped" } else { "is in progress" };
        summary.push_str(&format!("; the upgrade to {} {state}", rollout.binary.build.release));
    }
    for (name, phase) in pending {
        let message = format!("{name}: {}", crate::upgrade::state(phase, has_failed));
        findings.push(match phase {
            Some(Phase::Failed(_)) => Health::Problem.finding("UpgradeFailed", message),
            Some(Phase::Downloading(Some(_))) | None => Health::Warning.finding("UpgradePending", message),
            Some(_) if has_failed => Health::Warning.finding("UpgradePending", message),
            Some(_) => Health::Progressing.finding("Upgrading", message),
        });
    }
    let protocols = || builds().map(|build| build.protocol);
    if protocols().min().zip(protocols().max()).is_some_and(|(low, high)| !version::are_compatible(low, high))
    {
        let message = "some hosts are more than one protocol version apart, and cannot work together";
        findings.push(Health::Problem.finding("VersionSkew", message));
    }
    Ok(Section::new(summary, findings))
}
