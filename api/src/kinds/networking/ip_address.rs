//! IPAddress: IP address that a Service uses.

use std::net::IpAddr;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["ip"],
        ..Names::new("networking.k8s.io", "IPAddress", "ipaddresses")
    },
    no_controller: true,
    check_name: names::path_segment,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["spec", "parentRef"], errors),
    generation: Generation::Absent,
    columns,
    ..Kind::CLUSTER
};

fn columns(object: &Value, _: Timestamp) -> Vec<Column> {
    let parent = match &object["spec"]["parentRef"] {
        Value::Null => cell::NONE.to_owned(),
        parent => {
            let group = text(&parent["group"]);
            let resource = text(&parent["resource"]);
            let dot = if group.is_empty() { "" } else { "." };
            let namespace = text(&parent["namespace"]);
            let name = text(&parent["name"]);
            let slash = if namespace.is_empty() { "" } else { "/" };
            format!(
                "{}/{namespace}{slash}{name}",
                format!("{resource}{dot}{group}").to_lowercase()
            )
        }
    };
    vec![
        Column::name(object),
        Column::text("ParentRef", parent.into()),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let name = text(&object["metadata"]["name"]);
    let canonical = name.parse::<IpAddr>().map(|address| address.to_string());
    match canonical {
        Err(_) => {
            let detail = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
            errors.invalid(&FieldPath::root("metadata.name"), name, detail);
        }
        Ok(canonical) if canonical != name => {
            let detail = format!("must be in canonical form ({canonical:?})");
            errors.invalid(&FieldPath::root("metadata.name"), name, detail);
        }
        Ok(_) => {}
    }
    let spec = Field::spec(object);
    let Some(parent) = spec.find("parentRef") else {
        return errors.required(&spec.field("parentRef"), "");
    };
    errors.required_fields(&parent, parent.value, &["resource", "name"]);
}
