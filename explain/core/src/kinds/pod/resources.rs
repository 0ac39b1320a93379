//! Limits that a pod runs into: memory, CPU and the size of an emptyDir.

use api::quantity::{Quantity, QuantityFormat};
use api_typed::object::Object as _;
use api_typed::observation::PodUsage;
use api_typed::size::human_size;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId, Verdict};
use serde_json::Value;

use super::subject::{PodContainer, Subject};

const MEBIBYTE: i64 = 1 << 20;
/// Share of throttled periods from which a container is slow. Short bursts stay below it.
const THROTTLED_PERCENT: u8 = 50;
/// Annotation in which LimitRanger lists the defaults that it has set.
const LIMIT_RANGER: &str = "kubernetes.io/limit-ranger";

pub fn out_of_memory(container: &PodContainer<'_>) -> Finding {
    let finding = match limit(container, "memory") {
        Some(limit) => {
            let message = format!("ran out of memory (OOMKilled) at its limit of {limit}");
            at_limit(
                container,
                container.broken("OutOfMemory", &message),
                "memory",
            )
        }
        None => {
            let limits = container
                .subject
                .spec
                .resources
                .as_ref()
                .and_then(|resources| resources.limits.as_ref());
            let finding = container.broken("OutOfMemory", "ran out of memory (OOMKilled)");
            match limits.and_then(|limits| limits.get("memory")) {
                Some(limit) => finding
                    .field("spec.resources.limits.memory")
                    .evidence(format!(
                        "all containers of the pod share a limit of {}",
                        limit.0
                    )),
                None => finding
                    .evidence("it has no memory limit, so the node itself was out of memory")
                    .advice("set resources.requests.memory to what it needs"),
            }
        }
    };
    let volumes = container.subject.spec.volumes.iter().flatten();
    let in_memory = volumes.filter(|volume| {
        volume
            .empty_dir
            .as_ref()
            .is_some_and(|dir| dir.medium.as_deref() == Some("Memory"))
    });
    finding.with_evidence(
        in_memory
            .map(|volume| format!("the files in the emptyDir {} count as memory", volume.name)),
    )
}

/// Returns the finding that a memory limit is too low to start a container, as with a mistaken unit.
pub fn too_low(container: &PodContainer<'_>) -> Option<Finding> {
    let limit = limit(container, "memory").filter(|limit| limit.value() < MEBIBYTE)?;
    let field = container.field("resources.limits.memory");
    let message = format!(
        "has the memory limit {limit}, which is {} bytes",
        limit.as_f64()
    );
    let finding = container
        .broken("MemoryLimitTooLow", &message)
        .field(field.as_str());

    let text = limit.to_string();
    let Ok(number) = text.trim_end_matches('m').parse::<u32>() else {
        return Some(finding);
    };
    let fix = Fix::guess(format!(
        "write {number}Mi: a number alone means bytes, and the suffix m thousandths of a byte"
    ));
    Some(finding.fix(container.subject.set(fix, &field, format!("{number}Mi"))))
}

/// Returns what the usage of a running pod says about its limits.
pub fn notices(subject: &Subject<'_>, containers: &[PodContainer<'_>]) -> Vec<Finding> {
    let running = || {
        containers
            .iter()
            .filter(|container| container.running_since().is_some())
    };
    let mut empty_dirs = subject
        .spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.empty_dir.as_ref());
    let has_size_limit = empty_dirs.any(|dir| dir.size_limit.is_some());
    if !running().any(|container| {
        has_size_limit
            || limit(container, "cpu")
                .or(limit(container, "memory"))
                .is_some()
    }) {
        return Vec::new();
    }
    let Some(usage) = subject.cx.optional_usage(subject.pod) else {
        return Vec::new();
    };
    let mut findings = full_empty_dirs(subject, usage);
    for container in running() {
        let Some(used) = usage
            .containers
            .iter()
            .find(|used| used.name == container.spec.name)
        else {
            continue;
        };
        let throttled = used
            .throttled_percent
            .filter(|percent| *percent >= THROTTLED_PERCENT);
        let throttled = throttled
            .zip(limit(container, "cpu"))
            .map(|(percent, limit)| {
                (
                    "Throttled",
                    "cpu",
                    format!(
                        "is throttled in {percent}% of the periods by its CPU limit of {limit}"
                    ),
                )
            });
        let killed = used
            .oom_kills
            .filter(|kills| *kills > 0)
            .zip(limit(container, "memory"));
        let killed = killed.map(|(kills, limit)| {
            (
                "ProcessesKilled",
                "memory",
                format!("has had {kills} OOM kills at its memory limit of {limit}"),
            )
        });
        for (reason, resource, message) in throttled.into_iter().chain(killed) {
            let mut finding = at_limit(container, container.broken(reason, &message), resource);
            finding.visit_mut(&mut |finding| finding.verdict = Verdict::Notice);
            findings.push(finding);
        }
    }
    findings
}

