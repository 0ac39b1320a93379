//! Objects that stay after their deletion: finalizers, and the content of namespaces.

use std::collections::BTreeSet;

use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::Value;

use super::service_cidr;
use super::webhook_configuration::service_problems;
use crate::context::{Context, ExplainResult};

/// Time that a controller gets for its cleanup.
const CLEANUP_TIME: SignedDuration = SignedDuration::from_mins(2);
/// Time after which a finalizer counts as abandoned if nothing suggests that it has a controller.
const REACTION_TIME: SignedDuration = SignedDuration::from_secs(3);
/// Maximum number of remaining objects that are explained.
const MAX_REMAINING: usize = 16;
/// Finalizers that the explanation of their kind covers.
const EXPLAINED_BY_KIND: [&str; 2] = [
    "kubernetes.io/pvc-protection",
    "kubernetes.io/pv-protection",
];
/// Domains of the finalizers of Kubernetes and Orlop.
const BUILTIN_DOMAINS: [&str; 4] = [
    "kubernetes.io",
    "networking.k8s.io",
    "apiextensions.k8s.io",
    "orlop.dev",
];

/// Explains the finalizers of an object that is being deleted.
pub fn explain_finalizers(cx: &Context<'_>, id: &ObjectId, object: &Value) -> ExplainResult {
    let metadata = &object["metadata"];
    let since: Option<Timestamp> = metadata["deletionTimestamp"]
        .as_str()
        .and_then(|time| time.parse().ok());
    let age = since.map_or(SignedDuration::ZERO, |since| cx.age(since));
    let all = metadata["finalizers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    let (builtin, foreign): (Vec<&str>, Vec<&str>) = all.partition(|name| is_builtin(name));
    let mut findings = Vec::new();
    for name in builtin
        .iter()
        .filter(|name| !EXPLAINED_BY_KIND.contains(*name))
    {
        if *name == api::component::service_cidr::FINALIZER {
            let in_use = service_cidr::in_use(cx, id)?;
            if !in_use.is_empty() {
                findings.extend(in_use);
                continue;
            }
        }
        let causes = if *name == "foregroundDeletion" {
            remaining(cx, &id.namespace, Some(id))
        } else {
            Vec::new()
        };
        let message = format!("is being deleted, and waits for the finalizer {name}");
        findings.push(
            waiting("WaitsForFinalizer", id, message, age, causes).field("metadata.finalizers"),
        );
    }
    if foreign.is_empty() {
        return Ok(findings);
    }
    let controllers = possible_controllers(cx, &foreign);
    let has_api = cx.resources().any(|resource| {
        foreign
            .iter()
            .any(|name| is_within(&resource.group, domain(name)))
    });
    let patience = if has_api || !controllers.is_empty() {
        CLEANUP_TIME
    } else {
        REACTION_TIME
    };
    let message = format!(
        "was deleted {} s ago, and still has the finalizer {}",
        age.as_secs(),
        foreign.join(", ")
    );
    let mut finding =
        Finding::starting("FinalizerRemains", id.clone(), message).field("metadata.finalizers");
    if age >= patience {
        finding.verdict = Verdict::Broken;
        finding
            .evidence
            .push("only the controller that has added a finalizer removes it".to_owned());
        finding.evidence.extend(controllers.iter().cloned());
        finding = if controllers.is_empty() {
            let fix = Fix::simulated("remove the finalizer, if its controller is permanently gone");
            finding.fix_field(fix, builtin)
        } else {
            finding.advice("make its controller run, and read the log of that")
        };
    }
    findings.push(finding);
    Ok(findings)
}

pub fn explain_namespace(cx: &Context<'_>, namespace: &Namespace) -> ExplainResult {
    let id = ObjectId::of(namespace);
    let Some(since) = &namespace.metadata.deletion_timestamp else {
        let finding = Finding::healthy("Active", id, "is active");
        return Ok(vec![finding.evidence(format!(
            "for the problems of its objects, run: orlop why -n {}",
            namespace.name()
        ))]);
    };
    let mut causes = remaining(cx, namespace.name(), None);
    let failure = |kind: &str| {
        namespace
            .true_condition(kind)
            .and_then(|condition| condition.message.clone())
    };
    let discovery = failure("NamespaceDeletionDiscoveryFailure");
    let content = failure("NamespaceDeletionContentFailure");
    if discovery.is_some() || content.is_some() {
        causes.extend(unavailable_apis(cx));
    }
    let message = "is being deleted, which ends when all its objects are gone".to_owned();
    let mut finding = waiting("Terminating", &id, message, cx.age(since.0), causes);
    if finding.verdict == Verdict::Unknown && (discovery.is_some() || content.is_some()) {
        finding.verdict = Verdict::Broken;
    }
    finding.evidence.extend(
        discovery
            .into_iter()
            .chain(content)
            .chain(failure("NamespaceContentRemaining")),
    );
    let finalizers = namespace
        .spec
        .iter()
        .flat_map(|spec| spec.finalizers.iter().flatten());
    let foreign = finalizers.filter(|name| *name != "kubernetes");
    finding
        .evidence
        .extend(foreign.map(|name| format!("it also waits for {name} in spec.finalizers")));
    Ok(vec![finding])
}

fn waiting(
    reason: &str,
    id: &ObjectId,
    message: String,
    age: SignedDuration,
    causes: Vec<Finding>,
) -> Finding {
    let is_overdue = causes.is_empty() && age > CLEANUP_TIME;
    let verdict = if is_overdue {
        Verdict::Unknown
    } else {
        Verdict::of(&causes).max(Verdict::Starting)
    };
    Finding::new(verdict, reason, id.clone(), message).because(causes)
}

/// Returns why deleted objects of a namespace are still there; only those that `owner` controls, if it is given.
fn remaining(cx: &Context<'_>, namespace: &str, owner: Option<&ObjectId>) -> Vec<Finding> {
    let resources = cx
        .resources()
        .filter(|resource| resource.namespaced() && resource.kind != "Event");
    let kinds: BTreeSet<(&str, &str)> = resources
        .map(|resource| (&*resource.group, &*resource.kind))
        .collect();
    let objects = kinds
        .into_iter()
        .flat_map(|(group, kind)| cx.ids(group, kind, namespace));
    let objects = objects.filter(|(id, controller)| {
        owner.is_none_or(|owner| controller.as_ref() == Some(owner))
            && cx.is_terminating(id) == Ok(true)
    });
    objects
        .take(MAX_REMAINING)
        .flat_map(|(id, _)| cx.causes(&id))
        .collect()
}

/// Returns the aggregated APIs whose objects cannot be listed, so that no namespace is known to be empty.
fn unavailable_apis(cx: &Context<'_>) -> Vec<Finding> {
    const GROUP: &str = "apiregistration.k8s.io";
    let mut findings = Vec::new();
    for api in cx.list_json(GROUP, "APIService", "").unwrap_or_default() {
        let mut conditions = api["status"]["conditions"].as_array().into_iter().flatten();
        let Some(failure) = conditions
            .find(|condition| condition["type"] == "Available" && condition["status"] != "True")
        else {
            continue;
        };
        let id = ObjectId::new(
            GROUP,
            "APIService",
            "",
            api["metadata"]["name"].as_str().unwrap_or_default(),
        );
        let fix = Fix::guess("repair its server, or delete it if that was uninstalled")
            .command(format!("orlop delete {}", id.arguments()));
        let message = format!(
            "is not available: {}",
            failure["message"].as_str().unwrap_or_default()
        );
        let causes = service_problems(cx, &id, "spec.service", &api["spec"]["service"]);
        findings.push(
            Finding::broken("ApiUnavailable", id, message)
                .because(causes)
                .fix(fix),
        );
    }
    findings
}

/// Describes the Deployments that are named like the domain of a finalizer, as operators are.
fn possible_controllers(cx: &Context<'_>, finalizers: &[&str]) -> Vec<String> {
    let words: Vec<&str> = finalizers
        .iter()
        .filter_map(|name| domain(name).rsplit('.').nth(1))
        .filter(|word| word.len() > 3)
        .collect();
    let names = cx
        .ids("apps", "Deployment", "")
        .into_iter()
        .map(|(id, _)| id);
    let alike = names.filter(|id| words.iter().any(|word| id.name.contains(word)));
    let lines = alike.filter_map(|id| {
        let deployment = cx.get::<Deployment>(&id.namespace, &id.name).ok()??;
        let ready = deployment
            .status
            .as_ref()
            .and_then(|status| status.ready_replicas)
            .unwrap_or(0);
        Some(format!(
            "by its name, {id} in namespace {} may be that controller; it has {ready} ready pods",
            id.namespace
        ))
    });
    lines.take(2).collect()
}

fn domain(finalizer: &str) -> &str {
    finalizer.split('/').next().unwrap_or_default()
}

/// Whether a name is a domain or one of its subdomains.
fn is_within(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn is_builtin(finalizer: &str) -> bool {
    matches!(finalizer, "foregroundDeletion" | "orphan")
        || BUILTIN_DOMAINS
            .iter()
            .any(|builtin| is_within(domain(finalizer), builtin))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/deletion.txt"));
}
