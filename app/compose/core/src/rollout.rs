//! Deployments, StatefulSets, DaemonSets, Jobs and CronJobs: in which order and how their pods are
//! replaced.

use std::collections::BTreeMap;

use api_typed::anonymous_volume::RENEWS_VOLUMES;
use api_typed::app::{
    DEPENDS_ON, MAY_COMPLETE, PodOwner, ROLLBACK, RollbackPolicy, RolloutPolicy, START_PERIOD,
    StartCondition, format_dependencies,
};
use compose_model::{Condition, UpdateConfig};
use oci::Digest;
use serde_json::{Value, json};

use crate::anonymous;
use crate::container::health::{self, Healthcheck};
use crate::context::{Context, Key, seconds};
use crate::extension::{self, EXTENSION, ProjectExtension, Schedule};
use crate::identity;
use crate::lifecycle::RESTARTS_AFTER;
use crate::names::service_label;
use crate::placement::Templates;
use crate::pod::annotations;
use crate::template::{Template, without_hints};
use crate::workload::{Kind, Workload, Workloads};

/// Annotation of a pod: a hash of the pod templates of its dependencies with `restart: true`.
const RESTARTS_WITH: &str = "app.orlop.dev/restarts-with";
/// Default of a Deployment's `progressDeadlineSeconds`, which must exceed `minReadySeconds`.
const DEPLOYMENT_DEADLINE: i32 = 600;
/// Seconds between the removal of a pod from its Services and the stop signal, in a rolling update.
const DRAIN_SECONDS: i32 = 2;

/// A workload whose object has been added.
struct Added {
    /// Its pod template without hints.
    template: Value,
    /// Whether it gets new pods.
    is_replaced: bool,
}

/// Adds the objects of all workloads.
pub(crate) fn add<'a>(
    cx: &mut Context<'a>,
    workloads: &Workloads<'_, 'a>,
    mut templates: Templates<'a>,
) {
    let mut done = BTreeMap::<&str, Added>::new();
    // A template depends on the templates of its dependencies, which have no cycles.
    while let Some((name, workload)) = workloads.iter().find(|(name, workload)| {
        !done.contains_key(*name)
            && workload
                .dependencies
                .keys()
                .all(|name| done.contains_key(name))
    }) {
        let mut template = templates.remove(name).unwrap_or_default();
        let followed = workload
            .dependencies
            .iter()
            .filter(|(_, dependency)| dependency.restart);
        let followed: Vec<&Added> = followed.filter_map(|(name, _)| done.get(name)).collect();
        let hash = restarts_with(&followed, template.previous(cx));
        template
            .annotations
            .extend(hash.map(|hash| (RESTARTS_WITH.to_owned(), hash)));
        check_health_conditions(cx, workloads, workload);

        let plain = without_hints(&template.to_json());
        let deployed = template.previous_json(cx);
        let mut is_deployed = is_same(deployed, &plain);
        // The annotation would replace pods whose anonymous volumes have no claim yet.
        let must_stay = is_deployed && !template.anonymous.is_empty();
        if workload.may_complete && !cx.options.plain && !must_stay {
            template
                .annotations
                .insert(MAY_COMPLETE.to_owned(), "true".to_owned());
            for container in &mut template.containers {
                container["restartPolicy"] = json!("OnFailure");
            }
            is_deployed = is_same(deployed, &without_hints(&template.to_json()));
        }
        anonymous::keep(cx, workload, &mut template, is_deployed);
        // A new host name would replace pods whose anonymous volumes have no claim yet.
        if !is_deployed || template.anonymous.is_empty() {
            identity::keep_host_name(cx, workload, &mut template);
        }
        let is_replaced = add_workload(cx, workload, &template);
        done.insert(
            name,
            Added {
                template: plain,
                is_replaced,
            },
        );
    }
}

/// Returns the value of [`RESTARTS_WITH`]. It changes when a followed workload is replaced, and
/// only then: after `up --no-deps`, the hash in the `previous` workload can come from an edit which
/// was never deployed.
fn restarts_with(followed: &[&Added], previous: Option<&PodOwner<'_>>) -> Option<String> {
    if followed.is_empty() {
        return None;
    }

    let earlier = previous.and_then(|owner| owner.pod_annotation(RESTARTS_WITH));
    if let Some(earlier) = earlier
        && followed.iter().all(|added| !added.is_replaced)
    {
        return Some(earlier.to_owned());
    }

    let templates: String = followed
        .iter()
        .map(|added| added.template.to_string())
        .collect();
    Some(Digest::of(format!("{templates}{}", earlier.unwrap_or_default()).as_bytes()).to_string())
}

