//! PodSecurity: checks pods against the Pod Security Standards that the labels of their namespace
//! select.
//!
//! Pods that violate the `enforce` level are rejected. Pods and workloads that violate the `warn`
//! level cause a warning. Violations of the `audit` level are recorded in the audit log.

use api::component::pod_security::policy::{self, LevelVersion, NamespacePolicy, SecurityLevel};
use api::component::pod_security::{details, violations};
use api::field_error::FieldError;
use api_typed::network_attachment::NETWORKS;

use super::plugin::prelude::*;
use crate::{json_scan, storage_keys};

#[cfg(test)]
mod tests;

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

/// Maximum number of existing pods to check when a namespace gets a stricter level.
const MAX_CHECKED_PODS: usize = 3000;

fn handles(admission: &Admission<'_>) -> bool {
    let kind = admission.call.resource.behavior;
    admission.writes(kinds::POD)
        || admission.updates_subresource(kinds::POD, "ephemeralcontainers")
        || admission.writes(kinds::NAMESPACE)
        || (!kind.pod_template.is_empty() && admission.writes(kind))
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let call = admission.call;
    let old = admission.attributes.old;
    let warnings = &mut admission.warnings;
    if call.is(kinds::NAMESPACE) {
        if old.is_null() {
            let (_, errors) = NamespacePolicy::of(new);
            reject_invalid(call, new, &errors)?;
        } else {
            check_namespace_update(call, new, old, warnings)?;
        }
    } else if !call.is(kinds::POD) {
        check_workload(call, new, warnings)?;
    } else if old.is_null() || needs_new_check(new, old) {
        let policy = namespace_policy(call)?;
        let enforced = policy.map_or(policy::PRIVILEGED_LATEST, |policy| policy.enforce);
        call.audit
            .add("pod-security.kubernetes.io/enforce-policy", enforced);
        if let Some(policy) = policy {
            audit_violations(call, &policy, new);
            enforce_and_warn(call, &policy, new, warnings)?;
        }
    }
    Ok(())
}

/// Fails if the `enforce` level of its namespace would refuse a pod now.
pub(crate) fn check_existing_pod(call: &RequestContext<'_>, pod: &Value) -> Result<(), ApiError> {
    match namespace_policy(call)? {
        Some(policy) => enforce_and_warn(call, &policy, pod, &mut Vec::new()),
        None => Ok(()),
    }
}

/// Returns the Pod Security levels of the request's namespace; `None` if it has no such labels.
fn namespace_policy(call: &RequestContext<'_>) -> Result<Option<NamespacePolicy>, ApiError> {
    let key = storage_keys::namespace_object(call.namespace());
    let Some(entry) = call.state.snapshot.get(&key) else {
        return Ok(None);
    };

    // Most namespaces have no such label, and searching is much faster than parsing.
    let namespace = entry.value();
    let labels = json_scan::locate(&namespace, &["metadata", "labels"]);
    let labels = labels.map(|range| &namespace[range]).unwrap_or_default();
    if memchr::memmem::find(labels, policy::PREFIX.as_bytes()).is_none() {
        return Ok(None);
    }

    // Invalid labels count as the strictest level.
    let (policy, _) = NamespacePolicy::of(&call.parse_entry(entry)?);
    Ok(Some(policy))
}

fn enforce_and_warn(
    call: &RequestContext<'_>,
    policy: &NamespacePolicy,
    pod: &Value,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let violated = violations(policy.enforce, pod);
    if !violated.is_empty() {
        let why = format!(
            "violates PodSecurity \"{}\": {}",
            policy.enforce,
            details(&violated)
        );
        return Err(call.forbidden(meta(pod, "name"), why));
    }
    warn_about_violations(policy, pod, warnings);
    Ok(())
}

fn audit_violations(call: &RequestContext<'_>, policy: &NamespacePolicy, pod: &Value) {
    if !call.audit.is_enabled() {
        return;
    }

    let violated = violations(policy.audit, pod);
    if !violated.is_empty() {
        let message = format!(
            "would violate PodSecurity \"{}\": {}",
            policy.audit,
            details(&violated)
        );
        call.audit
            .add("pod-security.kubernetes.io/audit-violations", message);
    }
}

fn warn_about_violations(policy: &NamespacePolicy, pod: &Value, warnings: &mut Vec<String>) {
    let violated = violations(policy.warn, pod);
    if !violated.is_empty() {
        warnings.push(format!(
            "would violate PodSecurity \"{}\": {}",
            policy.warn,
            details(&violated)
        ));
    }
}

