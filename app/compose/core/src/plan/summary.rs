//! Differences between two revisions, in terms of services, variables, volumes and addresses.

use api::json::fields::text;
use api_typed::app::{AppSpec, ObjectId, SERVICE_LABEL, is_stopped};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use super::{Current, fields};

/// Returns a line for each part in which `next` differs from `current.applied`. It has no values.
pub fn summary(current: &Current, next: &AppSpec) -> Vec<String> {
    let before = &current.applied;
    let mut content = next.clone();
    content.keep_stops_and_restarts(before);

    let mut lines = Vec::new();
    for (entry, content) in next.objects.iter().zip(&content.objects) {
        let change = match before.entry(&ObjectId::of(entry)) {
            Some(old) if old == entry => continue,
            Some(old) if old == content && is_stopped(entry) => "stop".to_owned(),
            Some(old) if old == content && ObjectId::of(entry).is_job() => "run".to_owned(),
            Some(old) if old == content => "restart".to_owned(),
            Some(old) => fields::changed(old, content, &current.secrets)
                .1
                .replace("envFrom", "variables"),
            None if is_implied(entry) => continue,
            None => "new".to_owned(),
        };
        lines.push(format!("{}: {change}", subject(entry)));
    }

    let removed = before
        .objects
        .iter()
        .filter(|old| next.entry(&ObjectId::of(old)).is_none());
    lines.extend(
        removed
            .filter(|old| !is_implied(old))
            .map(|old| format!("{}: no longer used", subject(old))),
    );
    lines
}

/// Returns whether an entry comes and goes with a Compose service.
fn is_implied(entry: &Value) -> bool {
    entry["kind"] == Service::KIND && entry["metadata"]["labels"][SERVICE_LABEL].is_string()
}

fn subject(entry: &Value) -> String {
    let id = ObjectId::of(entry);
    let metadata = &entry["metadata"];
    let service = metadata["labels"][SERVICE_LABEL]
        .as_str()
        .unwrap_or(text(&metadata["name"]));
    match id.kind.as_str() {
        Ingress::KIND => format!("addresses of {service}"),
        Service::KIND => format!("network of {service}"),
        _ if id.is_claim() => format!("volume {}", id.name),
        _ if id.has_pods() => service.to_owned(),
        _ => id.to_string(),
    }
}

#[test]
fn summary_names_services_and_variables_without_values() {
    use serde_json::json;

    let spec = |image: &str, secret: &str| {
        let container = json!({"image": image, "envFrom": [{"secretRef": {"name": secret}}]});
        let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"template": {"metadata": {}, "spec": {"containers": [container]}}}});
        AppSpec {
            objects: vec![web],
            ..AppSpec::default()
        }
    };
    let mut current = Current {
        applied: spec("a@sha256:1", "one"),
        ..Current::default()
    };
    assert_eq!(
        summary(&current, &spec("a@sha256:2", "two")),
        ["web: variables, image"]
    );
    assert_eq!(
        summary(&current, &AppSpec::default()),
        ["web: no longer used"]
    );

    for name in ["one", "two"] {
        current.secrets.insert(
            name.to_owned(),
            [("KEY".to_owned(), name.as_bytes().to_vec())].into(),
        );
    }
    assert_eq!(
        summary(&current, &spec("a@sha256:1", "two")),
        ["web: variable KEY"]
    );

    let mut restarted = current.applied.clone();
    api_typed::app::restart(&mut restarted.objects[0], "now");
    assert_eq!(summary(&current, &restarted), ["web: restart"]);
}
