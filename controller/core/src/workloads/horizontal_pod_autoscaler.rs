//! HorizontalPodAutoscaler: periodically reads the scale and the metrics of a workload, and adapts
//! its replicas.
//!
//! Rules, reasons and messages follow Kubernetes' `pkg/controller/podautoscaler`.

mod behavior;
pub(crate) mod error;
mod metrics;
pub(crate) mod replica_calculator;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;

use api::rbac::{READ, Rule};
use api::selector::LabelSelector;
use api_typed::object::Object as _;
use api_typed::time::to_api_time;
use client_core::clock::ClockStep;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, MetricSpec, MetricStatus};
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize as _;
use serde_json::{Value, json};

use self::behavior::History;
use self::error::MetricError;
use self::metrics::{Metric, Proposal};
use self::replica_calculator::ReplicaCalculator;
use self::status::{ABLE_TO_SCALE, SCALED_TO_ZERO, SCALING_ACTIVE, StatusUpdate};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{EventInfo, LiveRead, LiveReadResult, Plan, PlannedWrite};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::framework::write::{ApiWrite, ObjectRef, PatchType, Precondition};

/// Seconds between two evaluations, as in Kubernetes.
const SYNC_SECONDS: i64 = 15;
/// Seconds between two evaluations of only CPU and memory, which nodes report more often than in
/// Kubernetes.
const RESOURCE_SYNC_SECONDS: i64 = 5;

/// Controller of HorizontalPodAutoscalers.
#[derive(Default)]
pub struct HorizontalController {
    /// Recent decisions of each autoscaler.
    histories: ControllerState<BTreeMap<Key, History>>,
    /// Pod selector of each autoscaler's target, to detect autoscalers that work against each
    /// other.
    selectors: ControllerState<BTreeMap<Key, LabelSelector>>,
}

/// One evaluation of an autoscaler.
struct Evaluation<'a> {
    controller: &'a HorizontalController,
    cache: &'a Cache<'a>,
    key: &'a Key,
    autoscaler: &'a HorizontalPodAutoscaler,
    status: StatusUpdate<'a>,
    plan: Plan,
}

/// Current scale of the workload.
struct ScaleTarget {
    object: ObjectRef,
    uid: Option<String>,
    replicas: i32,
    status_replicas: i32,
    selector: String,
}

/// Reason why an evaluation ends early.
enum Stop {
    /// These live reads are needed first.
    Read(Vec<LiveRead>),
    /// Scaling is not possible: type, reason and message of the condition that is false.
    Blocked(&'static str, &'static str, String),
}

