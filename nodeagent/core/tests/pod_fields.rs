//! Compares the table of supported pod fields with the schema of the Kubernetes API and with the source code.
#![allow(clippy::expect_used, clippy::panic, reason = "test helpers")]

use std::collections::BTreeSet;
use std::path::Path;

use api::schema::{self, FieldType, ObjectType};
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use nodeagent_core::pod_fields::{self, FieldSupport};
use serde_json::{Value, json};

fn schema_type(name: &str) -> &'static ObjectType {
    let schemas = schema::builtin();
    schemas.get(
        schemas
            .by_name(name)
            .unwrap_or_else(|| panic!("the schema has no type {name}")),
    )
}

fn names(type_name: &str) -> BTreeSet<&'static str> {
    schema_type(type_name)
        .fields
        .iter()
        .map(|field| &*field.name)
        .collect()
}

/// Converts `hostIPC` to `host_ipc`.
fn snake_case(name: &str) -> String {
    let mut out = String::new();
    let mut previous_is_lower = false;
    for letter in name.chars() {
        if letter.is_uppercase() && previous_is_lower {
            out.push('_');
        }
        previous_is_lower = letter.is_lowercase();
        out.extend(letter.to_lowercase());
    }
    out
}

#[test]
fn every_field_of_the_schema_is_in_the_table() {
    let mut pending = vec!["core.v1.PodSpec", "core.v1.EphemeralContainer"];
    let mut seen = BTreeSet::new();
    while let Some(type_name) = pending.pop() {
        if !seen.insert(type_name) {
            continue;
        }
        let rows = pod_fields::table()
            .get(type_name)
            .unwrap_or_else(|| panic!("no rows for {type_name}"));
        let mut expected = names(type_name);
        if type_name == "core.v1.EphemeralContainer" {
            let shared = names("core.v1.Container");
            assert!(
                shared.is_subset(&expected),
                "ephemeral containers have fewer fields than containers"
            );
            expected = &expected - &shared;
        }
        let listed: BTreeSet<&str> = rows.keys().copied().collect();
        assert_eq!(
            listed, expected,
            "fields of {type_name}: table on the left, schema on the right"
        );
        pending.extend(rows.values().filter_map(|support| match support {
            FieldSupport::See(inner) => Some(*inner),
            _ => None,
        }));
    }
    let listed: BTreeSet<&str> = pod_fields::table().keys().copied().collect();
    assert_eq!(listed, seen, "types: table on the left, used on the right");
}

#[test]
fn obeyed_fields_are_used_in_their_file() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (type_name, rows) in pod_fields::table() {
        for (field, support) in rows {
            let FieldSupport::Obeyed(file) = support else {
                continue;
            };
            let text = std::fs::read_to_string(root.join(file))
                .unwrap_or_else(|error| panic!("{type_name}.{field}: {file}: {error}"));
            assert!(
                text.contains(*field) || text.contains(&snake_case(field)),
                "{type_name}.{field} is not used in {file}"
            );
        }
    }
}

/// Returns a value of this type, with nested objects down to `depth`. `None` for types that pods do not use.
fn sample(kind: &FieldType, depth: usize) -> Option<Value> {
    Some(match kind {
        FieldType::Bool => json!(false),
        FieldType::String | FieldType::Quantity | FieldType::IntOrString => json!("1"),
        FieldType::Int32 | FieldType::Int64 => json!(1),
        FieldType::List(inner) => json!([sample(inner, depth)?]),
        FieldType::Map(inner) => json!({"a": sample(inner, depth)?}),
        FieldType::Object(id) => {
            let depth = depth.checked_sub(1)?;
            let fields = schema::builtin().get(*id).fields.iter();
            fields
                .filter_map(|field| Some((field.name.to_string(), sample(&field.kind, depth)?)))
                .collect()
        }
        _ => return None,
    })
}

/// Checks that a pod with any refused field is refused, and that the reason names the field.
fn check_refused(type_name: &str, wrap: &dyn Fn(Value) -> Value, checked: &mut usize) {
    for (field, support) in &pod_fields::table()[type_name] {
        let schema_field = schema_type(type_name)
            .field(field)
            .expect("a field of the schema");
        let is_list = matches!(schema_field.kind, FieldType::List(_));
        match support {
            FieldSupport::See(inner) if *field != "ephemeralContainers" => {
                let wrap =
                    |value| wrap(json!({*field: if is_list { json!([value]) } else { value }}));
                check_refused(inner, &wrap, checked);
            }
            FieldSupport::Refused {
                selinux_only,
                reason,
                ..
            } => {
                let spec = wrap(json!({*field: sample(&schema_field.kind, 3).expect("a sample")}));
                let spec: PodSpec = serde_json::from_value(spec).expect("a pod spec");
                let pod = Pod {
                    spec: Some(spec),
                    ..Pod::default()
                };
                let refusal = pod_fields::refused_pod_field(&pod, true).unwrap_or_default();
                assert!(
                    refusal.ends_with(&format!(".{field}: {reason}")),
                    "{type_name}.{field}: {refusal:?}"
                );
                assert_eq!(
                    pod_fields::refused_pod_field(&pod, false).is_none(),
                    *selinux_only,
                    "{refusal}"
                );
                *checked += 1;
            }
            _ => {}
        }
    }
}

#[test]
fn pods_with_refused_fields_are_refused() {
    let mut checked = 0;
    check_refused("core.v1.PodSpec", &|value| value, &mut checked);
    assert!(checked > 25, "only {checked} fields");
}

#[test]
fn supported_values_are_accepted() {
    let check = |spec: Value, expected: Option<&str>| {
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
        assert_eq!(
            pod_fields::refused_pod_field(&pod, true).as_deref(),
            expected,
            "{spec}"
        );
    };
    check(
        json!({"hostUsers": false, "os": {"name": "linux"}, "containers": [{"name": "a"}]}),
        None,
    );
    check(
        json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}}}),
        None,
    );
    check(
        json!({"securityContext": {"appArmorProfile": {"type": "Unconfined"}}}),
        None,
    );
    check(
        json!({"volumes": [{"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}]}),
        None,
    );
    check(
        json!({"containers": [{"name": "a"}, {"name": "b", "securityContext": {"windowsOptions": {"hostProcess": true}}}]}),
        None,
    );
}
