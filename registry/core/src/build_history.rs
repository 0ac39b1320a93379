//! Cleanup of Builds: fails those whose server is gone, and limits the number of finished ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::build::{Build, Phase};

/// How long the `renewTime` of a running build may stay the same.
pub const RENEW_DEADLINE: Duration = Duration::from_secs(60);

/// Number of finished Builds that a namespace keeps.
pub const HISTORY_LIMIT: usize = 10;

/// What to do with a Build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Send [`failure_patch`] to its status, then delete its pods.
    Fail,
    /// Delete its pods, in case its server did not get to it, and call [`BuildHistory::pods_deleted`].
    DeletePods,
    /// Delete the Build.
    Delete,
}

/// Remembers when each Build was last renewed, by the observer's monotonic clock.
#[derive(Debug, Default)]
pub struct BuildHistory {
    renewed: BTreeMap<String, (Option<Timestamp>, Duration)>,
    without_pods: BTreeSet<String>,
}

impl BuildHistory {
    /// Returns what to do, given all Builds of the cluster.
    pub fn observe<'a>(&mut self, builds: &'a [Build], now: Duration) -> Vec<(Action, &'a Build)> {
        let renewed = std::mem::take(&mut self.renewed);
        let without_pods = std::mem::take(&mut self.without_pods);
        let mut builds: Vec<&Build> = builds.iter().collect();
        builds.sort_by_key(|build| {
            Reverse(
                build
                    .status
                    .completion_time
                    .or(build.metadata.creation_timestamp),
            )
        });
        let mut finished: BTreeMap<&str, usize> = BTreeMap::new();
        let mut actions = Vec::new();
        for build in builds {
            let uid = &build.metadata.uid;
            let renew_time = build.status.renew_time;
            if !build.status.phase.is_finished() {
                let since = renewed
                    .get(uid)
                    .filter(|(time, _)| *time == renew_time)
                    .map_or(now, |(_, since)| *since);
                self.renewed.insert(uid.clone(), (renew_time, since));
                actions.extend(
                    (now.saturating_sub(since) >= RENEW_DEADLINE).then_some((Action::Fail, build)),
                );
                continue;
            }
            let count = finished.entry(&build.metadata.namespace).or_default();
            *count += 1;
            if *count > HISTORY_LIMIT {
                actions.push((Action::Delete, build));
            } else if without_pods.contains(uid) {
                self.without_pods.insert(uid.clone());
            } else {
                actions.push((Action::DeletePods, build));
            }
        }
        actions
    }

    /// Records that a Build has no pods.
    pub fn pods_deleted(&mut self, build: &Build) {
        self.without_pods.insert(build.metadata.uid.clone());
    }
}

/// Returns the merge patch that fails a Build, unless it has changed since it was read.
pub fn failure_patch(build: &Build, now: Timestamp) -> Value {
    let message = "the server that ran the build has stopped or lost contact with the cluster; run the build again";
    json!({
        "metadata": {"resourceVersion": build.metadata.resource_version},
        "status": {"phase": Phase::Failed, "completionTime": now, "failure": {"message": message}},
    })
}

/// Returns whether a pod belongs to a Build. `status.podName` does not prove it: users may be able to write that.
pub fn owns(build: &Build, pod: &Value) -> bool {
    let mut owners = pod["metadata"]["ownerReferences"]
        .as_array()
        .into_iter()
        .flatten();
    owners.any(|owner| owner["uid"] == build.metadata.uid.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(namespace: &str, number: i64, phase: Phase) -> Build {
        let mut build = Build::default();
        (build.metadata.namespace, build.metadata.uid) =
            (namespace.into(), format!("{namespace}{number}"));
        (build.status.phase, build.status.completion_time) =
            (phase, Timestamp::from_second(number).ok());
        build
    }

    #[test]
    fn a_build_fails_if_its_renew_time_stays_the_same_whatever_that_time_is() {
        let mut history = BuildHistory::default();
        let mut builds = [build("a", 0, Phase::Running)];
        let mut fails = |renewed: i64, now: u64| {
            builds[0].status.renew_time = Timestamp::from_second(renewed).ok();
            !history
                .observe(&builds, Duration::from_secs(now))
                .is_empty()
        };
        assert_eq!(
            [
                fails(9, 100),
                fails(9, 159),
                fails(1, 170),
                fails(1, 229),
                fails(1, 230)
            ],
            [false, false, false, false, true]
        );
    }

    #[test]
    fn each_namespace_keeps_its_last_ten_builds() {
        let mut builds: Vec<_> = (1..=11)
            .map(|number| build("a", number, Phase::Succeeded))
            .collect();
        builds.extend([build("a", 0, Phase::Running), build("b", 0, Phase::Failed)]);
        let mut history = BuildHistory::default();
        builds
            .iter()
            .skip(1)
            .for_each(|build| history.pods_deleted(build));
        assert_eq!(
            history.observe(&builds, Duration::ZERO),
            [(Action::Delete, &builds[0])]
        );
    }
}
