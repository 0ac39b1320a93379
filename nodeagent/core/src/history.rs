//! Turns the samples of a node into its history (docs/adr/046-history.md).
//!
//! A *subject* is what is measured: the node, a container, a workload, a volume or a route. A
//! *series* holds the values of one metric of one subject. Samples contain cumulative counters, so
//! the [`Recorder`] keeps the previous counters and records their increase.

mod routes;
mod shortage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::component::revision::POD_TEMPLATE_HASH;
use api::history::{FINE_STEP, History, Metric, Query, Report, Scope, Subject};
use api_typed::object::{Object as _, ObjectKey};
use cri::{ContainerId, ContainerStats};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use self::routes::RouteCounters;
use self::shortage::Reported;
use crate::eviction::Observation;
use crate::stats::StatsSample;
use crate::volume::usage::VolumeUsage;

/// Size to which the series are trimmed after each sample. The budget is 8 MiB, which leaves 1 MiB
/// for the next sample and the counters.
const MAX_BYTES: usize = 7 << 20;
/// Maximum time from the schedule of a CronJob's Job to the creation of its pod, in minutes.
const MAX_JOB_MINUTES: i64 = 30 * 24 * 60;

/// Latest instance of a container, whether it runs or not.
#[derive(Clone, Debug)]
pub struct Instance {
    /// Its pod.
    pub pod: Arc<Pod>,
    /// `name` in the pod's spec.
    pub container: String,
    /// Id in the runtime.
    pub id: ContainerId,
    /// Number of restarts so far.
    pub attempt: u32,
}

/// What a node knows at one time.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// Name of the node.
    pub node: String,
    /// Usage of the node and its running containers.
    pub stats: StatsSample,
    /// Containers of the node's pods.
    pub instances: Vec<Instance>,
    /// Disk with the node's data; `None` until it is measured.
    pub disk: Option<Observation>,
    /// Usage of the claims that are mounted.
    pub volumes: BTreeMap<ObjectKey, VolumeUsage>,
    /// Metrics of the gateway: empty if none runs, `None` if it has not answered.
    pub gateway: Option<String>,
}

/// History of a node, and the counters of its last sample.
#[derive(Debug, Default)]
pub struct Recorder {
    history: History,
    /// Wall-clock time of the first sample.
    started_at: Option<Timestamp>,
    /// Monotonic time of the last sample, and the cumulative CPU time of the node at that time.
    last: Option<(Duration, Duration)>,
    /// Cumulative CPU time and throttled time of each container at the last sample.
    containers: BTreeMap<ContainerId, (Duration, Duration)>,
    /// Restarts by pod uid and container.
    attempts: BTreeMap<(String, String), u32>,
    routes: RouteCounters,
    /// Shortages of the last report.
    reported: BTreeMap<Subject, Reported>,
}

/// Values of one sample. Values for the same series, such as the pods of a workload, are added up.
#[derive(Default)]
struct Values(BTreeMap<(Subject, Metric), f64>);

// === impl Recorder ===

impl Recorder {
    /// Whether a sample is due at the monotonic time `now`. Time is divided into steps of
    /// `FINE_STEP` seconds, and each step gets one sample.
    pub fn is_due(&self, now: Duration) -> bool {
        self.last
            .is_none_or(|(last, _)| last.as_secs() / FINE_STEP < now.as_secs() / FINE_STEP)
    }

    /// Records a sample, if one is due.
    pub fn record(&mut self, now: Duration, sample: &Sample) {
        if !self.is_due(now) {
            return;
        }

        let mut values = Values::default();
        let node = Subject::node(&sample.node);
        let usage = sample.stats.node;
        let last = self.last.replace((now, usage.cpu_usage));
        let window = last.map(|(at, _)| now.saturating_sub(at).as_secs_f64());
        values.add(
            &node,
            Metric::MemoryBytes,
            usage.memory_working_set_bytes as f64,
        );
        if let Some(window) = window
            && let Some((_, last_cpu)) = last
            && let Some(used) = usage.cpu_usage.checked_sub(last_cpu)
        {
            values.add(&node, Metric::CpuCores, used.as_secs_f64() / window);
        }

        self.add_usage(sample, window, &mut values);
        self.add_restarts(sample, &mut values);

        if let Some(disk) = sample.disk {
            values.add(
                &node,
                Metric::UsedBytes,
                disk.capacity.saturating_sub(disk.available) as f64,
            );
        }
        for (claim, usage) in &sample.volumes {
            let Some(bytes) = usage.bytes else { continue };
            let volume = volume_subject(claim);
            values.add(&volume, Metric::UsedBytes, bytes.used as f64);
            values.add(&volume, Metric::CapacityBytes, bytes.total as f64);
        }

        for (route, metric, value) in self.routes.increases(sample.gateway.as_deref()) {
            values.add(&route, metric, value);
        }

        for ((subject, metric), value) in values.0 {
            self.history
                .record(now.as_secs(), subject, metric, value as f32);
        }
        self.history.trim(now.as_secs(), MAX_BYTES);
    }