impl Controller for HorizontalController {
    const NAME: &'static str = "horizontal-pod-autoscaler";
    const RULES: &'static [Rule] = &[
        rule("autoscaling", &["horizontalpodautoscalers"], READ),
        rule(
            "autoscaling",
            &["horizontalpodautoscalers/status"],
            &["patch", "update"],
        ),
        rule("*", &["*/scale"], &["get", "patch", "update"]),
        rule("", &["pods"], &["list", "watch"]),
        rule(metrics::RESOURCE_GROUP, &["pods"], &["list"]),
        rule(metrics::CUSTOM_GROUP, &["*"], READ),
        rule(metrics::EXTERNAL_GROUP, &["*"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        // Each evaluation can scale by one more step, so its status update must not cause the next
        // one.
        w.reconciles::<HorizontalPodAutoscaler>()
            .when(|change| change.differs(|autoscaler| &autoscaler.spec))
            .reads::<Pod>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(autoscaler) = cache.get::<HorizontalPodAutoscaler>(key) else {
            self.histories.lock().remove(key);
            self.selectors.lock().remove(key);
            return Plan::default();
        };

        let status = StatusUpdate::new(autoscaler, cx.now);
        let mut evaluation = Evaluation {
            controller: self,
            cache,
            key,
            autoscaler,
            status,
            plan: Plan::default(),
        };

        let is_resource = |metric: &MetricSpec| metric.type_.ends_with("Resource");
        let seconds = match evaluation.run(cx) {
            Ok(()) if evaluation.metric_specs().iter().all(is_resource) => RESOURCE_SYNC_SECONDS,
            Ok(()) => SYNC_SECONDS,
            Err(Stop::Read(reads)) => return Plan::with_live_reads(reads),
            Err(Stop::Blocked(condition, reason, message)) => {
                evaluation.status.set(condition, false, reason, &message);
                evaluation.warn(reason, message);
                SYNC_SECONDS
            }
        };

        evaluation.status.write(&mut evaluation.plan);
        evaluation.plan.requeue_at(add_seconds(cx.now, seconds));
        evaluation.plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        for history in self.histories.lock().values_mut() {
            history.shift(step);
        }
    }
}

/// Returns one result for each path: the document, or why it cannot be read. A path that is already
/// an error stays that error. Stops the evaluation if live reads must be made first.
fn read_all<'c>(
    cx: &Context<'c>,
    paths: impl IntoIterator<Item = Result<String, MetricError>>,
) -> Result<Vec<Result<&'c Value, MetricError>>, Stop> {
    let mut documents = Vec::new();
    let mut pending_reads = Vec::new();
    for path in paths {
        match path.map(LiveRead::Path) {
            Err(error) => documents.push(Err(error)),
            Ok(read) => match cx.live_reads.get(&read) {
                Some(LiveReadResult::Document(document)) => documents.push(Ok(document.as_ref())),
                Some(LiveReadResult::Failed(error)) => {
                    documents.push(Err(MetricError::Read(error.clone())))
                }
                _ if pending_reads.contains(&read) => {}
                _ => pending_reads.push(read),
            },
        }
    }

    if pending_reads.is_empty() {
        Ok(documents)
    } else {
        Err(Stop::Read(pending_reads))
    }
}

// === impl Evaluation ===

impl<'a> Evaluation<'a> {
    fn run(&mut self, cx: &Context) -> Result<(), Stop> {
        let target = self.read_scale(cx)?;
        let message = "the HPA controller was able to get the target's current scale";
        self.status
            .set(ABLE_TO_SCALE, true, "SucceededGetScale", message);

        let spec = &self.autoscaler.spec;
        let current = target.replicas;
        self.status.next.current_replicas = Some(current);
        self.status.next.current_metrics = None;
        self.with_history(|history, _| history.observe(current, cx.now));

        let min = spec.min_replicas.unwrap_or(1);
        let (desired, reason) = if current == 0 && !self.status.is_true(SCALED_TO_ZERO) {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.status
                .set(SCALING_ACTIVE, false, "ScalingDisabled", message);
            (0, message.to_owned())
        } else if current > spec.max_replicas {
            (
                spec.max_replicas,
                "Current number of replicas above Spec.MaxReplicas".to_owned(),
            )
        } else if current < min {
            (
                min,
                "Current number of replicas below Spec.MinReplicas".to_owned(),
            )
        } else {
            let Proposal {
                replicas,
                description,
                ..
            } = self.propose(&target, cx)?;
            let desired = self.with_history(|history, status| {
                history.normalize(spec, current, replicas, cx.now, status)
            });
            if desired > current {
                (desired, format!("{description} above target"))
            } else {
                (desired, "All metrics below target".to_owned())
            }
        };

        if desired != current {
            self.rescale(target, desired, &reason, cx);
        }
        self.status.next.desired_replicas = desired;
        Ok(())
    }

