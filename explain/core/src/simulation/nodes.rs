//! Imitation of nodes: pods start and stop, volumes are provisioned, and heartbeats arrive. No program runs.

mod pod_status;
mod references;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_typed::condition::HasConditions as _;
use api_typed::heartbeat::SilenceReport;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::{container_statuses, is_start_failure, is_terminal, node_name, phase};
use client_core::clock::{ClockReading, MonotonicTime};
use client_core::object::ObjectRef;
use client_core::work_queue::WorkQueue;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};

use super::api_server::{ApiServer, Request};
use super::informers::{Decoded, downcast};
use crate::view::View;

/// Time in which a pod starts, or stops.
const TRANSITION_TIME: Duration = Duration::from_secs(2);
/// Time after which a pod of a Job succeeds.
const JOB_TIME: Duration = Duration::from_secs(10);
/// Age at which an existing pod that has not started is assumed to have a problem that cannot be simulated.
const STUCK_AGE: SignedDuration = SignedDuration::from_mins(2);
/// Uptime of the server, and silence of the nodes that were lost before the simulation.
const LONG_AGO: Duration = Duration::from_secs(86_400);

/// All nodes, with their pods.
#[derive(Default)]
pub(crate) struct Nodes {
    pub nodes: BTreeMap<String, Arc<Node>>,
    /// All pods, also those without a node.
    pub pods: BTreeMap<ObjectKey, Arc<Pod>>,
    /// Why a pod cannot start, by its key.
    pub waiting: BTreeMap<ObjectKey, String>,
    /// Nodes that do nothing, with the time of their last heartbeat; `None` if it was before the simulation.
    silent: BTreeMap<String, Option<MonotonicTime>>,
    /// UIDs of existing pods that fail to start. They only start when an object that they wait for appears.
    stuck: BTreeSet<String>,
    /// UIDs of the pods of Jobs that the simulation has started.
    finishing: BTreeSet<String>,
    started: u32,
    tasks: WorkQueue<Task>,
}

/// Object to bring to its next state.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Pod(ObjectKey),
    LocalVolumes(String),
    Claim(ObjectKey),
}

// === impl Nodes ===

