//! Keeps the faults of hosts from counting against a release.
//!
//! The *nodes of a release* run its pods, or are the only nodes that could run its unscheduled
//! pods. *Observed time* is the time in which neither these nodes nor the controller had an
//! [outage](super::outages). It ends at the last heartbeats of these nodes.
//!
//! - Deadlines and the observation count observed time.
//! - Crashes count from the end of the last long outage. A node without data of the release excuses
//!   the crashes on other nodes only for a limited time.
//! - If an outage can explain a rise of errors at the gateway, the observation begins again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use api_typed::component::required_node_affinity;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_replica_without_data, is_terminal, node_name, ready_since};
use api_typed::storage::{pod_claim_keys, volume_name, volume_node_affinity};
use client_core::clock::MonotonicTime;
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};

use super::outages::{MAX_FOREIGN_DELAY, NodeRecord, Outages, Rise, State};
use super::{POLL_SECONDS, Release, RouteVerdict, check_routes};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::Context;
use crate::framework::plan::{LiveReadResults, Plan};
use crate::framework::time::add_seconds;

/// Time after an outage in which a node probes its pods, reports them, and updates its routing.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// Time for which nodes must be heard after a rise of errors. Requests fail at once, but a node
/// reports a fault only when the fault has lasted for 2 seconds.
const DETECTION_TIME: Duration = Duration::from_secs(3);
/// Length of an outage that can cause the three crashes which fail a release.
const LONG_OUTAGE: Duration = Duration::from_secs(8);
/// Time after the last heartbeat of a lost node in which its pods can still get requests.
const REROUTING_TIME: Duration = Duration::from_secs(45);
/// Maximum time after an outage in which errors are put down to pods that are starting again.
const RESTART_TIME: Duration = Duration::from_secs(300);

/// Nodes of a release, in one reconcile.
pub struct ReleaseNodes<'a> {
    outages: &'a Outages,
    now: Timestamp,
    moment: MonotonicTime,
    names: BTreeSet<String>,
    /// Nodes with a pod that [`may_serve_data`].
    data_nodes: BTreeSet<String>,
    /// Latest [`Self::end_of_restart`] of all pods.
    restarting_until: MonotonicTime,
}

impl<'a> ReleaseNodes<'a> {
    /// Returns the nodes of a release without workloads.
    pub fn new(outages: &'a Outages, cx: &Context) -> Self {
        Self {
            outages,
            now: cx.now,
            moment: cx.moment,
            names: BTreeSet::new(),
            data_nodes: BTreeSet::new(),
            restarting_until: MonotonicTime::ZERO,
        }
    }

    /// Adds the nodes of a workload with these pods. If such a node has an outage, returns a
    /// message that names the node. Adds the time of the next look to the plan.
    pub fn add_workload(
        &mut self,
        cache: &Cache,
        pods: &[&Pod],
        plan: &mut Plan,
    ) -> Option<String> {
        if !self.outages.is_enabled {
            return None;
        }
        plan.requeue_at(add_seconds(self.now, POLL_SECONDS));

        let state = self.outages.state.lock();
        let mut names = BTreeSet::new();
        for pod in pods.iter().filter(|pod| !is_terminal(pod)) {
            let Some(name) = node_name(pod) else {
                let awaited = awaited_node(cache, &state, pod);
                if may_serve_data(pod) {
                    self.data_nodes.extend(awaited.clone());
                }
                names.extend(awaited);
                continue;
            };
            if let Some(node) = state.nodes.get(name)
                && !is_replaced(pod, node, pods)
            {
                names.insert(name.to_owned());
                if may_serve_data(pod) {
                    self.data_nodes.insert(name.to_owned());
                }
                self.restarting_until = self
                    .restarting_until
                    .max(self.end_of_restart(&state, pod, node));
            }
        }

        let waiting = names.iter().find_map(|name| {
            let fault = state.nodes.get(name)?.fault.as_ref()?;
            Some(format!("waiting for node {name}: {fault}"))
        });
        self.names.extend(names);
        waiting
    }

