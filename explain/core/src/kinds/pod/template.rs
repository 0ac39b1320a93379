//! Problems that a pod template shows before any pod is created from it.

use explain_types::Finding;
use k8s_openapi::api::core::v1::Pod;

use super::config;
use super::subject::Subject;
use crate::context::Context;

/// Returns the ConfigMaps, Secrets and keys that a pod needs, and that do not exist.
pub fn missing_config(cx: &Context<'_>, pod: &Pod) -> Vec<Finding> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let subject = Subject::new(cx, pod, spec);

    let mut references = config::volume_references(&subject);
    references.extend(
        subject
            .containers()
            .iter()
            .flat_map(config::variable_references),
    );

    // The answer names a permission that is missing.
    config::missing(&subject, &references).unwrap_or_default()
}
