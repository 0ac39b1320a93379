use serde_json::json;

use super::*;
use crate::schema;

fn v3(group: &str) -> Value {
    let resources: Vec<_> = ResourceRegistry::builtin()
        .of_version(group, "v1")
        .collect();
    schema::builtin().openapi_v3(&resources, "v1.37.0+orlop")
}

/// Checks that all references can be resolved.
fn check_references(document: &Value, at: &Value) {
    match at {
        Value::Object(map) => {
            if let Some(Value::String(reference)) = map.get("$ref") {
                let pointer = reference.trim_start_matches('#');
                assert!(
                    document.pointer(pointer).is_some(),
                    "{reference} does not exist"
                );
            }
            map.values()
                .for_each(|value| check_references(document, value));
        }
        Value::Array(items) => items
            .iter()
            .for_each(|value| check_references(document, value)),
        _ => {}
    }
}

#[test]
fn all_references_can_be_resolved() {
    let v2 = schema::builtin().openapi_v2(ResourceRegistry::builtin(), &[], "v1.37.0+orlop");
    check_references(&v2, &v2);
    let spec = &v2["definitions"]["io.k8s.api.core.v1.Pod"]["properties"]["spec"]["$ref"];
    assert_eq!(spec, "#/definitions/io.k8s.api.core.v1.PodSpec");
    for group in ResourceRegistry::builtin().groups() {
        let document = v3(&group.name);
        check_references(&document, &document);
        assert!(!document["paths"].as_object().expect("paths").is_empty());
    }
}

#[test]
fn contains_the_extensions_that_kubectl_needs() {
    let document = v3("apps");
    let patch =
        &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    let deployment = json!({"group": "apps", "version": "v1", "kind": "Deployment"});
    assert_eq!(patch["x-kubernetes-group-version-kind"], deployment);
    let parameters = patch["parameters"].as_array().expect("parameters");
    assert!(
        parameters
            .iter()
            .any(|parameter| parameter["name"] == "fieldValidation")
    );
    let schemas = &document["components"]["schemas"];
    assert_eq!(
        schemas["io.k8s.api.apps.v1.Deployment"]["x-kubernetes-group-version-kind"],
        json!([deployment])
    );
    let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
    assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
    assert_eq!(containers["x-kubernetes-list-map-keys"], json!(["name"]));
    assert!(
        containers["description"]
            .as_str()
            .is_some_and(|text| text.contains("containers"))
    );
    let list = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments"]["get"];
    assert_eq!(list["x-kubernetes-action"], "list");
}

#[test]
fn index_has_the_hashes_of_the_documents() {
    let index = v3_index([("apis/apps/v1", "AB")]);
    let url = &index["paths"]["apis/apps/v1"]["serverRelativeURL"];
    assert_eq!(url, "/openapi/v3/apis/apps/v1?hash=AB");
    assert_eq!(hash(b"").len(), 64);
}

#[test]
fn encodes_v2_as_protobuf() {
    let document = schema::builtin().openapi_v2(ResourceRegistry::builtin(), &[], "v1.37.0+orlop");
    let bytes = encode_v2(&document);
    assert!(bytes.starts_with(b"\x0a\x032.0"));
    assert!(bytes.len() > 100_000);
}

#[test]
fn has_the_required_fields_defaults_and_enums_of_kubernetes() {
    let document = v3("");
    let schema =
        |name: &str| &document["components"]["schemas"][format!("io.k8s.api.core.v1.{name}")];
    assert_eq!(schema("ConfigMapKeySelector")["required"], json!(["key"]));
    assert_eq!(
        schema("ConfigMapKeySelector")["properties"]["name"]["default"],
        ""
    );
    assert_eq!(
        schema("ContainerPort")["properties"]["containerPort"]["default"],
        0
    );
    assert_eq!(
        schema("ContainerPort")["properties"]["protocol"]["enum"],
        json!(["SCTP", "TCP", "UDP"])
    );
    assert!(schema("ServiceSpec")["properties"]["ipFamilies"]["items"]["enum"].is_array());
}
