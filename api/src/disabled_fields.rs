//! Removes the fields of pod specs whose feature gates are off by default, like `DropDisabledPodFields` of Kubernetes.

use serde_json::Value;

use crate::json::JsonObject;
use crate::json::fields::is_set;

/// Path below a pod spec. A segment has alternative names, and lists are passed through.
type Pattern = [&'static [&'static str]];

const CONTAINERS: &[&str] = &crate::checks::CONTAINER_LISTS;
const PROBES: &[&str] = &["livenessProbe", "readinessProbe", "startupProbe"];
const FILE_SOURCES: &[&str] = &[
    "clusterTrustBundle",
    "configMap",
    "downwardAPI",
    "podCertificate",
    "projected",
    "secret",
    "serviceAccountToken",
];

/// The fields of each feature gate.
const FEATURES: &[&[&Pattern]] = &[
    // AtomicWriteVolumeUserFields
    &[
        &[&["volumes"], FILE_SOURCES, &["defaultUser"]],
        &[&["volumes"], FILE_SOURCES, &["items"], &["user"]],
        &[
            &["volumes"],
            &["projected"],
            &["sources"],
            FILE_SOURCES,
            &["user"],
        ],
        &[
            &["volumes"],
            &["projected"],
            &["sources"],
            FILE_SOURCES,
            &["items"],
            &["user"],
        ],
    ],
    // ContainerStopSignals
    &[&[CONTAINERS, &["lifecycle"], &["stopSignal"]]],
    // EmptyDirVolumeMode
    &[&[&["volumes"], &["emptyDir"], &["mode"]]],
    // EvictionRequestAPI
    &[&[&["evictionResponders"]]],
    // GenericWorkload
    &[&[&["schedulingGroup"]]],
    // GRPCContainerProbeTLS
    &[&[CONTAINERS, PROBES, &["grpc"], &["mode"]]],
    // H2CContainerProbe
    &[
        &[CONTAINERS, PROBES, &["httpGet"], &["protocol"]],
        &[
            CONTAINERS,
            &["lifecycle"],
            &["postStart", "preStop"],
            &["httpGet"],
            &["protocol"],
        ],
    ],
    // VolumeBindMountOptions
    &[&[CONTAINERS, &["volumeMounts"], &["bindMountOptions"]]],
];

/// Removes disabled fields from the pod template at `path`, or from the pod itself if `path` is empty. A feature stays
/// available to an object that already uses it.
pub(crate) fn remove(object: &mut JsonObject, old: Option<&JsonObject>, path: &[&str]) {
    let template = path.iter().try_fold(object, |parent, name| {
        parent.get_mut(*name)?.as_object_mut()
    });
    let Some(spec) = template.and_then(|template| template.get_mut("spec")) else {
        return;
    };
    let old = old.and_then(|old| {
        path.iter()
            .try_fold(old, |parent, name| parent.get(*name)?.as_object())?
            .get("spec")
    });
    for patterns in FEATURES {
        if !old.is_some_and(|old| patterns.iter().any(|pattern| exists(old, pattern))) {
            patterns
                .iter()
                .for_each(|pattern| remove_matching(spec, pattern));
        }
    }
}

fn exists(value: &Value, pattern: &Pattern) -> bool {
    match (value, pattern.split_first()) {
        (_, None) => true,
        (Value::Array(items), _) => items.iter().any(|item| exists(item, pattern)),
        (_, Some((names, rest))) => names
            .iter()
            .filter_map(|name| value.get(name))
            .any(|inner| exists(inner, rest)),
    }
}

fn remove_matching(value: &mut Value, pattern: &Pattern) {
    match (value, pattern.split_first()) {
        (Value::Array(items), _) => items
            .iter_mut()
            .for_each(|item| remove_matching(item, pattern)),
        (Value::Object(map), Some((names, rest))) => {
            for name in *names {
                let Some(inner) = map.get_mut(*name) else {
                    continue;
                };
                let had_hooks = *name == "lifecycle" && is_set(inner);
                remove_matching(inner, rest);
                // An empty `lifecycle` would make an init container invalid.
                if rest.is_empty() || (had_hooks && !is_set(inner)) {
                    map.remove(*name);
                }
            }
        }
        _ => {}
    }
}