/// Returns whether a deployed template differs from `plain` only in its hints and in the delay of
/// the stop signal.
fn is_same(deployed: &Value, plain: &Value) -> bool {
    let mut delayed = plain.clone();
    delay_stop_signal(&mut delayed["spec"]);

    let deployed = without_hints(deployed);
    deployed == *plain || deployed == delayed
}

/// Returns the limits of the App's rollouts.
pub(crate) fn policy(
    cx: &mut Context<'_>,
    workloads: &Workloads<'_, '_>,
    extension: &ProjectExtension,
) -> RolloutPolicy {
    let mut policy = RolloutPolicy::default();
    let mut monitor = None;
    for workload in workloads.values() {
        let checks = workload
            .members
            .iter()
            .filter_map(|member| Healthcheck::of(member, workload.kind));
        policy.progress_deadline_seconds = checks
            .map(|check| check.deadline())
            .fold(policy.progress_deadline_seconds, u32::max);
        let Some(config) = update_config(workload) else {
            continue;
        };
        monitor = monitor.max(
            config
                .monitor
                .map(|duration| seconds(duration).unsigned_abs()),
        );
        let key = workload
            .key()
            .at("deploy")
            .at("update_config")
            .at("failure_action");
        match config.failure_action.as_deref() {
            None | Some("rollback") => {}
            Some("pause" | "continue") if extension.auto_rollback.is_some() => {}
            Some("pause" | "continue") => {
                policy.auto_rollback = false;
                cx.warn(&key, "turns the automatic rollback off for all services");
            }
            Some(_) => cx.refuse(&key, "must be rollback, pause or continue"),
        }
    }
    RolloutPolicy {
        auto_rollback: extension.auto_rollback.unwrap_or(policy.auto_rollback),
        progress_deadline_seconds: extension
            .progress_deadline
            .unwrap_or(policy.progress_deadline_seconds),
        adaptive_deadline: false,
        observation_seconds: extension
            .observation
            .or(monitor)
            .unwrap_or(policy.observation_seconds),
    }
}

fn update_config<'a>(workload: &Workload<'_, 'a>) -> Option<&'a UpdateConfig> {
    workload.deploy()?.update_config.as_ref()
}

/// A pod without probes is ready at once, so waiting for its health would mean nothing.
fn check_health_conditions(
    cx: &mut Context<'_>,
    workloads: &Workloads<'_, '_>,
    workload: &Workload<'_, '_>,
) {
    for service in workload.members.iter().map(|member| member.service) {
        for (name, _) in service
            .depends_on
            .iter()
            .filter(|(_, dependency)| dependency.condition == Condition::Healthy)
        {
            let mut all = workloads
                .values()
                .flat_map(|other| other.members.iter().map(|member| (member, other.kind)));
            let Some((other, kind)) = all.find(|(member, _)| member.service.name == *name) else {
                continue;
            };
            let key = Key::of(service).at("depends_on").at(name);
            if Healthcheck::of(other, kind).is_some() {
                continue;
            }
            if other.image.config.is_some() || health::is_disabled(other) {
                let message = format!(
                    "{name} has no healthcheck; add one, or use the condition service_started"
                );
                cx.refuse(&key, message);
            } else {
                let message = format!(
                    "the HEALTHCHECK of the image is unknown, so it is not waited for; give \
                     {name} a healthcheck"
                );
                cx.warn(&key, message);
            }
        }
    }
}

