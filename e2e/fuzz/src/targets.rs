//! Implementations of the fuzz targets.

use api::protobuf;
use api::schema;
use api::selector::{FieldSelector, LabelSelector};
use apiserver::spdy::SpdyReader;
use serde_json::{Value, json};

use crate::server::{OBJECTS, Response, Server};

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const APPLY: &str = "application/apply-patch+yaml";
const PATCHES: [&str; 3] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

/// Uses the first byte of the input to select one of `choices`. Returns its index and the remaining input.
fn choose<'a, T>(choices: &[T], input: &'a [u8]) -> Option<(usize, &'a [u8])> {
    let (first, rest) = input.split_first()?;
    Some((usize::from(*first) % choices.len(), rest))
}

/// Checks that invalid input does not cause a server error. Exception: Kubernetes returns 500 if an applied
/// configuration has unknown fields, and so does Orlop.
fn check_no_server_error(response: &Response) {
    let message = response.body["message"].as_str().unwrap_or_default();
    let untyped = message.starts_with("failed to create typed patch object");
    assert!(
        response.status < 500 || untyped,
        "{}: {}",
        response.status,
        response.body
    );
}

/// Checks that an update with the stored object succeeds and changes nothing.
fn check_update_is_stable(server: &mut Server, path: &str) {
    let stored = server.request("GET", path, JSON, b"");
    if stored.status != 200 {
        return;
    }
    let updated = server.request("PUT", path, JSON, stored.body.to_string().as_bytes());
    assert_eq!(
        updated.status, 200,
        "the stored object is rejected: {}\n{}",
        updated.body, stored.body
    );
    assert_eq!(
        updated.body, stored.body,
        "an update with the stored object changes it"
    );
}

/// Create and update with bodies in JSON, YAML and protobuf.
pub fn decode(input: &[u8]) {
    let types = [JSON, YAML, protobuf::MEDIA_TYPE];
    let Some((media, rest)) = choose(&types, input) else {
        return;
    };
    let Some((place, body)) = choose(OBJECTS, rest) else {
        return;
    };
    let mut server = Server::new();
    let collection = OBJECTS[place].0;
    let created = server.request("POST", collection, types[media], body);
    check_no_server_error(&created);
    if created.status == 201
        && let Some(name) = created.body["metadata"]["name"].as_str()
    {
        check_update_is_stable(&mut server, &format!("{collection}/{name}"));
    }
    check_no_server_error(&server.request("PUT", &format!("{collection}/o"), types[media], body));
}

/// JSON patch, merge patch and strategic merge patch of existing objects.
pub fn patch(input: &[u8]) {
    let Some((kind, rest)) = choose(&PATCHES, input) else {
        return;
    };
    let Some((place, body)) = choose(OBJECTS, rest) else {
        return;
    };
    let path = format!("{}/o", OBJECTS[place].0);
    let mut server = Server::new();
    check_no_server_error(&server.request("PATCH", &path, PATCHES[kind], body));
    check_update_is_stable(&mut server, &path);
}

/// Server-side apply by two field managers, twice each.
pub fn apply(input: &[u8]) {
    let Some((place, body)) = choose(OBJECTS, input) else {
        return;
    };
    let path = format!("{}/o", OBJECTS[place].0);
    let mut server = Server::new();
    for manager in ["one", "two"] {
        let target = format!("{path}?fieldManager={manager}&force=true");
        let first = server.request("PATCH", &target, APPLY, body);
        check_no_server_error(&first);
        let second = server.request("PATCH", &target, APPLY, body);
        assert_eq!(second.status, first.status, "{}", second.body);
        if first.status == 200 {
            assert_eq!(
                second.body, first.body,
                "applying the same configuration again changes the object"
            );
        }
    }
    check_update_is_stable(&mut server, &path);
}

