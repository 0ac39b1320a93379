//! APIService: server that serves a version of an API group.

use crate::component::condition;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    subresources: &[STATUS],
    set_defaults,
    prepare_for_create,
    check_name: names::path_segment,
    validate,
    generation: Generation::Absent,
    columns,
    ..Kind::api_extension(Names::new(
        "apiregistration.k8s.io",
        "APIService",
        "apiservices",
    ))
};

fn prepare_for_create(service: &mut JsonObject, context: &CreateContext<'_>) {
    let status = api_service_status(service, context.time);
    service.insert("status".to_owned(), status);
}

fn set_defaults(map: &mut JsonObject) {
    if let Some(service) =
        existing_child(map, "spec").and_then(|spec| existing_child(spec, "service"))
    {
        set_default(service, "port", 443);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let service = match &object["spec"]["service"] {
        Value::Null => "Local".to_owned(),
        reference => format!(
            "{}/{}",
            text(&reference["namespace"]),
            text(&reference["name"])
        ),
    };
    let conditions = items(&object["status"]["conditions"]);
    let available = conditions
        .iter()
        .find(|condition| condition["type"] == "Available");
    let available =
        match available.map(|condition| (text(&condition["status"]), text(&condition["reason"]))) {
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
    let spec = Field::spec(object);
    let name = text(&object["metadata"]["name"]);
    let group = spec.get("group");
    let version = spec.get("version").or_empty();
    if name != format!("{}.{}", version.text(), group.text()) {
        let detail = "must be `spec.version+\".\"+spec.group`";
        errors.invalid(&FieldPath::root("metadata.name"), name, detail);
    }
    if version.text() != "v1" {
        group.require_with(
            "only v1 may have an empty group and it better be legacy kube",
            errors,
        );
    }
    group.empty_or_check(names::dns1123_subdomain, errors);
    version.check(names::dns1035_label, errors);
    for (field, max) in [("groupPriorityMinimum", 20000), ("versionPriority", 1000)] {
        let value = spec.value[field].as_i64().unwrap_or(0);
        if !(1..=max).contains(&value) {
            errors.invalid(
                &spec.field(field),
                value,
                format!("must be positive and less than {max}"),
            );
        }
    }
    let bundle = is_set(&spec.value["caBundle"]);
    let insecure = spec
        .find("insecureSkipTLSVerify")
        .filter(|flag| flag.value.as_bool() == Some(true));
    let Some(service) = spec.find("service") else {
        if bundle {
            errors.invalid(
                &spec.field("caBundle"),
                "<bytes>",
                "local APIServices may not have a caBundle",
            );
        }
        if let Some(insecure) = insecure {
            insecure.invalid(
                "local APIServices may not have insecureSkipTLSVerify",
                errors,
            );
        }
        return;
    };
    errors.required_fields(&service, service.value, &["namespace", "name"]);
    errors.port(&service.field("port"), &service.value["port"]);
    if bundle && let Some(insecure) = insecure {
        insecure.invalid("may not be true if caBundle is present", errors);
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