    /// Returns whether so many seconds of observed time have passed since a time. Otherwise adds
    /// the time of the next check to the plan.
    pub fn has_observed(&self, since: Timestamp, seconds: i64, plan: &mut Plan) -> bool {
        if !plan.is_due(add_seconds(since, seconds), self.now) {
            return false;
        }
        if !self.outages.is_enabled {
            return true;
        }

        let state = self.outages.state.lock();
        let period = self.to_moment(since)..self.observed_until(&state);
        let is_over = self.observed_time(&state, period).as_secs() >= seconds.unsigned_abs();
        if !is_over {
            plan.requeue_at(add_seconds(self.now, 1));
        }
        is_over
    }

    /// Groups pods by the time from which their crashes count, at the earliest `since`. A program
    /// may crash only because its disk hangs, or because the host of its database is down.
    pub fn crashes_count_from<'p>(
        &self,
        pods: impl IntoIterator<Item = &'p Pod>,
        since: Timestamp,
    ) -> BTreeMap<Timestamp, Vec<&'p Pod>> {
        let state = self.outages.state.lock();
        let limit = since
            .checked_add(MAX_FOREIGN_DELAY)
            .unwrap_or(Timestamp::MAX);
        let mut for_all = since;
        for name in &self.names {
            let mut until = self.excuses_crashes_until(&state, name, since);
            if !self.data_nodes.contains(name) {
                until = until.min(limit);
            }
            for_all = for_all.max(until);
        }

        let mut groups: BTreeMap<Timestamp, Vec<&Pod>> = BTreeMap::new();
        for pod in pods {
            let mut from = for_all;
            if let Some(name) = node_name(pod)
                && self.names.contains(name)
            {
                from = from.max(self.excuses_crashes_until(&state, name, since));
            }
            groups.entry(from).or_default().push(pod);
        }
        groups
    }

    /// Returns until when the outages of a node can explain crashes, at the earliest `since`.
    fn excuses_crashes_until(&self, state: &State, name: &str, since: Timestamp) -> Timestamp {
        let Some(node) = state.nodes.get(name) else {
            return since;
        };
        if node.fault.is_some() {
            return Timestamp::MAX;
        }

        let mut until = since;
        for outage in &node.history.outages {
            if outage.end >= outage.start + LONG_OUTAGE && outage.end > self.to_moment(since) {
                until = until.max(self.to_wall(outage.end.max(self.restarting_until)));
            }
        }
        until
    }

    /// Like [`check_routes`], but in observed time, and without errors that an outage can explain.
    pub fn check_routes(&self, release: &Release, reads: &LiveReadResults) -> RouteVerdict {
        if !self.outages.is_enabled || release.observed_until <= release.observed_from {
            return check_routes(release, self.now, reads);
        }

        let mut state = self.outages.state.lock();
        let key = (
            release.namespace.to_owned(),
            release.routes.to_vec(),
            release.began,
        );
        let mut rise = state.rises.get(&key).copied().unwrap_or_default();
        rise.checked_at = self.moment;

        let observed = self.postpone(&state, release, &rise);
        let mut verdict = check_routes(&observed, self.now, reads);
        let is_decided = match verdict {
            RouteVerdict::Failed { .. } => {
                self.is_to_blame(&state, self.to_moment(observed.observed_from), &mut rise)
            }
            RouteVerdict::Passed(_) => self.records(&state).all(|node| node.fault.is_none()),
            RouteVerdict::Observing(_) => {
                rise.seen_at = None;
                true
            }
            RouteVerdict::Read(_) => true,
        };
        if !is_decided {
            verdict = RouteVerdict::Observing(add_seconds(self.now, 1));
        }

        state.rises.insert(key, rise);
        verdict
    }

    /// Returns the release with an observation that begins after the last excused rise, and that is
    /// longer by the time of the outages.
    fn postpone<'r>(&self, state: &State, release: &Release<'r>, rise: &Rise) -> Release<'r> {
        let mut observed_from = release.observed_from;
        if let Some(excused_at) = rise.last_excused_at {
            observed_from = observed_from.max(self.to_wall(excused_at));
        }

        // Without recent reports, the controller has an outage that is not recorded yet.
        let end = self
            .moment
            .min(state.controller.observed_at + CATCH_UP_TIME);
        let observed = self.observed_time(state, self.to_moment(observed_from)..end);
        let lost = self.age(release.observed_from).saturating_sub(observed);
        Release {
            observed_from,
            observed_until: add_seconds(release.observed_until, lost.as_secs().cast_signed()),
            ..*release
        }
    }

    /// Returns whether the errors since a time are certainly the fault of the release.
    fn is_to_blame(&self, state: &State, since: MonotonicTime, rise: &mut Rise) -> bool {
        let since = since.saturating_sub(CATCH_UP_TIME);
        let has_own_outage = self.restarting_until > since
            || state.controller.has_outage_after(since)
            || self
                .records(state)
                .any(|node| node.history.has_outage_after(since));

        // Any other node can have a gateway, a pod that was replaced, or a database of another App.
        let may_wait = rise
            .first_excused_at
            .is_none_or(|first| self.moment < first + MAX_FOREIGN_DELAY);
        let has_foreign_outage = state.nodes.values().any(|node| {
            node.history.has_outage_after(since) && node.heard_at + REROUTING_TIME > since
        });

        if has_own_outage || may_wait && has_foreign_outage {
            rise.seen_at = None;
            rise.first_excused_at.get_or_insert(self.moment);
            rise.last_excused_at = Some(self.moment);
            return false;
        }
        self.observed_until(state) >= *rise.seen_at.get_or_insert(self.moment) + DETECTION_TIME
    }

    /// Returns until when a pod was not ready after the last outage of its node. An outage of the
    /// controller counts too, because the node may have rebooted meanwhile.
    fn end_of_restart(&self, state: &State, pod: &Pod, node: &NodeRecord) -> MonotonicTime {
        let last_outages = [node.history.outages.back(), state.controller.outages.back()];
        let Some(outage) = last_outages
            .into_iter()
            .flatten()
            .max_by_key(|outage| outage.end)
        else {
            return MonotonicTime::ZERO;
        };
        if !is_active(pod) || self.to_moment(pod.creation_timestamp()) > outage.end {
            return MonotonicTime::ZERO;
        }
        let ready_at = self.to_moment(ready_since(pod).unwrap_or(self.now));
        ready_at.min(outage.end + RESTART_TIME)
    }

    /// Returns the time up to which all nodes have given evidence.
    fn observed_until(&self, state: &State) -> MonotonicTime {
        let times = self.records(state).map(|node| node.history.observed_at);
        times.fold(state.controller.observed_at, Ord::min)
    }

    /// Returns the length of a period without its outages.
    fn observed_time(&self, state: &State, period: Range<MonotonicTime>) -> Duration {
        let of_nodes = self.records(state).flat_map(|node| &node.history.outages);
        let mut outages: Vec<_> = of_nodes.chain(&state.controller.outages).collect();
        outages.retain(|outage| outage.end > period.start);
        outages.sort_by_key(|outage| outage.start);

        let mut observed = Duration::ZERO;
        let mut position = period.start;
        for outage in outages {
            observed += outage.start.min(period.end).saturating_sub(position);
            position = position.max(outage.end + CATCH_UP_TIME);
        }
        observed + period.end.saturating_sub(position)
    }

    fn records<'s>(&'s self, state: &'s State) -> impl Iterator<Item = &'s NodeRecord> {
        self.names.iter().filter_map(|name| state.nodes.get(name))
    }

    fn age(&self, time: Timestamp) -> Duration {
        self.now.duration_since(time.min(self.now)).unsigned_abs()
    }

    fn to_moment(&self, time: Timestamp) -> MonotonicTime {
        self.moment.saturating_sub(self.age(time))
    }

    fn to_wall(&self, moment: MonotonicTime) -> Timestamp {
        let age = self.moment.saturating_sub(moment);
        add_seconds(self.now, -age.as_secs().cast_signed())
    }
}