    /// Returns the selected series.
    pub fn query(&self, now: Duration, query: &Query) -> Report {
        // The time of the first sample identifies this run of the agent.
        let run = self.started_at.map_or(0, |at| at.as_microsecond());
        Report {
            run,
            ..self.history.query(now.as_secs(), query)
        }
    }

    /// Adds the usage of containers. `window` is the seconds since the last sample.
    fn add_usage(&mut self, sample: &Sample, window: Option<f64>, values: &mut Values) {
        let running: BTreeMap<&ContainerId, &ContainerStats> = sample
            .stats
            .containers
            .iter()
            .map(|stats| (&stats.id, stats))
            .collect();
        for instance in &sample.instances {
            let Some(stats) = running.get(&instance.id) else {
                continue;
            };
            // A container that has started since the last sample has used all its time in the
            // window.
            let (cpu, throttled) = self
                .containers
                .get(&instance.id)
                .copied()
                .unwrap_or_default();
            // The counters of a container that has just exited read as zero.
            let Some(used) = stats.cpu_usage.checked_sub(cpu) else {
                continue;
            };

            for subject in subjects(instance) {
                values.add(
                    &subject,
                    Metric::MemoryBytes,
                    stats.memory_working_set_bytes as f64,
                );
                if let Some(window) = window {
                    values.add(&subject, Metric::CpuCores, used.as_secs_f64() / window);
                    let throttled = stats.cpu_throttled.saturating_sub(throttled);
                    values.add(&subject, Metric::ThrottledSeconds, throttled.as_secs_f64());
                }
            }
        }

        // Remember the counters. They never go back, even if they read as zero after an exit.
        let previous = std::mem::take(&mut self.containers);
        for (id, stats) in running {
            let before = previous.get(id).copied().unwrap_or_default();
            self.containers.insert(
                id.clone(),
                before.max((stats.cpu_usage, stats.cpu_throttled)),
            );
        }
    }

    fn add_restarts(&mut self, sample: &Sample, values: &mut Values) {
        let started_at = *self.started_at.get_or_insert(sample.stats.at);
        let previous = std::mem::take(&mut self.attempts);

        for instance in &sample.instances {
            let key = (instance.pod.uid().to_owned(), instance.container.clone());
            // The earlier restarts of a pod that is older than this agent are not counted, because
            // their times are unknown.
            let baseline = if instance.pod.creation_timestamp() > started_at {
                0
            } else {
                instance.attempt
            };
            let restarts = instance
                .attempt
                .saturating_sub(previous.get(&key).copied().unwrap_or(baseline));
            self.attempts.insert(key, instance.attempt);

            if restarts > 0 {
                for subject in subjects(instance) {
                    values.add(&subject, Metric::Restarts, f64::from(restarts));
                }
            }
        }
    }
}

// === impl Values ===

impl Values {
    fn add(&mut self, subject: &Subject, metric: Metric, value: f64) {
        *self.0.entry((subject.clone(), metric)).or_default() += value;
    }
}

fn volume_subject(claim: &ObjectKey) -> Subject {
    let namespace = claim.namespace.to_string();
    let name = claim.name.to_string();
    Subject {
        scope: Scope::Volume,
        namespace,
        name,
        ..Subject::default()
    }
}

/// Returns the subjects of a container and of its workload.
fn subjects(instance: &Instance) -> [Subject; 2] {
    let pod = instance.pod.as_ref();
    let (kind, name) = workload(pod);
    let subject = |scope: Scope, own_name: &str, container: &str| Subject {
        scope,
        namespace: pod.namespace().to_owned(),
        name: own_name.to_owned(),
        owner: format!("{kind}/{name}"),
        container: container.to_owned(),
    };
    [
        subject(Scope::Pod, pod.name(), &instance.container),
        subject(Scope::Workload, name, ""),
    ]
}

/// Returns the kind and name of a pod's workload. Nodes may not read ReplicaSets and Jobs, so their
/// owners are derived from the names that the controllers give them.
fn workload(pod: &Pod) -> (&str, &str) {
    use k8s_openapi::Resource as _;
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::batch::v1::Job;

    let Some(owner) = pod.controller() else {
        return ("Pod", pod.name());
    };

    // The name of a CronJob's Job ends in its scheduled time, in minutes since 1970.
    let is_scheduled_time = |suffix: &str| {
        let now = pod.creation_timestamp().as_second() / 60;
        suffix
            .parse::<i64>()
            .is_ok_and(|minute| (now - MAX_JOB_MINUTES..=now + 60).contains(&minute))
    };
    match (owner.kind.as_str(), owner.name.rsplit_once('-')) {
        (ReplicaSet::KIND, Some((name, hash))) if pod.label(POD_TEMPLATE_HASH) == Some(hash) => {
            ("Deployment", name)
        }
        (Job::KIND, Some((name, suffix))) if is_scheduled_time(suffix) => ("CronJob", name),
        (kind, _) => (kind, owner.name.as_str()),
    }
}
