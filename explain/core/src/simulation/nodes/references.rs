//! Finds the ConfigMaps, Secrets and claims without which a pod does not start.

use api::component::pod_references::references;
use api_typed::object::ObjectKey;
use apiserver_core::json_scan;
use serde_json::Value;

use crate::simulation::api_server::ApiServer;
use crate::view::View;

/// ConfigMap that a controller which does not run in a simulation creates in each namespace.
const ROOT_CA: &str = "kube-root-ca.crt";

/// Returns why a pod cannot start. An object that the caller may not read is assumed to exist.
pub(super) fn missing(api: &ApiServer<'_>, caller: &View<'_>, pod: &ObjectKey) -> Option<String> {
    let stored = api.stored("", "pods", &pod.namespace, &pod.name)?;
    // Error ignored: stored objects are valid JSON.
    let object: Value = serde_json::from_slice(&stored).ok()?;

    for reference in references(&object) {
        let resource = reference.resource;
        let name: &str = &reference.name;
        let kind = match resource {
            "configmaps" => "configmap",
            "persistentvolumeclaims" => "persistentvolumeclaim",
            "secrets" => "secret",
            _ => continue,
        };
        let is_required = reference.is_content && !reference.is_optional && name != ROOT_CA;
        let is_valid = !name.is_empty() && !name.contains('/');
        if !is_required || !is_valid || !caller.may_get("", resource, &pod.namespace, name) {
            continue;
        }

        let Some(input) = api.stored("", resource, &pod.namespace, name) else {
            return Some(format!("{kind}/{name} does not exist"));
        };
        if let Some(key) = reference.key
            && json_scan::locate(&input, &["data", key]).is_none()
        {
            return Some(format!("{kind}/{name} has no key {key}"));
        }
    }
    None
}
