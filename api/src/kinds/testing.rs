//! Checks for the tests of kinds.

use serde_json::{Value, json};

use crate::kind::{CreateContext, Kind};
use crate::registry::{Resource, ResourceRegistry};
use crate::{defaults, printers, strategy, validation};

const TIME: &str = "2026-01-01T00:00:00Z";

/// Returns the resource of a kind in its stored version.
pub(crate) fn resource(kind: &Kind) -> &'static Resource {
    let names = &kind.names;
    ResourceRegistry::builtin()
        .resource(names.group, names.version, names.plural)
        .unwrap()
}

/// Adds name and namespace, if they are missing, and defaults.
fn complete(kind: &Kind, mut object: Value) -> Value {
    let resource = resource(kind);
    let metadata = object
        .as_object_mut()
        .unwrap()
        .entry("metadata")
        .or_insert_with(|| json!({"name": "it"}));
    if resource.namespaced() {
        metadata["namespace"] = "default".into();
    }
    defaults::apply(resource, &mut object).unwrap();
    object
}

/// Returns a new object as it is stored, without defaults.
pub(crate) fn created(kind: &Kind, mut object: Value) -> Value {
    strategy::create(
        resource(kind),
        &mut object,
        &CreateContext {
            uid: "u",
            time: TIME,
        },
    );
    object
}

/// Returns a changed object as it is stored, without defaults.
pub(crate) fn updated(kind: &Kind, old: &Value, mut new: Value) -> Value {
    strategy::update(resource(kind), &mut new, old, TIME);
    new
}

/// Checks the defaults of an object. `expected` can omit what the schema sets.
pub(crate) fn check_defaults(kind: &Kind, input: Value, mut expected: Value) {
    crate::schema::builtin()
        .default(resource(kind).schema, &mut expected)
        .unwrap();
    let mut object = input;
    defaults::apply(resource(kind), &mut object).unwrap();
    assert_eq!(object, expected);
    defaults::apply(resource(kind), &mut object).unwrap();
    assert_eq!(object, expected, "defaults are idempotent");
}

/// Checks the errors of a new object, after defaulting.
pub(crate) fn check_errors(kind: &Kind, object: Value, expected: &[&str]) {
    let errors = validation::create(resource(kind), &complete(kind, object));
    assert_eq!(
        errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
        expected
    );
}

/// Checks the errors of an update, after defaulting.
pub(crate) fn check_update_errors(kind: &Kind, old: Value, new: Value, expected: &[&str]) {
    let errors = validation::update(resource(kind), &complete(kind, new), &complete(kind, old));
    assert_eq!(
        errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
        expected
    );
}

/// Checks the cells of an object that was created an hour ago, joined with ` | `.
pub(crate) fn check_row(kind: &Kind, mut object: Value, expected: &str) {
    object["metadata"]["name"] = "it".into();
    object["metadata"]["creationTimestamp"] = TIME.into();
    let resource = resource(kind);
    let row = printers::row(resource, &object, "2026-01-01T01:00:00Z".parse().unwrap());
    let cells = row["cells"].as_array().unwrap();
    assert_eq!(
        cells.len(),
        printers::columns(resource).as_array().unwrap().len(),
        "one cell per column"
    );
    let shown = cells.iter().map(|cell| {
        cell.as_str()
            .map_or_else(|| cell.to_string(), str::to_owned)
    });
    assert_eq!(shown.collect::<Vec<_>>().join(" | "), expected);
}
