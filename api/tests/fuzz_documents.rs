//! Property tests: no document makes the steps of a write panic, and repeating a step changes nothing.

use api::kind::CreateContext;
use api::{
    conversion, defaults, managed_fields, patch, printers, protobuf,
    registry::{Resource, ResourceRegistry},
    schema, strategy, validation,
};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

/// Field names and values of real objects, so that random documents contain known fields.
const WORDS: &[&str] = &[
    "metadata",
    "spec",
    "status",
    "name",
    "namespace",
    "labels",
    "annotations",
    "managedFields",
    "fieldsV1",
    "f:spec",
    "containers",
    "initContainers",
    "volumes",
    "ports",
    "containerPort",
    "port",
    "nodePort",
    "protocol",
    "resources",
    "limits",
    "requests",
    "cpu",
    "memory",
    "template",
    "strategy",
    "rollingUpdate",
    "selector",
    "matchLabels",
    "env",
    "valueFrom",
    "fieldRef",
    "livenessProbe",
    "httpGet",
    "clusterIP",
    "clusterIPs",
    "type",
    "data",
    "stringData",
    "finalizers",
    "ownerReferences",
    "uid",
    "creationTimestamp",
    "conditions",
    "subjects",
    "roleRef",
    "serviceAccount",
    "projected",
    "sources",
    "serviceAccountToken",
    "hostPath",
    "manager",
    "operation",
    "apiVersion",
    "kind",
    "time",
    "$patch",
    "$retainKeys",
    "$setElementOrder/containers",
    "$deleteFromPrimitiveList/finalizers",
    "Update",
    "delete",
    "replace",
    "merge",
    "100m",
    "1Gi",
    "2024-01-02T03:04:05Z",
    "NodePort",
    "ClusterIP",
    "ClientIP",
    "RollingUpdate",
    "accessModes",
    "capacity",
    "storage",
    "rules",
    "http",
    "paths",
    "path",
    "backend",
    "service",
    "schedule",
    "jobTemplate",
    "metrics",
    "target",
    "averageUtilization",
    "versions",
    "schema",
    "openAPIV3Schema",
    "properties",
    "items",
    "object",
    "array",
    "webhooks",
    "devices",
    "exactly",
    "* * * * *",
    "10.0.0.0/8",
];

fn word() -> impl Strategy<Value = String> {
    prop_oneof![4 => prop::sample::select(WORDS).prop_map(str::to_owned), 1 => ".{0,6}"]
}

fn document() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        word().prop_map(Value::from),
    ];
    let value = leaf.prop_recursive(6, 80, 6, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map(word(), inner, 0..6)
                .prop_map(|map| Value::Object(map.into_iter().collect::<Map<_, _>>())),
        ]
    });
    prop::collection::btree_map(word(), value, 0..6)
        .prop_map(|map| Value::Object(map.into_iter().collect::<Map<_, _>>()))
}

fn resource() -> impl Strategy<Value = &'static Resource> {
    let count = ResourceRegistry::builtin().resources().count();
    (0..count).prop_filter_map("in range", |at| {
        ResourceRegistry::builtin().resources().nth(at)
    })
}

const TIME: &str = "2024-01-01T00:00:00Z";

fn writer(manager: &str) -> managed_fields::ManagerInfo<'_> {
    managed_fields::ManagerInfo {
        manager,
        operation: managed_fields::ManagerOperation::Update,
        subresource: "",
        api_version: "v1",
        time: TIME,
    }
}

