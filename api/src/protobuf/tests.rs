use proptest::prelude::*;
use serde_json::json;

use super::*;

fn check(type_name: &str, object: Value) {
    let schemas = schema::builtin();
    let id = schemas.by_name(type_name).expect(type_name);
    let bytes = encode_object(schemas, id, &object);
    let decoded = decode_object(&bytes).expect("decodes");
    assert_eq!(decoded.value, object);
    for end in 4..bytes.len() {
        let _ = decode_object(&bytes[..end]);
    }
}

/// Decodes an object as a Go client writes it, with the zero values of fields that are not pointers.
#[test]
fn decodes_objects_of_go_clients() {
    let mut meta = Vec::new();
    wire::put_bytes(&mut meta, 1, b"demo");
    for number in [2, 3, 4, 5, 6] {
        wire::put_bytes(&mut meta, number, b"");
    }
    wire::put_number(&mut meta, 7, 0);
    wire::put_bytes(&mut meta, 8, b"");
    let mut namespace = Vec::new();
    wire::put_bytes(&mut namespace, 1, &meta);
    wire::put_bytes(&mut namespace, 2, b"");
    let mut status = Vec::new();
    wire::put_bytes(&mut status, 1, b"");
    wire::put_bytes(&mut namespace, 3, &status);
    let mut type_meta = Vec::new();
    wire::put_bytes(&mut type_meta, 1, b"v1");
    wire::put_bytes(&mut type_meta, 2, b"Namespace");
    let mut bytes = MAGIC.to_vec();
    wire::put_bytes(&mut bytes, 1, &type_meta);
    wire::put_bytes(&mut bytes, 2, &namespace);
    let document = decode_object(&bytes).expect("decodes");
    assert_eq!(
        (document.api_version.as_str(), document.kind.as_str()),
        ("v1", "Namespace")
    );
    assert_eq!(
        document.value,
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "demo"}, "spec": {}, "status": {}})
    );
}

#[test]
fn decoding_reverses_encoding() {
    check(
        "apps.v1.Deployment",
        json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": "web", "labels": {"a": "b", "c": ""}, "creationTimestamp": "2024-01-02T03:04:05Z",
                "managedFields": [{"manager": "m", "fieldsV1": {"f:spec": {}}}]},
            "spec": {"replicas": 0, "paused": true, "selector": {"matchLabels": {"a": "b"}},
                "strategy": {"rollingUpdate": {"maxSurge": "25%", "maxUnavailable": 1}},
                "template": {"metadata": {}, "spec": {
                    "containers": [{"name": "c", "args": ["", "x"], "resources": {"limits": {"cpu": "100m"}},
                        "livenessProbe": {"httpGet": {"port": "http", "path": "/"}, "periodSeconds": 5},
                        "env": [{"name": "E", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "k"}}}]}],
                    "volumes": [{"name": "v", "secret": {"secretName": "s", "defaultMode": 420}},
                        {"name": "e", "emptyDir": {}}],
                    "terminationGracePeriodSeconds": -1}}},
            "status": {}}),
    );
    check(
        "core.v1.Secret",
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {}, "data": {"a": "AAEC", "e": ""}, "type": "Opaque"}),
    );
    check(
        "authorization.v1.SubjectAccessReview",
        json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "metadata": {},
            "spec": {"user": "u", "extra": {"k": ["a", "b"]}}, "status": {"allowed": false}}),
    );
    check(
        "coordination.v1.Lease",
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {},
            "spec": {"renewTime": "2024-01-02T03:04:05.000006Z", "leaseDurationSeconds": 40}}),
    );
    check(
        "core.v1.Pod",
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"deletionTimestamp": "1970-01-01T00:00:00Z"},
            "spec": {}, "status": {}}),
    );
    check(
        "meta.v1.DeleteOptions",
        json!({"apiVersion": "policy/v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0,
            "propagationPolicy": "Foreground", "preconditions": {"uid": "u"}}),
    );
}

#[test]
fn every_field_of_every_kind_has_a_number() {
    fn count(wire: &[(u32, schema::ProtoField)]) -> usize {
        let fields = wire.iter().map(|(_, field)| match field {
            schema::ProtoField::Field(_) => 1,
            schema::ProtoField::Inline(inner) => count(inner),
        });
        fields.sum()
    }
    for (_, declared) in schema::builtin().types() {
        let missing = declared.fields.len() - count(&declared.wire);
        let has_envelope = declared
            .field("apiVersion")
            .and(declared.field("kind"))
            .is_some();
        assert!(
            missing == 0 || (has_envelope && missing == 2),
            "{}",
            declared.name
        );
    }
    for resource in crate::registry::ResourceRegistry::builtin().resources() {
        assert!(
            MessageType::of_type(schema::builtin(), resource.schema).is_some(),
            "{}",
            resource.kind
        );
    }
}

