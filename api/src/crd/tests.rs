//! Tests of CustomResourceDefinitions: registry entries, names, tables, server-side apply, OpenAPI.

use jiff::Timestamp;
use serde_json::json;

use super::*;
use crate::managed_fields::{BuiltinVersions, ManagerInfo, ManagerOperation, apply};
use crate::{printers, schema};

fn definition() -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList",
                "shortNames": ["wd"], "categories": ["all"]},
            "versions": [
                {"name": "v1beta1", "served": true, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}}},
                {"name": "v1", "served": true, "storage": true,
                    "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.replicas",
                        "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".status.selector"}},
                    "additionalPrinterColumns": [
                        {"name": "Replicas", "type": "integer", "jsonPath": ".spec.replicas"},
                        {"name": "Since", "type": "date", "jsonPath": ".status.since", "priority": 1}],
                    "selectableFields": [{"jsonPath": ".spec.color"}],
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                        "spec": {"type": "object", "properties": {
                            "replicas": {"type": "integer"}, "color": {"type": "string", "default": "red"},
                            "free": {"x-kubernetes-preserve-unknown-fields": true, "type": "object"},
                            "parts": {"type": "array", "x-kubernetes-list-type": "map",
                                "x-kubernetes-list-map-keys": ["id"], "items": {"type": "object", "required": ["id"],
                                    "properties": {"id": {"type": "string"}, "n": {"type": "integer"}}}}}},
                        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}}]}})
}

fn established() -> Value {
    let mut object = definition();
    accept_names(&mut object, &CrdNames::default(), "2026-01-01T00:00:00Z");
    object["status"]["storedVersions"] = json!(["v1"]);
    object
}

fn widgets() -> Vec<Arc<Resource>> {
    Crd::read(&established().to_string().into(), 7)
        .expect("a CRD")
        .resources
}

#[test]
fn established_crd_is_served() {
    let resources = widgets();
    let versions: Vec<(&str, bool)> = resources
        .iter()
        .map(|resource| (&*resource.version, resource.stored_as.is_some()))
        .collect();
    assert_eq!(versions, [("v1", false), ("v1beta1", true)]);
    let widgets = &resources[0];
    assert_eq!(
        (&*widgets.plural, &*widgets.kind, widgets.namespaced()),
        ("widgets", "Widget", true)
    );
    let subresources: Vec<&str> = widgets.subresources.iter().map(|sub| &*sub.name).collect();
    assert_eq!(subresources, ["scale", "status"]);
    let not_established = definition().to_string().into();
    assert!(
        Crd::read(&not_established, 7)
            .expect("a CRD")
            .resources
            .is_empty()
    );
}

#[test]
fn conflicting_names_are_not_accepted() {
    let mut second = definition();
    let taken = Crd::read(&established().to_string().into(), 7)
        .expect("a CRD")
        .accepted_names;
    accept_names(&mut second, &taken, "2026-01-01T00:00:00Z");
    let conditions = &second["status"]["conditions"];
    assert_eq!(conditions[0]["reason"], "ListKindConflict");
    assert_eq!(
        (&conditions[0]["status"], &conditions[1]["status"]),
        (&json!("False"), &json!("False"))
    );
    // The names are accepted once the other CRD no longer uses them.
    accept_names(&mut second, &CrdNames::default(), "2026-01-01T00:00:09Z");
    let conditions = &second["status"]["conditions"];
    assert_eq!(
        (&conditions[0]["status"], &conditions[1]["status"]),
        (&json!("True"), &json!("True"))
    );
    let before = second.clone();
    accept_names(&mut second, &CrdNames::default(), "2026-01-01T00:01:00Z");
    assert_eq!(second, before);
}

