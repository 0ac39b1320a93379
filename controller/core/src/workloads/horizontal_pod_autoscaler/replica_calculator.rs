//! Computes the replicas at which a metric reaches its target. Values are in thousandths.
//!
//! See
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#algorithm-details>.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use api::component::resources::ResourceKind;
use api_typed::component::{amounts, pod_resources};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::{self, is_sidecar};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::error::MetricError;
use crate::framework::time::add_seconds;

/// Seconds after the start of a pod in which CPU usage counts only if the pod was ready during the
/// whole measurement.
const CPU_INITIALIZATION_SECONDS: i64 = 300;
/// A pod whose readiness last changed to false within this many seconds after its start has never
/// been ready.
const INITIAL_READINESS_SECONDS: i64 = 30;

/// State of a workload.
pub struct ReplicaCalculator<'a> {
    /// Pods that its selector matches.
    pub pods: Vec<&'a Pod>,
    /// Replicas in its spec.
    pub replicas: i32,
    /// Replicas in its status.
    pub status_replicas: i32,
    /// Ratios of usage to target that cause no scaling.
    pub tolerated: RangeInclusive<f64>,
    /// Current time.
    pub now: Timestamp,
}

/// Measurement of one pod.
pub struct Sample {
    /// Measured value.
    pub value: i64,
    /// Start of the measurement, if the value is CPU usage.
    pub cpu_since: Option<Timestamp>,
}

/// Target of a metric that each pod has.
#[derive(Clone, Copy)]
pub enum PodTarget<'a> {
    /// Average of the values.
    Average(i64),
    /// Percentage of what the pods, or one container of each, request.
    Utilization {
        percent: i32,
        resource: &'a str,
        container: Option<&'a str>,
    },
}

/// Sums over some pods.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    pods: i32,
    usage: i64,
    requests: i64,
}

/// Rounds up, saturating at the limits of replicas.
fn round_up(replicas: f64) -> i32 {
    (replicas.ceil() as i32).max(0)
}

// === impl Totals ===

impl Totals {
    /// Returns the usage per pod.
    pub fn average(self) -> i64 {
        self.usage / i64::from(self.pods.max(1))
    }

    /// Returns the usage in percent of the requests; `None` without requests.
    pub fn utilization(self) -> Option<i32> {
        let percent = (i128::from(self.usage) * 100).checked_div(self.requests.into())?;
        Some(i32::try_from(percent).unwrap_or(i32::MAX))
    }

    fn plus(self, other: Totals) -> Totals {
        Totals {
            pods: self.pods + other.pods,
            usage: self.usage.saturating_add(other.usage),
            requests: self.requests.saturating_add(other.requests),
        }
    }
}

// === impl PodTarget ===

impl PodTarget<'_> {
    fn ratio(self, totals: Totals) -> Result<f64, MetricError> {
        Ok(match self {
            PodTarget::Average(target) => totals.average() as f64 / target as f64,
            PodTarget::Utilization { percent, .. } => {
                f64::from(totals.utilization().ok_or(MetricError::ZeroRequests)?)
                    / f64::from(percent)
            }
        })
    }

    /// Returns the usage that is assumed for pods without metrics before scaling down.
    fn full_usage(self, totals: Totals) -> i64 {
        match self {
            PodTarget::Average(target) => target.saturating_mul(totals.pods.into()),
            PodTarget::Utilization { percent, .. } => {
                totals.requests.saturating_mul(percent.max(100).into()) / 100
            }
        }
    }

    /// Returns the request that the usage of a pod is compared with.
    fn request(self, pod: &Pod) -> Result<i64, MetricError> {
        let PodTarget::Utilization {
            resource,
            container,
            ..
        } = self
        else {
            return Ok(0);
        };
        request_of(pod, resource, container)
    }
}

/// Returns the request of a pod, or of one of its containers, to which a utilization refers.
///
/// # Errors
///
/// Fails if the container does not exist, or a request for the resource is missing.
pub fn request_of(pod: &Pod, resource: &str, container: Option<&str>) -> Result<i64, MetricError> {
    let requests = pod_resources(pod, ResourceKind::Requests);
    let pod_name = pod.name();
    if container.is_none() && !requests.pod_level.is_empty() {
        let request = requests
            .desired()
            .get(resource)
            .map(|amount| amount.milli_value());
        return request.ok_or_else(|| MetricError::NoPodRequest {
            resource: resource.into(),
            pod: pod_name.into(),
        });
    }

    let running = pod.spec.iter().flat_map(|spec| {
        spec.containers.iter().chain(
            spec.init_containers
                .iter()
                .flatten()
                .filter(|candidate| is_sidecar(candidate)),
        )
    });
    let mut total = None;
    for candidate in running.filter(|candidate| container.is_none_or(|name| candidate.name == name))
    {
        let requests = amounts(
            candidate
                .resources
                .as_ref()
                .and_then(|resources| resources.requests.as_ref()),
        );
        let Some(request) = requests.get(resource) else {
            return Err(MetricError::NoContainerRequest {
                resource: resource.into(),
                container: candidate.name.clone(),
                pod: pod_name.into(),
            });
        };
        total = Some(request.milli_value().saturating_add(total.unwrap_or(0)));
    }
    total.ok_or_else(|| MetricError::NoContainer {
        container: container.unwrap_or_default().into(),
        pod: pod_name.into(),
    })
}

