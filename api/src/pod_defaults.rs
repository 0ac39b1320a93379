//! Defaults of pod specs and pod templates.

use serde_json::{Value, json};

use crate::json::JsonObject;
use crate::json::fields::{child, each, existing_child, set_default, text_in};

/// Sets the defaults of the pod template in the field `template`.
pub(crate) fn template(parent: &mut JsonObject) {
    if let Some(map) = child(parent, "template").and_then(|template| child(template, "spec")) {
        spec(map);
    }
}

/// Returns the labels of the pod template, if it has any.
pub(crate) fn template_labels(spec: &JsonObject) -> Option<Value> {
    let labels = spec.get("template")?.get("metadata")?.get("labels")?;
    labels
        .as_object()
        .filter(|labels| !labels.is_empty())
        .map(|labels| labels.clone().into())
}

/// Copies the labels of the pod template to an object without labels.
pub(crate) fn labels_from_template(map: &mut JsonObject) {
    let labels = existing_child(map, "spec").and_then(|spec| template_labels(spec));
    if let (Some(labels), Some(metadata)) = (labels, child(map, "metadata")) {
        set_default(metadata, "labels", labels);
    }
}

/// Sets the defaults of the spec of a Pod or pod template.
pub(crate) fn spec(spec: &mut JsonObject) {
    set_default(spec, "dnsPolicy", "ClusterFirst");
    set_default(spec, "restartPolicy", "Always");
    set_default(spec, "schedulerName", "default-scheduler");
    set_default(spec, "terminationGracePeriodSeconds", 30);
    set_default(spec, "securityContext", json!({}));
    match (
        spec.get("serviceAccountName").cloned(),
        spec.get("serviceAccount").cloned(),
    ) {
        (Some(name), _) => {
            spec.insert("serviceAccount".to_owned(), name);
        }
        (None, Some(name)) => {
            spec.insert("serviceAccountName".to_owned(), name);
        }
        (None, None) => {}
    }
    each(spec, "volumes", volume);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        each(spec, list, container);
    }
}

fn container(container: &mut JsonObject) {
    if !container.contains_key("imagePullPolicy") {
        let policy = pull_policy(text_in(container, "image"));
        set_default(container, "imagePullPolicy", policy);
    }
    set_default(container, "terminationMessagePath", "/dev/termination-log");
    set_default(container, "terminationMessagePolicy", "File");
    set_default(container, "resources", json!({}));
    each(container, "ports", |port| {
        set_default(port, "protocol", "TCP")
    });
    each(container, "env", |variable| {
        if let Some(from) = existing_child(variable, "valueFrom") {
            field_ref(from);
            if let Some(file) = existing_child(from, "fileKeyRef") {
                set_default(file, "optional", false);
            }
        }
    });
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = existing_child(container, name) {
            set_default(probe, "timeoutSeconds", 1);
            set_default(probe, "periodSeconds", 10);
            set_default(probe, "successThreshold", 1);
            set_default(probe, "failureThreshold", 3);
            handler(probe);
        }
    }
    if let Some(lifecycle) = existing_child(container, "lifecycle") {
        for name in ["postStart", "preStop"] {
            if let Some(hook) = existing_child(lifecycle, name) {
                handler(hook);
            }
        }
    }
}

fn handler(handler: &mut JsonObject) {
    if let Some(get) = existing_child(handler, "httpGet") {
        set_default(get, "path", "/");
        set_default(get, "scheme", "HTTP");
    }
    if let Some(grpc) = existing_child(handler, "grpc") {
        set_default(grpc, "service", "");
    }
}

fn field_ref(parent: &mut JsonObject) {
    if let Some(field) = existing_child(parent, "fieldRef") {
        set_default(field, "apiVersion", "v1");
    }
}

/// Returns the default pull policy: `Always` for images with the tag `latest` or without tag and digest.
fn pull_policy(image: &str) -> &'static str {
    if image.contains('@') {
        return "IfNotPresent";
    }
    let last = image.rsplit('/').next().unwrap_or(image);
    match last.split_once(':') {
        None | Some((_, "latest")) => "Always",
        Some(_) => "IfNotPresent",
    }
}

const DEFAULT_MODE: i32 = 0o644;

fn volume(volume: &mut JsonObject) {
    let has_source = volume.keys().any(|name| name != "name");
    if !has_source {
        set_default(volume, "emptyDir", json!({}));
    }
    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(source) = existing_child(volume, source) {
            set_default(source, "defaultMode", DEFAULT_MODE);
        }
    }
    if let Some(source) = existing_child(volume, "downwardAPI") {
        each(source, "items", field_ref);
    }
    if let Some(source) = existing_child(volume, "projected") {
        each(source, "sources", |source| {
            if let Some(token) = existing_child(source, "serviceAccountToken") {
                set_default(token, "expirationSeconds", 3600);
            }
            if let Some(downward) = existing_child(source, "downwardAPI") {
                each(downward, "items", field_ref);
            }
        });
    }
    if let Some(source) = existing_child(volume, "hostPath") {
        set_default(source, "type", "");
    }
    if let Some(source) = existing_child(volume, "image") {
        let policy = pull_policy(text_in(source, "reference"));
        set_default(source, "pullPolicy", policy);
    }
    if let Some(spec) = existing_child(volume, "ephemeral")
        .and_then(|source| existing_child(source, "volumeClaimTemplate"))
        .and_then(|claim| child(claim, "spec"))
    {
        set_default(spec, "volumeMode", "Filesystem");
    }
    azure_disk(volume);
}

fn azure_disk(volume: &mut JsonObject) {
    if let Some(disk) = existing_child(volume, "azureDisk") {
        set_default(disk, "cachingMode", "ReadWrite");
        set_default(disk, "kind", "Shared");
    }
}
