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
    if let Some(parameters) = existing_child(map, "spec").and_then(|spec| existing_child(spec, "parameters"))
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
            let group = if group.is_empty() { String::new() } else { format!(".{group}") };
            format!("{}{group}/{}", text(&reference["kind"]), text(&reference["name"]))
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
    let root = FieldPath::root("spec");
    let controller = text(&object["spec"]["controller"]);
    let field_path = root.field("controller");
    if controller.len() > MAX_CONTROLLER_BYTES {
        errors.add(FieldError::too_long(field_path.to_string(), MAX_CONTROLLER_BYTES));
    }
    match controller.split_once('/') {
        _ if controller.is_empty() => errors.required(&field_path, ""),
        Some((domain, path)) if !path.is_empty() && names::is_dns1123_subdomain(domain) => {}
        _ => {
            let detail = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            errors.invalid(&field_path, controller, detail);
        }
    }
    let parameters = &object["spec"]["parameters"];
    let field_path = root.field("parameters");
    if parameters.is_null() {
        return;
    }
    for field in ["kind", "name"] {
        if text(&parameters[field]).is_empty() {
            errors.required(&field_path.field(field), &format!("{field} is required"));
        }
    }
    errors.one_of(&field_path.field("scope"), &parameters["scope"], &["Cluster", "Namespace"]);
    let namespace = text(&parameters["namespace"]);
    match (text(&parameters["scope"]), namespace) {
        ("Namespace", "") => {
            let detail = "`parameters.scope` is set to 'Namespace'";
            errors.required(&field_path.field("namespace"), detail);
        }
        ("Cluster", namespace) if !namespace.is_empty() => {
            let detail = "`parameters.scope` is set to 'Cluster'";
            errors.forbidden(&field_path.field("namespace"), detail);
        }
        _ => {}
    }
}