/// Adds the field, the origin and the fix of a container's limit to a finding.
pub fn at_limit(container: &PodContainer<'_>, finding: Finding, resource: &str) -> Finding {
    let subject = container.subject;
    let Some(limit) = limit(container, resource) else {
        return finding;
    };
    let field = container.field(&format!("resources.limits.{resource}"));
    let mut finding = finding.field(field.as_str());
    let mut raised = raised(resource, limit);
    let suffix = format!(" limit for {container}");
    let mut notes = subject
        .pod
        .annotation(LIMIT_RANGER)
        .unwrap_or_default()
        .split("; ");
    let mut is_default = notes.any(|note| note.ends_with(&suffix) && note.contains(resource));
    let namespace = subject.pod.namespace();
    for range in subject
        .cx
        .list_json("", "LimitRange", namespace)
        .unwrap_or_default()
    {
        let name = range["metadata"]["name"].as_str().unwrap_or_default();
        let id = ObjectId::new("", "LimitRange", namespace, name);
        let items = range["spec"]["limits"]
            .as_array()
            .into_iter()
            .flatten()
            .enumerate();
        for (index, item) in items.filter(|(_, item)| item["type"] == "Container") {
            if let Some(max) = quantity(&item["max"][resource]).filter(|max| *max < raised) {
                raised = max;
                finding = finding.evidence(format!("{id} allows at most {max}"));
            }
            if is_default && quantity(&item["default"][resource]) == Some(limit) {
                is_default = false;
                let message = format!("gives containers without a {resource} limit one of {limit}");
                let cause = Finding::broken("DefaultLimit", id.clone(), message);
                finding = finding
                    .because([cause.field(format!("spec.limits[{index}].default.{resource}"))]);
            }
        }
    }
    if raised <= limit {
        return finding;
    }
    let fix = Fix::guess(format!(
        "raise the {resource} limit of {container} to {raised}"
    ));
    let mut fix = subject.set(fix, &field, raised.to_string());
    // A missing request defaults to the limit, and the pod might then fit on no node.
    let request = container
        .spec
        .resources
        .as_ref()
        .and_then(|resources| resources.requests.as_ref()?.get(resource));
    if resource == "cpu"
        && !fix.writes.is_empty()
        && let Some(request) = request
    {
        fix = container.set(fix, "resources.requests.cpu", request.0.as_str());
    }
    finding.fix(fix)
}

/// Returns a finding about the size limit of an emptyDir. `effect` says what happens to the pod.
pub fn empty_dir_exceeded(subject: &Subject<'_>, name: &str, effect: &str) -> Option<Finding> {
    let (index, limit) = size_limit(subject, name)?;
    let field = format!("spec.volumes[{index}].emptyDir.sizeLimit");
    let raised = raised("ephemeral-storage", limit);
    let fix = subject.set(
        Fix::guess(format!("raise the sizeLimit to {raised}")),
        &field,
        raised.to_string(),
    );
    let message = format!("{effect} because its emptyDir {name} exceeds the sizeLimit of {limit}");
    Some(
        Finding::broken("EmptyDirExceeded", subject.id(), message)
            .field(field)
            .fix(fix),
    )
}

fn full_empty_dirs(subject: &Subject<'_>, usage: &PodUsage) -> Vec<Finding> {
    let full = usage.volumes.iter().filter(|volume| {
        size_limit(subject, &volume.name)
            .is_some_and(|(_, limit)| volume.used_bytes > limit.value().unsigned_abs())
    });
    let findings = full.filter_map(|volume| {
        let finding = empty_dir_exceeded(subject, &volume.name, "is about to be evicted")?;
        Some(finding.evidence(format!("it holds {}", human_size(volume.used_bytes))))
    });
    findings.collect()
}

/// Returns the index and the size limit of an emptyDir on the node's disk.
fn size_limit(subject: &Subject<'_>, name: &str) -> Option<(usize, Quantity)> {
    let (index, volume) = subject
        .spec
        .volumes
        .iter()
        .flatten()
        .enumerate()
        .find(|(_, volume)| volume.name == name)?;
    let source = volume
        .empty_dir
        .as_ref()
        .filter(|source| source.medium.as_deref() != Some("Memory"))?;
    let limit: Quantity = source.size_limit.as_ref()?.0.parse().ok()?;
    (!limit.is_zero()).then_some((index, limit))
}

fn limit(container: &PodContainer<'_>, resource: &str) -> Option<Quantity> {
    let limit: Quantity = container
        .spec
        .resources
        .as_ref()?
        .limits
        .as_ref()?
        .get(resource)?
        .0
        .parse()
        .ok()?;
    (!limit.is_zero()).then_some(limit)
}

fn quantity(value: &Value) -> Option<Quantity> {
    value.as_str()?.parse().ok()
}

/// Returns the limit to propose. The need is unknown, so it doubles, and a tiny one gets a usual size.
fn raised(resource: &str, limit: Quantity) -> Quantity {
    if resource == "cpu" {
        return Quantity::from_milli(
            limit.milli_value().saturating_mul(2).max(500),
            QuantityFormat::DecimalSi,
        );
    }
    let mebibytes = (limit.value() / MEBIBYTE).saturating_mul(2).max(256);
    Quantity::from_value(mebibytes.saturating_mul(MEBIBYTE), QuantityFormat::BinarySi)
}