// === impl ReplicaCalculator ===

impl ReplicaCalculator<'_> {
    /// Returns the replicas for samples by pod name, and the totals of the pods whose samples
    /// count.
    ///
    /// # Errors
    ///
    /// Fails if no pod has a usable sample, or a utilization refers to missing or zero requests.
    pub fn for_pod_samples(
        &self,
        samples: &BTreeMap<&str, Sample>,
        target: PodTarget,
    ) -> Result<(i32, Totals), MetricError> {
        if self.pods.is_empty() {
            return Err(MetricError::NoPods);
        }

        let [mut measured, mut unready, mut missing] = [Totals::default(); 3];
        for &pod in self
            .pods
            .iter()
            .filter(|pod| !pod.is_terminating() && pod::phase(pod) != "Failed")
        {
            let (totals, usage) = match samples.get(pod.name()) {
                _ if pod::phase(pod) == "Pending" => (&mut unready, 0),
                None => (&mut missing, 0),
                Some(sample)
                    if sample
                        .cpu_since
                        .is_some_and(|since| self.was_starting(pod, since)) =>
                {
                    (&mut unready, 0)
                }
                Some(sample) => (&mut measured, sample.value),
            };
            *totals = totals.plus(Totals {
                pods: 1,
                usage,
                requests: target.request(pod)?,
            });
        }
        if measured.pods == 0 {
            return Err(MetricError::NoPodMetrics);
        }

        // The other pods are assumed to have the usage that results in the smallest change.
        let direction = target.ratio(measured)?.total_cmp(&1.0);
        let assumed = if direction.is_gt() {
            measured.plus(unready).plus(missing)
        } else {
            measured.plus(Totals {
                usage: target.full_usage(missing),
                ..missing
            })
        };
        let ratio = target.ratio(assumed)?;
        let replicas = round_up(ratio * f64::from(assumed.pods));

        // Do not scale if these assumptions alone change the direction.
        let is_reversed = assumed.pods > measured.pods
            && (ratio.total_cmp(&1.0) != direction || replicas.cmp(&self.replicas) != direction);
        if is_reversed || self.tolerated.contains(&ratio) {
            return Ok((self.replicas, measured));
        }
        Ok((replicas, measured))
    }

    /// Whether the CPU usage that was measured from `since` on includes the start of the pod.
    fn was_starting(&self, pod: &Pod, since: Timestamp) -> bool {
        let started = pod
            .status
            .as_ref()
            .and_then(|status| status.start_time.as_ref());
        let (Some(started), Some(ready)) = (started, pod.condition("Ready")) else {
            return true;
        };

        let readiness_changed_at = ready.transition_time().unwrap_or(Timestamp::MIN);
        let is_unready = ready.status == "False";
        if self.now < add_seconds(started.0, CPU_INITIALIZATION_SECONDS) {
            is_unready || since < readiness_changed_at
        } else {
            is_unready && readiness_changed_at < add_seconds(started.0, INITIAL_READINESS_SECONDS)
        }
    }

    /// Returns the replicas at which a value of the whole workload reaches `target`.
    ///
    /// # Errors
    ///
    /// Fails if a workload with replicas must be scaled, but its selector matches no pods.
    pub fn for_value(&self, value: i64, target: i64) -> Result<i32, MetricError> {
        let ratio = value as f64 / target as f64;
        let ready = self
            .pods
            .iter()
            .filter(|pod| pod::phase(pod) == "Running" && pod::is_ready(pod));
        match self.replicas {
            0 => Ok(round_up(ratio)),
            replicas if self.tolerated.contains(&ratio) => Ok(replicas),
            _ if self.pods.is_empty() => Err(MetricError::NoPods),
            _ => Ok(round_up(ratio * ready.count() as f64)),
        }
    }

    /// Returns the number of replicas at which `value` per replica reaches `target`, and the
    /// current value per replica.
    pub fn for_average_value(&self, value: i64, target: i64) -> (i32, i64) {
        let needed = value as f64 / target as f64;
        let existing = f64::from(self.status_replicas);
        let replicas = if self.tolerated.contains(&(needed / existing)) {
            self.status_replicas
        } else {
            round_up(needed)
        };
        (replicas, (value as f64 / existing.max(1.0)).ceil() as i64)
    }
}
