//! Section about PersistentVolumeClaims.

use api::component::json;
use api_admin::restore::RestoreLock;
use api_typed::storage::{claim_class, find_class, pod_claim_keys, volume_name, waits_for_first_consumer};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize as _;
use serde_json::Value;

use crate::status::fields::{self, condition_text, condition_with, text_at};
use crate::status::observation::{CLAIMS, NAMESPACES, Observation, PODS, Reading, STORAGE_CLASSES};
use crate::status::report::{Finding, Health, Section};

/// Time in which a claim is expected to be bound.
const BIND_TIME: SignedDuration = SignedDuration::from_secs(30);

/// Checks that each claim is bound, or waits for its first consumer, and that no restore is unfinished.
pub fn check(observation: &Observation) -> Reading<Section> {
    let result = |claim: &Value| {
        let finding = check_claim(observation, claim).unwrap_or_else(|failure| Some(failure.into()));
        finding.map(|it| it.about("PersistentVolumeClaim", claim))
    };
    let mut section = Section::counting(observation.objects(CLAIMS)?.values().map(result).collect(), "ok");
    match observation.objects(NAMESPACES) {
        Ok(namespaces) => section.findings.extend(namespaces.values().filter_map(check_restore)),
        Err(failure) => section.findings.push(failure.into()),
    }
    Ok(section)
}

fn check_restore(namespace: &Value) -> Option<Finding> {
    let lock = RestoreLock::of(namespace)?;
    let name = fields::name(namespace);
    let message = format!("its restore has not finished; {}", lock.advice(name));
    Some(Health::Problem.finding("RestoreUnfinished", message).named("Namespace", name))
}

fn check_claim(observation: &Observation, claim: &Value) -> Reading<Option<Finding>> {
    let mut resize_errors = ["ControllerResizeError", "NodeResizeError"].into_iter();
    Ok(match text_at(claim, "/status/phase") {
        "Lost" => Some(Health::Problem.finding("Lost", "its volume no longer exists")),
        _ if fields::is_terminating(claim) => {
            Some(Health::Warning.finding("Terminating", "is deleted as soon as no pod uses it"))
        }
        "Bound" => resize_errors.find_map(|kind| condition_with(claim, kind, "True")).map(|condition| {
            Health::Problem
                .finding("ResizeFailed", format!("cannot be resized: {}", condition_text(condition)))
        }),
        _ => check_pending(observation, claim)?,
    })
}

fn check_pending(observation: &Observation, claim: &Value) -> Reading<Option<Finding>> {
    let typed = PersistentVolumeClaim::deserialize(claim).unwrap_or_default();
    let mut since = fields::created(claim);
    let mut why = "no volume matches it".to_owned();
    if let Some(name) = claim_class(&typed).filter(|name| !name.is_empty() && volume_name(&typed).is_none()) {
        let classes = observation.objects(STORAGE_CLASSES)?.values();
        let classes: Vec<_> =
            classes.map(|class| StorageClass::deserialize(class).unwrap_or_default()).collect();
        let class = find_class(name, classes.iter());
        why = match class {
            Some(_) => format!("no volume of the StorageClass {name} was provisioned"),
            None => format!("the StorageClass {name} does not exist"),
        };
        if class.is_some_and(waits_for_first_consumer) {
            let pods = observation.in_namespace(PODS, fields::namespace(claim))?;
            let consumers = pods.into_iter().filter(|pod| !json::is_terminal(pod) && uses(pod, claim));
            let Some(first) = consumers.map(fields::created).min() else { return Ok(None) };
            since = since.max(first);
        }
    }
    let health = Health::problem_if(observation.age(since) > BIND_TIME);
    Ok(Some(health.finding("Pending", format!("pending: {why}"))))
}

fn uses(pod: &Value, claim: &Value) -> bool {
    let pod = Pod::deserialize(pod).unwrap_or_default();
    pod_claim_keys(&pod).any(|key| &*key.name == fields::name(claim))
}