/// Whether images, security annotations or the number of containers differ. Other relevant fields
/// are immutable.
fn needs_new_check(new: &Value, old: &Value) -> bool {
    const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
    let annotation = |pod: &Value, key: &str| pod["metadata"]["annotations"].get(key).cloned();
    let differs = |container: &Value, before: &Value| {
        let name = container["name"].as_str().unwrap_or_default();
        let key = format!("container.seccomp.security.alpha.kubernetes.io/{name}");
        container["image"] != before["image"] || annotation(new, &key) != annotation(old, &key)
    };

    let lists = ["containers", "initContainers", "ephemeralContainers"];
    [POD_SECCOMP, NETWORKS]
        .into_iter()
        .any(|key| annotation(new, key) != annotation(old, key))
        || lists.into_iter().any(|list| {
            let new = items(&new["spec"][list]);
            let old = items(&old["spec"][list]);
            new.len() != old.len() || new.iter().zip(old).any(|(new, old)| differs(new, old))
        })
}

/// Warns about a workload whose pods would violate the `warn` level.
fn check_workload(
    call: &RequestContext<'_>,
    workload: &Value,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let Some(template) = pod_template(call, workload) else {
        return Ok(());
    };
    if let Some(policy) = namespace_policy(call)? {
        audit_violations(call, &policy, template);
        warn_about_violations(&policy, template, warnings);
    }
    Ok(())
}

/// Returns the pod template of a workload.
fn pod_template<'w>(call: &RequestContext<'_>, workload: &'w Value) -> Option<&'w Value> {
    let path = call.resource.behavior.pod_template;
    let template = path.iter().fold(workload, |value, field| &value[*field]);
    if path.is_empty() || !template.is_object() {
        return None;
    }
    Some(template)
}

/// Checks the changed labels of a namespace. Warns about existing pods that violate a stricter
/// level.
fn check_namespace_update(
    call: &RequestContext<'_>,
    new: &Value,
    old: &Value,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    if new["metadata"]["labels"] == old["metadata"]["labels"] {
        return Ok(());
    }

    let (new_policy, errors) = NamespacePolicy::of(new);
    let (old_policy, old_errors) = NamespacePolicy::of(old);
    if errors != old_errors {
        reject_invalid(call, new, &errors)?;
    }

    let new_standard = new_policy.enforce;
    let old_standard = old_policy.enforce;
    let is_relaxed =
        new_standard.version == old_standard.version && new_standard.level <= old_standard.level;
    if new_standard != old_standard
        && new_standard.level != SecurityLevel::Privileged
        && !is_relaxed
    {
        warn_existing_pods(call, meta(new, "name"), new_standard, warnings)?;
    }
    Ok(())
}

fn reject_invalid(
    call: &RequestContext<'_>,
    new: &Value,
    errors: &[FieldError],
) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(api::status::Status::invalid("", &call.resource.kind, meta(new, "name"), errors).into())
}

/// Adds warnings about existing pods that violate a level, grouped by reason.
fn warn_existing_pods(
    call: &RequestContext<'_>,
    namespace: &str,
    standard: LevelVersion,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let prefix = storage_keys::namespace_prefix("", "pods", namespace);
    let mut total = 0;
    let mut pods_by_reasons = std::collections::BTreeMap::<String, (String, usize)>::new();
    for (_, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
        total += 1;
        if total > MAX_CHECKED_PODS {
            continue;
        }
        let pod = call.parse_entry(entry)?;
        let reasons: Vec<&str> = violations(standard, &pod)
            .iter()
            .map(|violation| violation.reason)
            .collect();
        if !reasons.is_empty() {
            // A warning names the first pod with these reasons, and counts the others.
            let (_, count) = pods_by_reasons
                .entry(reasons.join(", "))
                .or_insert_with(|| (meta(&pod, "name").to_owned(), 0));
            *count += 1;
        }
    }

    if total > MAX_CHECKED_PODS {
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {MAX_CHECKED_PODS} of \
             {total} existing pods"
        ));
    }
    if !pods_by_reasons.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \
             \"{standard}\""
        ));
    }
    let mut lines: Vec<String> = pods_by_reasons
        .into_iter()
        .map(|(reasons, (name, count))| match count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            more => format!("{name} (and {} other pods): {reasons}", more - 1),
        })
        .collect();
    lines.sort();
    warnings.extend(lines);
    Ok(())
}
