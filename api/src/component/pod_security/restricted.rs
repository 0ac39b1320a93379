//! Additional checks of the `restricted` level.

use std::collections::BTreeSet;

use crate::json::fields::{entries, items};
use serde_json::Value;

use super::baseline;
use super::checks::{
    PodView, Violation, name, quoted, strings, uses, violated_by, violation, with_names,
};

/// Allowed volume types.
const VOLUMES: &[&str] = &[
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

pub(super) fn escalation(pod: &PodView<'_>) -> Option<Violation> {
    let containers = pod.containers_where(|container| {
        container["securityContext"]["allowPrivilegeEscalation"] != false
    });
    let text = "must set securityContext.allowPrivilegeEscalation=false";
    violated_by(&containers, "allowPrivilegeEscalation != false", text)
}

pub(super) fn capabilities(pod: &PodView<'_>) -> Option<Violation> {
    let without_drop_all = pod.containers_where(|container| {
        !strings(&container["securityContext"]["capabilities"]["drop"]).any(|name| name == "ALL")
    });
    let (adding, added) = pod.find_in_containers(|container| {
        let added = strings(&container["securityContext"]["capabilities"]["add"]);
        added.filter(|name| *name != "NET_BIND_SERVICE").collect()
    });
    let mut details = Vec::new();
    if !without_drop_all.is_empty() {
        details.push(format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            with_names("container", &without_drop_all)
        ));
    }
    if !adding.is_empty() {
        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            with_names("container", &adding),
            quoted(added)
        ));
    }
    (!details.is_empty()).then(|| Violation {
        reason: "unrestricted capabilities",
        detail: details.join("; "),
    })
}

pub(super) fn volumes(pod: &PodView<'_>) -> Option<Violation> {
    let mut kinds = BTreeSet::new();
    let mut volumes = Vec::new();
    for volume in items(&pod.spec["volumes"]) {
        let kind = entries(volume)
            .find(|(_, source)| source.is_object())
            .map_or("unknown", |(kind, _)| kind);
        if !VOLUMES.contains(&kind) {
            kinds.insert(kind);
            volumes.push(name(volume));
        }
    }
    let uses = uses(volumes.len(), "restricted volume type", kinds.len());
    let detail = format!(
        "{} {uses} {}",
        with_names("volume", &volumes),
        quoted(kinds)
    );
    (!volumes.is_empty()).then_some(Violation {
        reason: "restricted volume types",
        detail,
    })
}

pub(super) fn non_root(pod: &PodView<'_>) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    let run_as_non_root = |context: &Value| context["runAsNonRoot"].as_bool();
    let own = run_as_non_root(pod.security());
    let disabling = pod.containers_where(|container| {
        run_as_non_root(&container["securityContext"]) == Some(false)
    });
    if let Some(setters) = pod.offenders(own == Some(false), &disabling) {
        return violation(
            REASON,
            format!("{setters} must not set securityContext.runAsNonRoot=false"),
        );
    }
    let unset =
        pod.containers_where(|container| run_as_non_root(&container["securityContext"]).is_none());
    (own.is_none() && !unset.is_empty()).then(|| Violation {
        reason: REASON,
        detail: format!(
            "pod or {} must set securityContext.runAsNonRoot=true",
            with_names("container", &unset)
        ),
    })
}

pub(super) fn user(pod: &PodView<'_>) -> Option<Violation> {
    let is_root = |context: &Value| context["runAsUser"].as_i64() == Some(0);
    let containers = pod.containers_where(|container| is_root(&container["securityContext"]));
    let setters = pod.offenders(is_root(pod.security()), &containers)?;
    violation("runAsUser=0", format!("{setters} must not set runAsUser=0"))
}

pub(super) fn seccomp(pod: &PodView<'_>) -> Option<Violation> {
    if let Some(violation) = baseline::seccomp(pod) {
        return Some(violation);
    }
    let sets = |context: &Value| context["seccompProfile"].is_object();
    let unset = pod.containers_where(|container| !sets(&container["securityContext"]));
    (!sets(pod.security()) && !unset.is_empty()).then(|| Violation {
        reason: "seccompProfile",
        detail: format!(
            "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
            with_names("container", &unset)
        ),
    })
}