/// Label selectors and field selectors: parsed directly, and in list requests.
pub fn selector(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    if let Ok(selector) = LabelSelector::parse(text) {
        let labels: std::collections::BTreeMap<String, String> = [
            ("a".to_owned(), "b".to_owned()),
            ("x".to_owned(), String::new()),
        ]
        .into();
        let printed = selector.to_string();
        let parsed = LabelSelector::parse(&printed).expect("a printed selector can be parsed");
        assert_eq!(
            parsed.matches(&labels),
            selector.matches(&labels),
            "{printed:?} selects other objects"
        );
    }
    if let Ok(selector) = FieldSelector::parse(text) {
        let object = json!({"metadata": {"name": "o", "namespace": "default"}, "status": {"phase": "Running"}});
        let printed = selector.to_string();
        let parsed = FieldSelector::parse(&printed).expect("a printed selector can be parsed");
        assert_eq!(
            parsed.matches_object(&object),
            selector.matches_object(&object),
            "{printed:?}"
        );
    }
    let escaped: String = input.iter().map(|byte| format!("%{byte:02x}")).collect();
    let mut server = Server::new();
    for query in [
        format!("labelSelector={escaped}"),
        format!("fieldSelector={escaped}"),
    ] {
        check_no_server_error(&server.request(
            "GET",
            &format!("/api/v1/namespaces/default/pods?{query}"),
            JSON,
            b"",
        ));
    }
}

/// CEL validation rule of a CRD, and the spec of an object that it validates. The input separates them with a line
/// `---`.
pub fn cel(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    let (rule, object) = text.split_once("\n---\n").unwrap_or((text, "{}"));
    let Ok(spec) = serde_json::from_str::<Value>(object) else {
        return;
    };
    let mut server = Server::new();
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let crd = server.request("POST", crds, JSON, widget_crd(rule).to_string().as_bytes());
    check_no_server_error(&crd);
    if crd.status != 201 {
        return;
    }
    let widget = json!({"metadata": {"name": "w"}, "spec": spec});
    let created = server.request("POST", WIDGETS, JSON, widget.to_string().as_bytes());
    check_no_server_error(&created);
    if created.status == 201 {
        let path = format!("{WIDGETS}/w");
        // A transition rule may reject even an update that changes nothing.
        if !rule.contains("oldSelf") {
            check_update_is_stable(&mut server, &path);
        }
        check_no_server_error(&server.request(
            "PATCH",
            &path,
            PATCHES[1],
            br#"{"spec":{"size":2,"list":["z"],"map":{"k":"w"}}}"#,
        ));
    }
}

fn widget_crd(rule: &str) -> Value {
    let spec = json!({
        "type": "object",
        "x-kubernetes-validations": [{"rule": rule, "message": "no"}],
        "properties": {
            "size": {"type": "integer"},
            "text": {"type": "string", "maxLength": 100},
            "at": {"type": "string", "format": "date-time"},
            "list": {"type": "array", "maxItems": 20, "items": {"type": "string", "maxLength": 20}},
            "map": {"type": "object", "maxProperties": 20, "additionalProperties": {"type": "string"}},
            "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        },
    });
    json!({
        "metadata": {"name": "widgets.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
            }],
        },
    })
}

/// Kubernetes' protobuf: a decoded object can be encoded, and decoding the result gives the same object.
pub fn protobuf(input: &[u8]) {
    let Ok(document) = protobuf::decode_object(input) else {
        return;
    };
    let schemas = schema::builtin();
    let Some(encoded) = protobuf::encode_document(schemas, &document.value) else {
        return;
    };
    let decoded = protobuf::decode_object(&encoded).expect("encoded objects can be decoded");
    let encoded_again =
        protobuf::encode_document(schemas, &decoded.value).expect("the type is known");
    assert_eq!(
        encoded_again, encoded,
        "{} and {}",
        document.value, decoded.value
    );
}

/// SPDY/3.1 frames at the start of an upgraded connection.
pub fn spdy(input: &[u8]) {
    let mut reader = SpdyReader::new(input);
    futures::executor::block_on(async {
        // Each frame consumes at least one byte, so the reader must finish after as many frames as there are bytes.
        for _ in 0..=input.len() {
            if !matches!(reader.next().await, Ok(Some(_))) {
                return;
            }
        }
        panic!("more frames than bytes");
    });
}