#[test]
fn tables_have_additional_printer_columns() {
    let widgets = &widgets()[0];
    let now: Timestamp = "2026-01-01T01:00:00Z".parse().expect("a time");
    let names: Vec<Value> = printers::columns(widgets)
        .as_array()
        .expect("columns")
        .iter()
        .map(|column| column["name"].clone())
        .collect();
    assert_eq!(names, ["Name", "Replicas", "Since"]);
    let object = json!({"metadata": {"name": "a"}, "spec": {"replicas": 3}, "status": {"since": "2026-01-01T00:00:00Z"}});
    assert_eq!(
        printers::row(widgets, &object, now)["cells"],
        json!(["a", 3, "60m"])
    );
    assert_eq!(
        printers::row(widgets, &json!({"metadata": {"name": "a"}}), now)["cells"],
        json!(["a", null, null])
    );
}

fn apply_spec(
    live: Option<&Value>,
    manager: &str,
    spec: Value,
) -> Result<Value, crate::managed_fields::ApplyError> {
    let widgets = &widgets()[0];
    let writer = ManagerInfo {
        manager,
        operation: ManagerOperation::Apply,
        subresource: "",
        api_version: "example.com/v1",
        time: "2026-01-01T00:00:00Z",
    };
    let config = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec});
    let done = apply(&BuiltinVersions, widgets, live, &config, &writer, false)?;
    let mut object = done.object;
    crate::defaults::apply(widgets, &mut object).expect("small defaults");
    object["metadata"]["managedFields"] = done.entries.into();
    Ok(object)
}

#[test]
fn apply_merges_list_items_and_unknown_fields_by_owner() {
    let first = apply_spec(
        None,
        "one",
        json!({"parts": [{"id": "a", "n": 1}], "free": {"x": {"y": 1}}}),
    )
    .expect("applies");
    let reapplied = apply_spec(
        Some(&first),
        "one",
        json!({"parts": [{"id": "a", "n": 1}], "free": {"x": {"y": 1}}}),
    );
    assert_eq!(reapplied.expect("applies"), first);
    let both = apply_spec(
        Some(&first),
        "two",
        json!({"parts": [{"id": "b"}], "free": {"x": {"z": 2}}}),
    )
    .expect("applies");
    assert_eq!(
        both["spec"]["parts"],
        json!([{"id": "a", "n": 1}, {"id": "b"}])
    );
    assert_eq!(both["spec"]["free"], json!({"x": {"y": 1, "z": 2}}));
    apply_spec(Some(&both), "two", json!({"parts": [{"id": "a", "n": 5}]}))
        .expect_err("a conflict");
    let remaining = apply_spec(Some(&both), "one", json!({})).expect("applies");
    assert_eq!(remaining["spec"]["parts"], json!([{"id": "b"}]));
    assert_eq!(remaining["spec"]["free"], json!({"x": {"z": 2}}));
    let error = apply_spec(None, "one", json!({"nothing": 1})).expect_err("no such field");
    assert!(
        error
            .to_string()
            .contains(".spec.nothing: field not declared in schema"),
        "{error}"
    );
}

#[test]
fn openapi_documents_contain_custom_types() {
    let resources = widgets();
    let document = schema::builtin().openapi_v3(&[&resources[0]], "v1.37.0+orlop");
    let schemas = &document["components"]["schemas"];
    let widget = &schemas["com.example.v1.Widget"];
    assert_eq!(
        widget["x-kubernetes-group-version-kind"],
        json!([{"group": "example.com", "kind": "Widget", "version": "v1"}])
    );
    assert_eq!(
        widget["properties"]["spec"]["properties"]["color"]["type"],
        "string"
    );
    assert!(schemas["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"].is_object());
    assert!(
        document["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets/{name}/scale"]
            .is_object()
    );
    let v2 = schema::builtin().openapi_v2(
        crate::registry::ResourceRegistry::builtin(),
        &[&resources[0]],
        "v1.37.0+orlop",
    );
    let widget = &v2["definitions"]["com.example.v1.Widget"]["properties"];
    assert!(widget["spec"]["properties"]["color"]["default"].is_null());
    assert!(widget["status"]["type"].is_null());
}