/// Returns whether the workload gets new pods.
fn add_workload<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    template: &Template,
) -> bool {
    let key = workload.key();
    let labels = workload
        .deploy()
        .map(|deploy| deploy.labels.clone())
        .unwrap_or_default();
    let mut annotations = annotations(cx, &key.at("deploy").at("labels"), &labels);
    annotations.extend(depends_on(workload).map(|value| (DEPENDS_ON.to_owned(), value)));
    let followed = workload
        .dependencies
        .iter()
        .filter(|(_, dependency)| dependency.restart);
    let followed = followed
        .map(|(name, _)| service_label(name))
        .reduce(|all, name| format!("{all},{name}"));
    annotations.extend(followed.map(|names| (RESTARTS_AFTER.to_owned(), names)));

    let checks = workload
        .members
        .iter()
        .filter_map(|member| Healthcheck::of(member, workload.kind));
    let start_period = checks
        .map(|check| check.start_period)
        .max()
        .filter(|seconds| *seconds > 0 && !cx.options.plain);
    annotations.extend(start_period.map(|seconds| (START_PERIOD.to_owned(), seconds.to_string())));

    annotations.extend(rollback(cx, workload).map(|value| (ROLLBACK.to_owned(), value.to_owned())));
    if workload.members.iter().any(|member| member.renews_volumes) {
        annotations.insert(RENEWS_VOLUMES.to_owned(), "true".to_owned());
    }

    let selector = workload.selector(cx);
    let replicas = workload.main.service.replicas();
    let (kind, mut spec) = match workload.kind {
        Kind::Job { retries } => {
            // An evicted pod is no failure of the program. Only pods that are not restarted in
            // place can have the rule.
            let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
            let spec = json!({
                "completions": replicas,
                "parallelism": replicas,
                "backoffLimit": retries.unwrap_or(i32::MAX),
                "podFailurePolicy": retries.map(|_| json!({"rules": [rule]})),
            });
            (("batch/v1", "Job"), spec)
        }
        Kind::Deployment if template.claim_template.is_some() => (
            ("apps/v1", "StatefulSet"),
            stateful_set(cx, workload, template),
        ),
        Kind::Deployment | Kind::DaemonSet => {
            let strategy = strategy(cx, workload, template);
            let min_ready = min_ready_seconds(workload, template);
            let mut spec =
                json!({"selector": {"matchLabels": selector}, "minReadySeconds": min_ready});
            if workload.kind == Kind::DaemonSet {
                spec["updateStrategy"] = strategy;
                (("apps/v1", "DaemonSet"), spec)
            } else {
                (spec["strategy"], spec["replicas"]) = (strategy, json!(replicas));
                let too_long = min_ready.filter(|seconds| *seconds >= DEPLOYMENT_DEADLINE);
                spec["progressDeadlineSeconds"] =
                    json!(too_long.map(|seconds| seconds.saturating_add(DEPLOYMENT_DEADLINE)));
                (("apps/v1", "Deployment"), spec)
            }
        }
    };
    spec["template"] = template.to_json();
    if spec["strategy"]["type"] == "RollingUpdate" || template.claim_template.is_some() {
        delay_stop_signal(&mut spec["template"]["spec"]);
    }
    let previous = template.previous_json(cx);
    let is_replaced = without_hints(previous) != without_hints(&spec["template"]);
    if !is_replaced {
        spec["template"] = previous.clone();
    }
    let (kind, spec) = match (&workload.main.schedule, workload.kind) {
        (Some(schedule), Kind::Job { .. }) => (("batch/v1", "CronJob"), cron_job(schedule, &spec)),
        _ => (kind, spec),
    };
    let object =
        json!({"metadata": {"labels": selector, "annotations": annotations}, "spec": spec});
    cx.add(&key, kind, &workload.name, object);
    is_replaced
}

