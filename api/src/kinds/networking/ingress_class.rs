//! IngressClass: selects the controller that implements an Ingress.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("networking.k8s.io", "IngressClass", "ingressclasses"),
    set_defaults,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["spec", "controller"], errors),
    columns,
    ..Kind::CLUSTER
};

fn set_defaults(map: &mut JsonObject) {
    if let Some(parameters) =
        existing_child(map, "spec").and_then(|spec| existing_child(spec, "parameters"))
    {
        set_default(parameters, "scope", "Cluster");
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let parameters = match &spec["parameters"] {
        Value::Null => cell::NONE.to_owned(),
        reference => {
            let group = text(&reference["apiGroup"]);
            let group = if group.is_empty() {
                String::new()
            } else {
                format!(".{group}")
            };
            format!(
                "{}{group}/{}",
                text(&reference["kind"]),
                text(&reference["name"])
            )
        }
    };
    vec![
        Column::name(object),
        Column::text("Controller", text(&spec["controller"]).into()),
        Column::text("Parameters", parameters.into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    const MAX_CONTROLLER_BYTES: usize = 250;
    let spec = Field::spec(object);
    let controller = spec.get("controller");
    controller.max_bytes(MAX_CONTROLLER_BYTES, errors);
    match controller.text().split_once('/') {
        _ if controller.text().is_empty() => errors.required(&controller, ""),
        Some((domain, path)) if !path.is_empty() && names::is_dns1123_subdomain(domain) => {}
        _ => controller.invalid(
            "must be a domain-prefixed path (such as \"acme.io/foo\")",
            errors,
        ),
    }
    let Some(parameters) = spec.find("parameters") else {
        return;
    };
    parameters
        .get("kind")
        .require_with("kind is required", errors);
    parameters
        .get("name")
        .require_with("name is required", errors);
    parameters
        .get("scope")
        .require_one_of(&["Cluster", "Namespace"], errors);
    let namespace = parameters.get("namespace");
    match (parameters.text_of("scope"), is_set(namespace.value)) {
        ("Namespace", false) => {
            errors.required(&namespace, "`parameters.scope` is set to 'Namespace'")
        }
        ("Cluster", true) => errors.forbidden(&namespace, "`parameters.scope` is set to 'Cluster'"),
        _ => {}
    }
}