fn crd(schema: Value) -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "spec": {"versions": [{"schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}}}]}})
}

#[test]
fn encodes_all_forms_of_json_schemas() {
    let schema = json!({"default": {"a": [1]}, "dependencies": {"a": ["b"], "b": {"type": "object"}}, "properties": {
        "a": {"items": {"minimum": 1, "maximum": 2.5, "enum": [1, null]}, "additionalProperties": false},
        "b": {"items": [{}, {"type": "string"}], "additionalProperties": true},
        "c": {"items": {}, "additionalProperties": {"x-kubernetes-int-or-string": true}}}});
    check("apiextensions.v1.CustomResourceDefinition", crd(schema));
}

#[test]
fn limits_nesting_of_json_schemas() {
    let schema = (0..55).fold(json!({}), |inner, _| json!({"properties": {"a": inner}}));
    let bytes = encode_document(schema::builtin(), &crd(schema)).expect("a kind");
    assert_eq!(decode_object(&bytes), Err(ProtobufError::Depth));
}

/// Compares with the objects that Kubernetes encodes for its own compatibility tests. They have every field set.
/// `GO_TESTDATA` is a path list of `testdata/HEAD` directories, such as that of the Go module k8s.io/api.
#[test]
#[ignore = "long tier: cargo xtask nightly --only conformance"]
fn agrees_with_the_test_data_of_kubernetes() {
    let directories = std::env::var("GO_TESTDATA").expect("GO_TESTDATA");
    for entry in
        std::env::split_paths(&directories).flat_map(|path| path.read_dir().expect("a directory"))
    {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|e| e != "pb") {
            continue;
        }
        let expected: Value =
            serde_json::from_slice(&std::fs::read(path.with_extension("json")).unwrap()).unwrap();
        let Some(own) = encode_document(schema::builtin(), &expected) else {
            continue;
        };
        for bytes in [own, std::fs::read(&path).unwrap()] {
            assert_eq!(
                decode_object(&bytes).unwrap().value,
                expected,
                "{}",
                path.display()
            );
        }
    }
}

#[test]
fn rejects_invalid_input() {
    assert_eq!(decode_object(b"{}"), Err(ProtobufError::Magic));
    assert_eq!(
        decode_object(b"k8s\0\x12\xff\xff\xff\xff\x0f"),
        Err(ProtobufError::Truncated)
    );
    assert!(matches!(
        decode_object(b"k8s\0\x0a\x02\x0a\x00"),
        Err(ProtobufError::UnknownKind { .. })
    ));
    assert_eq!(
        decode_object(b"k8s\0\x80\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01"),
        Err(ProtobufError::Overflow)
    );
}

#[test]
fn limits_nesting_of_embedded_objects() {
    let schemas = schema::builtin();
    let revision = schemas
        .by_name("apps.v1.ControllerRevision")
        .expect("revision");
    let mut bytes = br#"{"a":1}"#.to_vec();
    for _ in 0..200 {
        let mut raw = Vec::new();
        wire::put_bytes(&mut raw, 1, &bytes);
        let mut message = Vec::new();
        wire::put_bytes(&mut message, 2, &raw);
        let mut type_meta = Vec::new();
        wire::put_bytes(&mut type_meta, 1, b"apps/v1");
        wire::put_bytes(&mut type_meta, 2, b"ControllerRevision");
        bytes = MAGIC.to_vec();
        wire::put_bytes(&mut bytes, 1, &type_meta);
        wire::put_bytes(&mut bytes, 2, &message);
    }
    assert!(!schemas.get(revision).wire.is_empty());
    assert_eq!(decode_object(&bytes), Err(ProtobufError::Depth));
}

proptest! {
    #[test]
    fn random_input_does_not_panic(noise in proptest::collection::vec(any::<u8>(), 0..300)) {
        let mut type_meta = Vec::new();
        wire::put_bytes(&mut type_meta, 1, b"v1");
        wire::put_bytes(&mut type_meta, 2, b"Pod");
        let mut bytes = MAGIC.to_vec();
        wire::put_bytes(&mut bytes, 1, &type_meta);
        wire::put_bytes(&mut bytes, 2, &noise);
        let _ = decode_object(&bytes);
        let _ = decode_object(&noise);
    }
}

/// Returns the numbers and contents of a message's fields.
fn message_fields(bytes: &[u8]) -> Vec<(u32, Vec<u8>)> {
    let mut reader = wire::ProtoReader::new(bytes);
    let mut message_fields = Vec::new();
    while let Some((number, item)) = reader.next().expect("a message") {
        message_fields.push((number, item.bytes("").expect("bytes").to_vec()));
    }
    message_fields
}

#[test]
fn encodes_lists_partial_metadata_and_watch_frames() {
    let schemas = schema::builtin();
    let object = |name: &str| json!({"metadata": {"name": name}, "data": {"k": "v"}});
    let list = json!({"apiVersion": "v1", "kind": "ConfigMapList", "metadata": {"resourceVersion": "7"},
        "items": [object("a"), object("b")]});
    let bytes = encode_document(schemas, &list).expect("a list");
    let envelope = decode::envelope(&bytes[4..]).expect("an envelope");
    assert_eq!(
        (envelope.api_version, envelope.kind),
        ("v1", "ConfigMapList")
    );
    let fields = message_fields(envelope.raw);
    assert_eq!(
        fields.iter().map(|(number, _)| *number).collect::<Vec<_>>(),
        [1, 2, 2]
    );
    assert_eq!(message_fields(&fields[0].1), [(2, b"7".to_vec())]);
    let config_map = schemas.by_name("core.v1.ConfigMap").expect("a type");
    let second = decode::message(schemas, config_map, &fields[2].1, 0).expect("an item");
    assert_eq!(Value::Object(second), object("b"));

    let partial = json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": {"name": "a"}});
    let bytes = encode_document(schemas, &partial).expect("metadata");
    let raw = message_fields(decode::envelope(&bytes[4..]).expect("an envelope").raw);
    assert_eq!(message_fields(&raw[0].1), [(1, b"a".to_vec())]);

    let frame = watch_frame("ADDED", &bytes);
    assert_eq!(frame[..4], (frame.len() as u32 - 4).to_be_bytes());
    let event = message_fields(&frame[4..]);
    assert_eq!(event[0], (1, b"ADDED".to_vec()));
    assert_eq!(message_fields(&event[1].1), [(1, bytes)]);
    assert!(
        encode_document(
            schemas,
            &json!({"apiVersion": "meta.k8s.io/v1", "kind": "Table"})
        )
        .is_none()
    );
}
