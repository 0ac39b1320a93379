//! Tests kinds with example objects: decoding, defaulting, validation, printing, protobuf.

use api::kind::CreateContext;
use api::registry::{Resource, ResourceRegistry};
use api::{defaults, printers, protobuf, schema, strategy, validation};
use serde_json::Value;

const NOW: &str = "2024-01-02T03:04:05Z";

fn examples() -> Vec<(&'static Resource, Value)> {
    include_str!("fixtures/kinds.jsonl")
        .lines()
        .map(read)
        .collect()
}

/// Parses the object on a line and adds a name and namespace.
#[cfg(test)]
fn read(line: &str) -> (&'static Resource, Value) {
    let mut object: Value = serde_json::from_str(line).expect(line);
    let text = |field: &str| object[field].as_str().expect("text").to_owned();
    let version = text("apiVersion");
    let kind = text("kind");
    let resource = ResourceRegistry::builtin()
        .by_type(&version, &kind)
        .expect(&kind);
    let metadata = &mut object["metadata"];
    if metadata["name"].is_null() {
        metadata["name"] = "a".into();
    }
    if resource.namespaced() {
        metadata["namespace"] = "n".into();
    }
    (resource, object)
}

/// Returns the object as it is stored on creation.
fn created(resource: &Resource, mut object: Value) -> Value {
    let found = schema::builtin().decode(resource.schema, &mut object);
    assert!(found.is_clean(), "{}: {found:?}", resource.kind);
    defaults::apply(resource, &mut object).expect("small defaults");
    strategy::create(
        resource,
        &mut object,
        &CreateContext {
            uid: "u",
            time: NOW,
        },
    );
    object
}

#[test]
fn every_kind_without_controller_has_an_example() {
    let examples = examples();
    for resource in ResourceRegistry::builtin()
        .resources()
        .filter(|resource| resource.behavior.no_controller)
    {
        let stored = ResourceRegistry::builtin().storage_of(resource);
        let found = examples.iter().any(|(example, _)| {
            (&example.group, &example.version, &example.kind)
                == (&stored.group, &stored.version, &stored.kind)
        });
        assert!(
            found,
            "no example of {} {}",
            resource.api_version(),
            resource.kind
        );
    }
}

#[test]
fn examples_are_valid() {
    for (resource, object) in examples() {
        let object = created(resource, object);
        assert_eq!(
            validation::create(resource, &object),
            [],
            "{}: {object:#}",
            resource.kind
        );
        assert_eq!(
            validation::update(resource, &object, &object),
            [],
            "{}",
            resource.kind
        );
    }
}

#[test]
fn rejects_invalid_objects_with_kubernetes_messages() {
    for line in include_str!("fixtures/refused.txt").lines() {
        let (object, expected) = line.split_once(" => ").expect("OBJECT => ERROR");
        let (resource, object) = read(object);
        let errors = validation::create(resource, &created(resource, object));
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert!(
            errors.iter().any(|error| error.contains(expected)),
            "{line}\n{errors:#?}"
        );
    }
}

#[test]
fn defaulting_and_decoding_are_idempotent() {
    for (resource, object) in examples() {
        let object = created(resource, object);
        let mut repeated = object.clone();
        defaults::apply(resource, &mut repeated).expect("small defaults");
        assert_eq!(repeated, object, "defaults of {}", resource.kind);
        assert!(
            schema::builtin()
                .decode(resource.schema, &mut repeated)
                .is_clean(),
            "{}",
            resource.kind
        );
        assert_eq!(repeated, object, "decoding changes {}", resource.kind);
    }
}

#[test]
fn rows_have_one_cell_per_column() {
    let now = NOW.parse().expect("a time");
    for (resource, object) in examples() {
        let columns = printers::columns(resource);
        let row = printers::row(resource, &created(resource, object), now);
        let count = |value: &Value| value.as_array().map_or(0, Vec::len);
        assert_eq!(
            count(&row["cells"]),
            count(&columns),
            "{}: {row}",
            resource.kind
        );
    }
}

