//! APIService: server that serves a version of an API group.

use crate::component::condition;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        categories: &["api-extensions"],
        ..Names::new("apiregistration.k8s.io", "APIService", "apiservices")
    },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    subresources: &[STATUS],
    set_defaults,
    prepare_for_create,
    check_name: names::path_segment,
    validate,
    generation: Generation::Absent,
    columns,
    ..Kind::CLUSTER
};

fn prepare_for_create(service: &mut JsonObject, context: &CreateContext<'_>) {
    let status = api_service_status(service, context.time);
    service.insert("status".to_owned(), status);
}

fn set_defaults(map: &mut JsonObject) {
    if let Some(service) = existing_child(map, "spec").and_then(|spec| existing_child(spec, "service")) {
        set_default(service, "port", 443);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let service = match &object["spec"]["service"] {
        Value::Null => "Local".to_owned(),
        reference => format!("{}/{}", text(&reference["namespace"]), text(&reference["name"])),
    };
    let conditions = items(&object["status"]["conditions"]);
    let available = conditions.iter().find(|condition| condition["type"] == "Available");
    let available = match available.map(|condition| (text(&condition["status"]), text(&condition["reason"])))
    {
        None => "Unknown".to_owned(),
        Some(("True", _)) => "True".to_owned(),
        Some((status, reason)) => format!("{status} ({reason})"),
    };
    vec![
        Column::name(object),
        Column::text("Service", service.into()),
        Column::text("Available", available.into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    let name = text(&object["metadata"]["name"]);
    let group = text(&spec["group"]);
    let version = text(&spec["version"]);
    if name != format!("{version}.{group}") {
        let detail = "must be `spec.version+\".\"+spec.group`";
        errors.invalid(&FieldPath::root("metadata.name"), name, detail);
    }
    if group.is_empty() && version != "v1" {
        errors.required(&root.field("group"), "only v1 may have an empty group and it better be legacy kube");
    } else if !group.is_empty() {
        errors.reasons(&root.field("group"), group, names::dns1123_subdomain(group));
    }
    errors.reasons(&root.field("version"), version, names::dns1035_label(version));
    for (field, max) in [("groupPriorityMinimum", 20000), ("versionPriority", 1000)] {
        let value = spec[field].as_i64().unwrap_or(0);
        if !(1..=max).contains(&value) {
            let detail = format!("must be positive and less than {max}");
            errors.invalid(&root.field(field), value, detail);
        }
    }
    let bundle = is_set(&spec["caBundle"]);
    if spec["service"].is_null() {
        if bundle {
            errors.invalid(&root.field("caBundle"), "<bytes>", "local APIServices may not have a caBundle");
        }
        if spec["insecureSkipTLSVerify"] == true {
            let detail = "local APIServices may not have insecureSkipTLSVerify";
            errors.invalid(&root.field("insecureSkipTLSVerify"), true, detail);
        }
        return;
    }
    errors.required_fields(&root.field("service"), &spec["service"], &["namespace", "name"]);
    errors.port(&root.field("service").field("port"), &spec["service"]["port"]);
    if bundle && spec["insecureSkipTLSVerify"] == true {
        let detail = "may not be true if caBundle is present";
        errors.invalid(&root.field("insecureSkipTLSVerify"), true, detail);
    }
}

/// Returns the initial status of an APIService. Local ones (without `spec.service`) are always available.
fn api_service_status(map: &JsonObject, time: &str) -> Value {
    match map.get("spec").and_then(|spec| spec.get("service")) {
        Some(Value::Object(_)) => json!({}),
        _ => {
            let available = json!({"type": "Available", "status": "True", "reason": "Local",
                "message": "Local APIServices are always available"});
            json!({"conditions": [condition::changed_at(available, time)]})
        }
    }
}