/// Returns whether pods on other nodes may need data that only this pod has.
fn may_serve_data(pod: &Pod) -> bool {
    let is_daemon = pod
        .controller()
        .is_some_and(|owner| owner.kind == DaemonSet::KIND);
    !is_daemon && !is_replica_without_data(pod)
}

/// Returns whether a workload goes on without one of its pods. A host that stays off then does not
/// hold up the release.
fn is_replaced(pod: &Pod, node: &NodeRecord, pods: &[&Pod]) -> bool {
    let mut active = pods.iter().filter(|other| is_active(other));
    is_replica_without_data(pod)
        && (pod.is_terminating() || !node.is_ready)
        && active.clone().all(|other| node_name(other).is_some())
        && active.any(|other| node_name(other) != node_name(pod))
}

/// Returns the node on which an unscheduled pod depends: of the nodes that its selectors and its
/// volumes allow, the node that has been without an outage for the longest time.
fn awaited_node(cache: &Cache, state: &State, pod: &Pod) -> Option<String> {
    let mut affinities = vec![required_node_affinity(pod.spec.as_ref()?)];
    for key in pod_claim_keys(pod) {
        if let Some(claim) = cache.get::<PersistentVolumeClaim>(&key)
            && let Some(name) = volume_name(claim)
            && let Some(volume) = cache.get::<PersistentVolume>(&Key::cluster(name))
        {
            affinities.push(volume_node_affinity(volume));
        }
    }

    let allowed = cache.all::<Node>().filter(|node| {
        affinities
            .iter()
            .all(|affinity| affinity.matches(node.name(), &node.metadata.labels))
    });
    let best =
        allowed.min_by_key(|node| Some(state.nodes.get(node.name())?.history.outages.back()?.end));
    Some(best?.name().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::framework::cache::{CacheSnapshot, ReadableKinds};
    use crate::framework::settings::ControllerSettings;

    fn pod(kind: &str, node: &str) -> Pod {
        let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "a", "uid": "a",
            "controller": true});
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"ownerReferences": [owner]},
            "spec": {"nodeName": node, "containers": []}});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn only_a_node_with_data_excuses_crashes_elsewhere_for_ever() {
        let outages = Outages::new(&ControllerSettings {
            awaits_nodes: true,
            ..ControllerSettings::default()
        });
        outages
            .state
            .lock()
            .nodes
            .entry("bad".into())
            .or_default()
            .fault = Some("off".into());

        let snapshot = CacheSnapshot::default();
        let readable = ReadableKinds::default();
        let cache = Cache::new(&snapshot, &readable);
        let since = Timestamp::UNIX_EPOCH;
        for (kind, expected) in [
            ("DaemonSet", add_seconds(since, 300)),
            ("ReplicaSet", add_seconds(since, 300)),
            ("StatefulSet", Timestamp::MAX),
        ] {
            let mut nodes = ReleaseNodes {
                outages: &outages,
                now: since,
                moment: MonotonicTime::ZERO,
                names: BTreeSet::new(),
                data_nodes: BTreeSet::new(),
                restarting_until: MonotonicTime::ZERO,
            };
            let stalled = pod(kind, "bad");
            let healthy = pod("ReplicaSet", "good");
            nodes.add_workload(&cache, &[&stalled], &mut Plan::default());

            let groups = nodes.crashes_count_from([&stalled, &healthy], since);
            assert!(groups[&expected].contains(&&healthy), "{kind}");
            assert!(groups[&Timestamp::MAX].contains(&&stalled), "{kind}");
        }
    }
}