#[test]
fn protobuf_round_trips() {
    for (resource, object) in examples() {
        let object = created(resource, object);
        let bytes = protobuf::encode_document(schema::builtin(), &object).expect(&resource.kind);
        let mut decoded = protobuf::decode_object(&bytes).expect("decodes").value;
        defaults::apply(resource, &mut decoded).expect("small defaults");
        assert_eq!(decoded, object, "{}", resource.kind);
    }
}

#[test]
fn zero_values_of_go_clients_get_defaults() {
    for (resource, object) in examples() {
        let mut from_go = object.clone();
        schema::builtin()
            .default(resource.schema, &mut from_go)
            .expect("small defaults");
        assert_eq!(
            created(resource, from_go),
            created(resource, object),
            "{}",
            resource.kind
        );
    }
}

#[test]
fn new_objects_have_a_status() {
    for (resource, object) in examples()
        .into_iter()
        .filter(|(resource, _)| resource.has_status())
    {
        assert!(
            created(resource, object)["status"].is_object(),
            "{}",
            resource.kind
        );
    }
}

#[test]
fn generation_counts_what_kubernetes_counts() {
    for (kind, change, expected) in [
        (
            r#""apiVersion":"discovery.k8s.io/v1","kind":"EndpointSlice""#,
            r#""metadata":{"labels":{"a":"b"}}"#,
            2,
        ),
        (
            r#""apiVersion":"scheduling.k8s.io/v1","kind":"PriorityClass""#,
            r#""description":"d""#,
            1,
        ),
        (
            r#""apiVersion":"storage.k8s.io/v1","kind":"CSIDriver""#,
            r#""spec":{"podInfoOnMount":true}"#,
            1,
        ),
    ] {
        let (resource, old) = read(&format!("{{{kind}}}"));
        let mut new = created(resource, read(&format!("{{{kind},{change}}}")).1);
        strategy::update(resource, &mut new, &created(resource, old), NOW);
        assert_eq!(new["metadata"]["generation"], expected, "{kind}");
    }
}

/// Returns the pod of a line in `fixtures/pods.txt`.
fn pod_of(line: &str) -> (&'static Resource, Value) {
    let (resource, mut pod) = read(
        r#"{"apiVersion":"v1","kind":"Pod","spec":{"serviceAccountName":"s","containers":[{"name":"a","image":"x"}]}}"#,
    );
    for (name, value) in serde_json::from_str::<serde_json::Map<_, _>>(line).expect(line) {
        match (name.as_str(), value) {
            ("container", Value::Object(fields)) => pod["spec"]["containers"][0]
                .as_object_mut()
                .expect("a container")
                .extend(fields),
            ("annotations", value) => pod["metadata"][&name] = value,
            (_, value) => pod["spec"][&name] = value,
        }
    }
    (resource, created(resource, pod))
}

#[test]
fn pods_get_the_errors_and_warnings_of_kubernetes() {
    let mut differences = Vec::new();
    for case in include_str!("fixtures/pods.txt").split("\n\n").skip(1) {
        let (line, expected) = case.split_once('\n').unwrap_or((case, ""));
        let (resource, pod) = pod_of(line);
        let mut errors = validation::create(resource, &pod);
        errors
            .iter_mut()
            .filter(|error| error.value.is_object())
            .for_each(|error| error.value = "…".into());
        let mut found: Vec<String> = errors.iter().map(ToString::to_string).collect();
        if found.is_empty() {
            found.extend(
                validation::warnings(resource, &pod, None)
                    .iter()
                    .map(|text| format!("Warning: {text}")),
            );
        }
        found.sort();
        if !found
            .iter()
            .map(|text| text.split(" (e.g. '").next().unwrap_or(text))
            .eq(expected.lines())
        {
            differences.push(format!("{case}\nbut got:\n{}", found.join("\n")));
        }
    }
    assert!(differences.is_empty(), "\n\n{}", differences.join("\n\n"));
}

#[test]
fn status_of_newer_kinds_cannot_change_metadata() {
    let (resource, old) = read(r#"{"apiVersion":"resource.k8s.io/v1","kind":"ResourceClaim"}"#);
    let mut new = old.clone();
    new["metadata"]["annotations"]["a"] = "b".into();
    let status = resource.subresource("status").expect("a status").behavior;
    strategy::subresource_update(resource, status, &mut new, &old, NOW);
    assert_eq!(new, old);
}