/// Returns the value of [`ROLLBACK`], if the workload needs the annotation.
fn rollback(cx: &mut Context<'_>, workload: &Workload<'_, '_>) -> Option<&'static str> {
    let key = workload.key().at(EXTENSION).at("rollback");
    let members = workload.members.iter();
    let mut policies: Vec<_> = members
        .map(|member| extension::rollback(cx, member.service))
        .collect();
    policies.dedup();
    if policies.len() > 1 {
        cx.refuse(&key, "must be the same for all services that share a pod");
    }

    let value = match policies.pop()?? {
        RollbackPolicy::Always => "always",
        RollbackPolicy::Never => "never",
        RollbackPolicy::WithoutVolume => return None,
    };
    if matches!(workload.kind, Kind::Job { .. }) {
        cx.warn(&key, "is ignored: a rollback runs no task");
        return None;
    }
    Some(value)
}

/// Returns the `spec` of a CronJob whose Jobs have the `spec` `job`.
fn cron_job(schedule: &Schedule, job: &Value) -> Value {
    json!({
        "schedule": schedule.cron,
        "timeZone": schedule.time_zone,
        "concurrencyPolicy": "Forbid",
        "successfulJobsHistoryLimit": 3,
        "failedJobsHistoryLimit": 1,
        "jobTemplate": {"spec": job},
    })
}

/// Returns the `spec` of a StatefulSet, without its pod template.
fn stateful_set(cx: &mut Context<'_>, workload: &Workload<'_, '_>, template: &Template) -> Value {
    if workload.update_order() == Some("start-first") {
        let message = "is ignored: each replica stops before its successor gets its anonymous \
                       volumes, while the others serve";
        cx.warn(
            &workload.key().at("deploy").at("update_config").at("order"),
            message,
        );
    }
    let parallelism = update_config(workload).and_then(|config| config.parallelism);
    json!({
        "selector": {"matchLabels": workload.selector(cx)},
        "replicas": workload.main.service.replicas(),
        "minReadySeconds": min_ready_seconds(workload, template),
        "podManagementPolicy": "Parallel",
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": at_once(parallelism, false)}},
        "volumeClaimTemplates": [template.claim_template],
    })
}

/// Returns how many pods are replaced at the same time.
fn at_once(parallelism: Option<u64>, starts_first: bool) -> Value {
    match parallelism {
        None if !starts_first => json!(1),
        None | Some(0) => json!("100%"),
        Some(count) => json!(count.min(u64::from(i32::MAX.unsigned_abs()))),
    }
}

/// Lets the requests of a replaced pod end. Many programs exit at the stop signal, whatever they
/// are doing, and nodes learn of the pod's removal only after it. A `pre_stop` hook of the service
/// takes the place of this delay.
fn delay_stop_signal(pod: &mut Value) {
    for container in pod["containers"].as_array_mut().into_iter().flatten() {
        if container["lifecycle"]["preStop"].is_null() {
            container["lifecycle"]["preStop"] = json!({"sleep": {"seconds": DRAIN_SECONDS}});
        }
    }
    let grace_period = pod["terminationGracePeriodSeconds"]
        .as_i64()
        .unwrap_or_default();
    pod["terminationGracePeriodSeconds"] = json!(grace_period + i64::from(DRAIN_SECONDS));
}

/// Returns the value of [`DEPENDS_ON`], if the workload needs one.
fn depends_on(workload: &Workload<'_, '_>) -> Option<String> {
    let labels: Vec<String> = workload
        .dependencies
        .keys()
        .map(|name| service_label(name))
        .collect();
    let conditions = workload
        .dependencies
        .values()
        .map(|dependency| match dependency.condition {
            Condition::Started => StartCondition::Started,
            Condition::Healthy => StartCondition::Healthy,
            Condition::CompletedSuccessfully => StartCondition::Completed,
        });
    (!labels.is_empty())
        .then(|| format_dependencies(labels.iter().map(String::as_str).zip(conditions)))
}

/// A container without a probe is ready even if it is about to exit. It must not replace a working
/// one that quickly.
fn min_ready_seconds(workload: &Workload<'_, '_>, template: &Template) -> Option<i32> {
    let lacks_probe = template
        .containers
        .iter()
        .any(|container| container["startupProbe"].is_null());
    let delay = update_config(workload)
        .and_then(|config| config.delay)
        .map(seconds)
        .filter(|delay| *delay > 0);
    delay.or((lacks_probe && !template.is_exclusive).then_some(1))
}

fn strategy(cx: &mut Context<'_>, workload: &Workload<'_, '_>, template: &Template) -> Value {
    let key = workload.key().at("deploy").at("update_config");
    let config = update_config(workload).cloned().unwrap_or_default();
    // An additional pod may find no node that lacks a replica.
    let fills_nodes = template.spec["affinity"]["podAntiAffinity"].is_object();
    let starts_first = match config.order.as_deref() {
        None => !template.is_exclusive && !fills_nodes,
        Some("start-first") => {
            if template.is_exclusive {
                let message = "the old and the new pod use the same volumes, ports or devices at the same time";
                cx.warn(&key.at("order"), message);
            }
            true
        }
        Some(_) => false,
    };
    let at_once = at_once(config.parallelism, starts_first);
    // A rolling update starts the new pod while the old one is still stopping.
    if !starts_first && template.is_exclusive && workload.kind == Kind::Deployment {
        if config.parallelism.is_some_and(|count| count > 0) && workload.main.service.replicas() > 1
        {
            let message = "is ignored: all pods are stopped first; or set order: start-first";
            cx.warn(&key.at("parallelism"), message);
        }
        return json!({"type": "Recreate"});
    }
    let (surge, unavailable) = if starts_first {
        (at_once, json!(0))
    } else {
        (json!(0), at_once)
    };
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}})
}