    fn metric_specs(&self) -> &'a [MetricSpec] {
        self.autoscaler.spec.metrics.as_deref().unwrap_or_default()
    }

    fn with_history<T>(&mut self, change: impl FnOnce(&mut History, &mut StatusUpdate) -> T) -> T {
        let mut histories = self.controller.histories.lock();
        let history = histories.entry(self.key.clone()).or_default();
        history.reset_if_recreated(self.autoscaler.uid());
        change(history, &mut self.status)
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.plan
            .events
            .push(EventInfo::warning(self.autoscaler, reason, message));
    }

    fn read_scale(&self, cx: &Context) -> Result<ScaleTarget, Stop> {
        let failed = |error: &dyn Display| {
            self.controller.selectors.lock().remove(self.key);
            let message =
                format!("the HPA controller was unable to get the target's current scale: {error}");
            Stop::Blocked(ABLE_TO_SCALE, "FailedGetScale", message)
        };

        let reference = &self.autoscaler.spec.scale_target_ref;
        let resource = metrics::resource_of(reference, self.cache.resources())
            .map_err(|error| failed(&error))?
            .clone();
        // Otherwise the users of one namespace could scale objects of the whole cluster.
        if !resource.namespaced {
            return Err(failed(&format!(
                "{} is not a namespaced kind",
                reference.kind
            )));
        }

        let object = ObjectRef {
            resource,
            key: Key::new(&*self.key.namespace, &*reference.name),
        };
        let document = read_all(cx, [Ok(object.path(Some("scale")))])?
            .remove(0)
            .map_err(|error| failed(&error))?;
        let scale = Scale::deserialize(document).map_err(|error| failed(&error))?;
        let status = scale.status.unwrap_or_default();
        Ok(ScaleTarget {
            object,
            uid: scale.metadata.uid,
            replicas: scale.spec.and_then(|spec| spec.replicas).unwrap_or(0),
            status_replicas: status.replicas,
            selector: status.selector.unwrap_or_default(),
        })
    }

    /// Returns the pods of the target, unless another autoscaler controls one of them.
    fn select_pods(&self, text: &str) -> Result<Vec<&'a Pod>, Stop> {
        let invalid = |message: String| Stop::Blocked(SCALING_ACTIVE, "InvalidSelector", message);
        if text.is_empty() {
            return Err(invalid(
                "the HPA target's scale is missing a selector".to_owned(),
            ));
        }
        let selector = LabelSelector::parse(text).map_err(|error| {
            invalid(format!(
                "the HPA target's scale has an invalid selector: {error}"
            ))
        })?;

        let pods = self.cache.selected::<Pod>(&self.key.namespace, &selector);
        let pods: Vec<&Pod> = pods.into_iter().map(AsRef::as_ref).collect();

        // Two autoscalers that select the same pod would undo each other's scaling.
        let mut selectors = self.controller.selectors.lock();
        selectors.insert(self.key.clone(), selector);
        let selects_pods = |selector: &LabelSelector| {
            pods.iter()
                .any(|pod| selector.matches(&pod.metadata.labels))
        };
        let autoscalers = self
            .cache
            .in_namespace::<HorizontalPodAutoscaler>(&self.key.namespace);
        let selecting = autoscalers.filter(|autoscaler| {
            selectors
                .get(&Key::of_meta(&autoscaler.metadata))
                .is_some_and(selects_pods)
        });
        let names: Vec<&str> = selecting
            .map(|autoscaler| autoscaler.name())
            .take(2)
            .collect();
        if names.len() > 1 {
            let message = format!(
                "pods by selector {text} are controlled by more than one HPA: {}",
                names.join(", ")
            );
            return Err(Stop::Blocked(SCALING_ACTIVE, "AmbiguousSelector", message));
        }
        Ok(pods)
    }

    /// Returns the highest proposal of all metrics. While one of them is missing, the others cannot
    /// scale down.
    fn propose(&mut self, target: &ScaleTarget, cx: &Context) -> Result<Proposal, Stop> {
        let metrics: Option<Vec<Metric>> =
            self.metric_specs().iter().map(Metric::from_spec).collect();
        let invalid = || {
            Stop::Blocked(
                SCALING_ACTIVE,
                "InvalidMetricSourceType",
                "a metric has no source".into(),
            )
        };
        let metrics = metrics.ok_or_else(invalid)?;
        let paths = metrics.iter().map(|metric| {
            metric.path(
                self.cache.resources(),
                &self.key.namespace,
                &target.selector,
            )
        });
        let documents = read_all(cx, paths)?;

        let calculator = ReplicaCalculator {
            pods: self.select_pods(&target.selector)?,
            replicas: target.replicas,
            status_replicas: target.status_replicas,
            tolerated: behavior::tolerated_ratios(&self.autoscaler.spec),
            now: cx.now,
        };
        let mut proposals = Vec::new();
        let mut failures = Vec::new();
        let mut statuses = Vec::new();
        for (metric, document) in metrics.iter().zip(documents) {
            match document.and_then(|document| metric.propose(document, &calculator)) {
                Ok(proposal) => {
                    statuses.push(proposal.status.clone());
                    proposals.push(proposal);
                }
                Err(error) => {
                    statuses.push(MetricStatus::default());
                    failures.push((
                        metric.failure_reason(),
                        format!("failed to get {metric}: {error}"),
                    ));
                }
            }
        }
        self.status.next.current_metrics = Some(statuses);

        // `max_by_key` returns the last maximum, so reverse the order to prefer the first metric.
        let highest = proposals
            .into_iter()
            .rev()
            .max_by_key(|proposal| proposal.replicas);
        let Some(highest) =
            highest.filter(|highest| failures.is_empty() || highest.replicas >= target.replicas)
        else {
            let (reason, error) = failures.first().ok_or_else(invalid)?;
            let message = format!("the HPA was unable to compute the replica count: {error}");
            return Err(Stop::Blocked(SCALING_ACTIVE, reason, message));
        };

        let mut message = format!(
            "the HPA was able to successfully calculate a replica count from {}",
            highest.description
        );
        for (reason, error) in failures {
            message = format!("{message}; {error}");
            self.warn(reason, error);
        }
        self.status
            .set(SCALING_ACTIVE, true, "ValidMetricFound", &message);
        Ok(highest)
    }

    fn rescale(&mut self, target: ScaleTarget, desired: i32, reason: &str, cx: &Context) {
        if let Some(failure) = cx.failure {
            let message = format!(
                "the HPA controller was unable to update the target scale: {}",
                failure.message
            );
            self.status
                .set(ABLE_TO_SCALE, false, "FailedUpdateScale", &message);
            self.status.write(&mut self.plan);
        }

        if desired == 0 {
            // Written first: without this condition, zero replicas would disable the autoscaler.
            self.status.set(
                SCALED_TO_ZERO,
                true,
                "ScaledToZero",
                "the HPA controller scaled the workload to zero",
            );
            self.status.write(&mut self.plan);
        } else {
            let message = "the HPA controller did not scale the workload to zero";
            self.status
                .set(SCALED_TO_ZERO, false, "NotScaledToZero", message);
        }

        self.with_history(|history, _| history.record_scaling(target.replicas, desired, cx.now));
        let write = PlannedWrite::from(ApiWrite::Patch {
            target: target.object,
            subresource: Some("scale"),
            precondition: Precondition {
                uid: target.uid,
                resource_version: None,
            },
            kind: PatchType::Merge,
            body: json!({"spec": {"replicas": desired}}),
        });
        let message = format!("New size: {desired}; reason: {reason}");
        let failed = EventInfo::warning(
            self.autoscaler,
            "FailedRescale",
            format!("{message}; error: "),
        );
        let succeeded = EventInfo::normal(self.autoscaler, "SuccessfulRescale", &message);
        self.plan
            .push_sequential(write.on_success(succeeded).on_failure(failed));

        let message =
            format!("the HPA controller was able to update the target scale to {desired}");
        self.status
            .set(ABLE_TO_SCALE, true, "SucceededRescale", &message);
        self.status.next.last_scale_time = Some(to_api_time(cx.now));
    }
}