fn write(resource: &Resource, old: Option<&Value>, object: &mut Value, manager: &str) {
    let schemas = schema::builtin();
    let server_fields = CreateContext {
        uid: "u",
        time: TIME,
    };
    schemas.decode(resource.schema, object);
    defaults::apply(resource, object).expect("small defaults");
    if let Some(old) = old {
        strategy::update(resource, object, old, "2024-01-01T00:00:00Z");
    }
    managed_fields::update(
        &managed_fields::BuiltinVersions,
        resource,
        old,
        object,
        &managed_fields::ManagerInfo {
            api_version: &resource.api_version(),
            ..writer(manager)
        },
    );
    if old.is_none() {
        strategy::create(resource, object, &server_fields);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn writes_patches_and_encodes_any_document(resource in resource(), first in document(), second in document()) {
        let schemas = schema::builtin();
        let mut old = first;
        write(resource, None, &mut old, "one");
        let mut new = second.clone();
        write(resource, Some(&old), &mut new, "two");
        let mut status = second.clone();
        for name in ["status", "finalize"] {
            if let Some(subresource) = resource.subresource(name) {
                strategy::subresource_update(resource, subresource.behavior, &mut status, &old, TIME);
            }
        }
        let mut patched = old.clone();
        let _ = patch::strategic(schemas, resource.schema, &mut patched, &second);
        let _ = patch::merge(&mut patched, &second);
        let _ = patch::json(&mut patched, &json!([{"op": "add", "path": "/spec/x", "value": second}]));
        let _ = strategy::scale::of(&old);
        let bytes = protobuf::encode_object(schemas, resource.schema, &old);
        let _ = protobuf::decode_object(&bytes);
    }

    #[test]
    fn apply_handles_any_configuration(resource in resource(), first in document(), second in document()) {
        let mut live = first;
        write(resource, None, &mut live, "one");
        let mut config = second;
        config["apiVersion"] = resource.api_version().into();
        config["kind"] = resource.kind.as_ref().into();
        for subresource in ["", "status"] {
            let writer = managed_fields::ManagerInfo {
                operation: managed_fields::ManagerOperation::Apply,
                subresource,
                ..writer("two")
            };
            for live in [None, Some(&live)] {
                let _ = managed_fields::apply(&managed_fields::BuiltinVersions, resource, live, &config, &writer, true);
            }
        }
    }

    #[test]
    fn validates_prints_and_converts_decoded_objects(resource in resource(), first in document(), second in document()) {
        let mut old = first;
        let mut new = second;
        let clean = |object: &mut Value| schema::builtin().decode(resource.schema, object).errors.is_empty();
        if clean(&mut old) && clean(&mut new) {
            write(resource, None, &mut old, "one");
            write(resource, Some(&old), &mut new, "two");
            let _ = validation::create(resource, &old);
            let _ = validation::update(resource, &new, &old);
            let _ = printers::row(resource, &new, jiff::Timestamp::UNIX_EPOCH);
            let mut served = new;
            conversion::from_storage_version(resource, &mut served);
            conversion::to_storage_version(resource, &mut served);
        }
    }

    #[test]
    fn decoding_is_idempotent(resource in resource(), document in document()) {
        let schemas = schema::builtin();
        let mut once = document;
        let errors = schemas.decode(resource.schema, &mut once).errors;
        let mut twice = once.clone();
        let repeated = schemas.decode(resource.schema, &mut twice);
        prop_assert_eq!(&twice, &once);
        prop_assert_eq!(repeated.errors, errors);
        prop_assert!(repeated.unknown.is_empty());
    }

    #[test]
    fn defaulting_is_idempotent(resource in resource(), document in document()) {
        let mut once = document;
        if schema::builtin().decode(resource.schema, &mut once).errors.is_empty() {
            defaults::apply(resource, &mut once).expect("small defaults");
            let mut twice = once.clone();
            defaults::apply(resource, &mut twice).expect("small defaults");
            prop_assert_eq!(twice, once);
        }
    }

    #[test]
    fn repeated_write_changes_nothing(resource in resource(), document in document()) {
        let mut stored = document;
        if schema::builtin().decode(resource.schema, &mut stored).errors.is_empty() {
            write(resource, None, &mut stored, "one");
            let mut repeated = stored.clone();
            write(resource, Some(&stored), &mut repeated, "two");
            prop_assert_eq!(repeated, stored);
        }
    }
}
