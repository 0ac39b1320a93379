//! Delays the replacement of pods that keep failing, as when their node rejects each of them.
//!
//! A *group* consists of the pods of one owner that replace each other: all pods of a ReplicaSet,
//! or the pods of one node or ordinal. The first failure in a group begins a *series*, and is
//! replaced at once. So are all pods that existed at that time, because one incident can hit
//! several pods. When a pod that was created since then fails, the next *round* begins: the failed
//! pods of the round wait for 1, 2, 4, … seconds. Other missing pods never wait.
//!
//! Deleting a failed pod ends its wait, and changing the owner's spec ends the series. The state is
//! in memory, so a new leader starts with short delays. Jobs have their own rule, which is part of
//! their API.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::has_exited;
use api_typed::object::{Object as _, TypedObject};
use api_typed::pod::is_terminal;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::controller::ControllerState;
use super::plan::{EventInfo, Plan};
use super::time::add_seconds;

/// Maximum delay, as for the restart of a container.
const MAX_DELAY_SECONDS: i64 = 5 * 60;
/// Time after the start of a round at which the series ends, unless another round has begun.
const RESET_SECONDS: i64 = 2 * MAX_DELAY_SECONDS;
/// Reason of a pod that was stopped because its host was shut down.
const SHUTDOWN_REASON: &str = "Terminated";

/// Series of one controller, by the uid of the owner and the name of the group.
#[derive(Default)]
pub struct PodBackoffs(ControllerState<BTreeMap<(String, String), Series>>);

struct Series {
    /// Generation of the owner.
    generation: Option<i64>,
    round_start: Timestamp,
    delay_seconds: i64,
    /// Uids of the pods that existed at the latest failure that was counted.
    known: BTreeSet<String>,
    /// Uids of the pods that wait for the end of the round if they fail.
    in_round: BTreeSet<String>,
}

// === impl PodBackoffs ===

impl PodBackoffs {
    /// Returns how many of the `pods` of a group have failed, and must not be replaced yet. Adds
    /// the end of the wait to the plan, and an event when a round begins.
    pub fn count_waiting<O: TypedObject>(
        &self,
        owner: &O,
        group: &str,
        pods: &[&Pod],
        now: Timestamp,
        plan: &mut Plan,
    ) -> usize {
        let failed: Vec<&Pod> = pods.iter().copied().filter(|pod| has_failed(pod)).collect();
        if failed.is_empty() {
            return 0;
        }

        let key = (owner.uid().to_owned(), group.to_owned());
        let generation = owner.metadata().generation;
        let mut all_series = self.0.lock();
        let series = match all_series.get_mut(&key) {
            Some(series) if series.generation == generation && !series.has_ended(now) => series,
            _ => {
                // This also removes the series of deleted owners and nodes.
                all_series.retain(|_, series| !series.has_ended(now));
                all_series.insert(key, Series::new(generation, pods, now));
                return 0;
            }
        };

        if let Some(pod) = failed.iter().find(|pod| !series.known.contains(pod.uid())) {
            if now >= series.round_end() {
                series.begin_round(now);
                let message = describe_wait(pod, series.delay_seconds);
                plan.events
                    .push(EventInfo::warning(owner, "ReplacementBackOff", message));
            }
            let current = uids(pods);
            series
                .in_round
                .extend(current.difference(&series.known).cloned());
            series.known = current;
        }

        if plan.is_due(series.round_end(), now) {
            return 0;
        }
        failed
            .iter()
            .filter(|pod| series.in_round.contains(pod.uid()))
            .count()
    }

    /// Like [`PodBackoffs::count_waiting`], for a group that has one pod at a time. Returns whether
    /// that pod, which has ended, may be deleted to make room for its replacement.
    pub fn may_replace<O: TypedObject>(
        &self,
        owner: &O,
        group: &str,
        pod: &Pod,
        now: Timestamp,
        plan: &mut Plan,
    ) -> bool {
        self.count_waiting(owner, group, &[pod], now, plan) == 0
    }
}

/// Whether a pod has ended for a reason that can also hit its replacement.
fn has_failed(pod: &Pod) -> bool {
    is_terminal(pod)
        && !pod.is_terminating()
        && !has_exited(pod)
        && reason(pod) != Some(SHUTDOWN_REASON)
}

fn reason(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.reason.as_deref()
}

fn uids(pods: &[&Pod]) -> BTreeSet<String> {
    pods.iter().map(|pod| pod.uid().to_owned()).collect()
}

fn describe_wait(pod: &Pod, seconds: i64) -> String {
    format!(
        "Pods keep failing, so pod {} ({}) is replaced in {seconds}s; delete it to retry now",
        pod.name(),
        reason(pod).unwrap_or("ended"),
    )
}

// === impl Series ===

impl Series {
    fn new(generation: Option<i64>, pods: &[&Pod], now: Timestamp) -> Series {
        Series {
            generation,
            round_start: now,
            delay_seconds: 0,
            known: uids(pods),
            in_round: BTreeSet::new(),
        }
    }

    fn begin_round(&mut self, now: Timestamp) {
        self.round_start = now;
        self.delay_seconds = (self.delay_seconds * 2).clamp(1, MAX_DELAY_SECONDS);
        self.in_round.clear();
    }

    fn round_end(&self) -> Timestamp {
        add_seconds(self.round_start, self.delay_seconds)
    }

    /// A clock that was set back also ends the series, instead of extending the wait.
    fn has_ended(&self, now: Timestamp) -> bool {
        now < self.round_start || now > add_seconds(self.round_start, RESET_SECONDS)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ended_series_are_removed() {
        let backoffs = PodBackoffs::default();
        let failed = json!({"metadata": {"uid": "a"}, "status": {"phase": "Failed"}});
        let pod: Pod = serde_json::from_value(failed).unwrap();
        for minute in 0..100 {
            let now = Timestamp::from_second(60 * minute).unwrap();
            let node = format!("node-{minute}");
            assert!(backoffs.may_replace(&pod, &node, &pod, now, &mut Plan::default()));
        }
        assert_eq!(backoffs.0.lock().len(), 11);
    }
}