impl Nodes {
    /// Handles an object that exists at the start.
    pub(super) fn load(&mut self, object: &Decoded, now: ClockReading) {
        if let Some(node) = object.downcast_ref::<Node>() {
            if node
                .condition("Ready")
                .is_none_or(|ready| ready.status == "Unknown")
            {
                self.silent.insert(node.name().to_owned(), None);
            }
        } else if let Some(pod) = object.downcast_ref::<Pod>().filter(|pod| is_starting(pod)) {
            let mut reasons = container_statuses(pod)
                .filter_map(|status| status.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
            if reasons.any(is_start_failure)
                || now.wall.duration_since(pod.creation_timestamp()) > STUCK_AGE
            {
                self.stuck.insert(pod.uid().to_owned());
                self.tasks.add(Task::Pod(pod.key()));
            }
        }
        self.observe(object, false, now.moment);
    }

    /// Handles a change of an object of any kind.
    pub(super) fn observe(&mut self, object: &Decoded, is_deleted: bool, now: MonotonicTime) {
        if let Some(pod) = downcast::<Pod>(object) {
            let key = pod.key();
            if is_deleted {
                self.pods.remove(&key);
                self.waiting.remove(&key);
                return;
            }
            if is_starting(&pod) || is_stopping(&pod) {
                self.tasks
                    .add_after(Task::Pod(key.clone()), TRANSITION_TIME, now);
            }
            self.pods.insert(key, pod);
        } else if let Some(node) = downcast::<Node>(object) {
            if is_deleted {
                self.nodes.remove(node.name());
                return;
            }
            if volumes::responses(&node, Timestamp::UNIX_EPOCH).is_some() {
                self.tasks.add(Task::LocalVolumes(node.name().to_owned()));
            }
            self.nodes.insert(node.name().to_owned(), node);
        } else if let Some(claim) = object.downcast_ref::<PersistentVolumeClaim>() {
            if volumes::external_provisioner(claim).is_some() {
                self.tasks.add(Task::Claim(claim.key()));
            }
            self.retry_waiting();
        }
    }

    /// Tries again to start the pods that wait for another object.
    pub(super) fn retry_waiting(&mut self) {
        for key in self.waiting.keys() {
            self.tasks.add(Task::Pod(key.clone()));
        }
    }

    /// Stops a node without notice.
    pub(super) fn lose(&mut self, name: &str, now: MonotonicTime) {
        self.silent.entry(name.to_owned()).or_insert(Some(now));
    }

    /// Whether a node exists and works.
    pub fn is_alive(&self, name: &str) -> bool {
        self.nodes.contains_key(name) && !self.silent.contains_key(name)
    }

    /// Returns what a server would report about the heartbeats.
    pub(super) fn heartbeats(&self, now: MonotonicTime) -> SilenceReport {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let silence = |name: &String| match self.silent.get(name) {
            None => 0,
            Some(since) => millis(since.map_or(LONG_AGO, |since| now.saturating_sub(since))),
        };
        SilenceReport {
            has_quorum: true,
            uptime_millis: millis(LONG_AGO),
            silence_millis: self
                .nodes
                .keys()
                .map(|name| (name.clone(), silence(name)))
                .collect(),
            unreachable_nodes: self.silent.keys().cloned().collect(),
            ..SilenceReport::default()
        }
    }

    /// Returns when there is work again.
    pub(super) fn poll_timeout(&self) -> Option<MonotonicTime> {
        self.tasks.poll_timeout()
    }

    /// Does one task. Returns whether there was any.
    pub(super) fn step(&mut self, api: &mut ApiServer<'_>, caller: &View<'_>) -> bool {
        let Some(task) = self.tasks.pop(api.now.moment) else {
            return false;
        };
        self.tasks.done(&task);
        api.work += 1;
        match task {
            Task::Pod(key) => {
                let pod = self
                    .pods
                    .get(&key)
                    .filter(|pod| node_name(pod).is_some_and(|node| self.is_alive(node)));
                if let Some(pod) = pod.cloned() {
                    self.sync_pod(api, caller, &pod);
                }
            }
            Task::LocalVolumes(name) => {
                if let Some(node) = self.nodes.get(&name)
                    && self.is_alive(&name)
                    && let Some(patch) = volumes::responses(node, api.now.wall)
                {
                    let target = ObjectRef::of::<Node>(ObjectKey::cluster(name));
                    api.send_as_system(Request::merge_patch(&target, &patch));
                }
            }
            Task::Claim(key) => volumes::provision(api, &key),
        }
        true
    }

    /// A write that admission refuses is not repeated: the pod stays as it is, as it would in the cluster.
    fn sync_pod(&mut self, api: &mut ApiServer<'_>, caller: &View<'_>, pod: &Pod) {
        let target = ObjectRef::to(pod);
        let now = api.now.wall;
        let is_of_job = pod.controller().is_some_and(|owner| owner.kind == "Job");
        if is_stopping(pod) {
            if !is_terminal(pod) {
                api.send_as_system(Request::patch_status(
                    &target,
                    &pod_status::ended(pod, !is_of_job, now),
                ));
            }
            api.send_as_system(Request::delete(&target, Some(0)));
        } else if is_starting(pod) {
            if let Some(reason) = references::missing(api, caller, &target.key) {
                self.waiting.insert(target.key, reason);
                return;
            }
            if self.waiting.remove(&target.key).is_none() && self.stuck.contains(pod.uid()) {
                return;
            }
            self.started += 1;
            api.send_as_system(Request::patch_status(
                &target,
                &pod_status::running(pod, self.started, now),
            ));
            if is_of_job {
                self.finishing.insert(pod.uid().to_owned());
                self.tasks
                    .add_after(Task::Pod(target.key), JOB_TIME, api.now.moment);
            }
        } else if self.finishing.remove(pod.uid()) {
            api.send_as_system(Request::patch_status(
                &target,
                &pod_status::ended(pod, true, now),
            ));
        }
    }
}

fn is_starting(pod: &Pod) -> bool {
    node_name(pod).is_some() && phase(pod) == "Pending" && !pod.is_terminating()
}

/// Whether a pod is deleted, and waits for its node rather than for finalizers.
fn is_stopping(pod: &Pod) -> bool {
    pod.is_terminating()
        && !(is_terminal(pod) && pod.metadata.deletion_grace_period_seconds == Some(0))
}
