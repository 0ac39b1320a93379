//! Finds the ConfigMaps, Secrets and claims without which a pod does not start.

use api::json::fields::items;
use api_typed::object::ObjectKey;
use apiserver_core::json_scan;
use serde_json::Value;

use crate::simulation::api_server::ApiServer;
use crate::view::View;

/// ConfigMap that a controller which does not run in a simulation creates in each namespace.
const ROOT_CA: &str = "kube-root-ca.crt";

/// Fields that refer to an object: the field, its member with the name, and the kind.
const REFERENCES: [(&str, &str, &str); 8] = [
    ("configMap", "name", "configmap"),
    ("configMapRef", "name", "configmap"),
    ("configMapKeyRef", "name", "configmap"),
    ("secret", "name", "secret"),
    ("secret", "secretName", "secret"),
    ("secretRef", "name", "secret"),
    ("secretKeyRef", "name", "secret"),
    (
        "persistentVolumeClaim",
        "claimName",
        "persistentvolumeclaim",
    ),
];

/// Returns why a pod cannot start. An object that the caller may not read is assumed to exist.
pub(super) fn missing(api: &ApiServer<'_>, caller: &View<'_>, pod: &ObjectKey) -> Option<String> {
    let stored = api.stored("", "pods", &pod.namespace, &pod.name)?;
    // Error ignored: stored objects are valid JSON.
    let spec: Value =
        serde_json::from_slice(stored.get(json_scan::locate(&stored, &["spec"])?)?).ok()?;
    let mut holders: Vec<&Value> = Vec::new();
    for volume in items(&spec["volumes"]) {
        holders.push(volume);
        holders.extend(items(&volume["projected"]["sources"]));
    }
    for container in items(&spec["initContainers"])
        .iter()
        .chain(items(&spec["containers"]))
    {
        holders.extend(items(&container["envFrom"]));
        holders.extend(
            items(&container["env"])
                .iter()
                .map(|variable| &variable["valueFrom"]),
        );
    }
    let check = |holder: &Value, (field, member, kind): (&str, &str, &str)| {
        let reference = &holder[field];
        let plural = format!("{kind}s");
        let name = reference[member]
            .as_str()
            .filter(|name| *name != ROOT_CA && !name.contains('/'))?;
        if reference["optional"] == true || !caller.may_get("", &plural, &pod.namespace, name) {
            return None;
        }
        let Some(object) = api.stored("", &plural, &pod.namespace, name) else {
            return Some(format!("{kind}/{name} does not exist"));
        };
        let key = reference["key"].as_str()?;
        json_scan::locate(&object, &["data", key])
            .is_none()
            .then(|| format!("{kind}/{name} has no key {key}"))
    };
    holders.into_iter().find_map(|holder| {
        REFERENCES
            .into_iter()
            .find_map(|reference| check(holder, reference))
    })
}
