//! Tests of validation.

use super::*;
use crate::registry::ResourceRegistry;

fn resource(kind: &str) -> &'static Resource {
    ResourceRegistry::builtin()
        .resources()
        .find(|resource| resource.kind == kind && resource.is_stored())
        .unwrap()
}

fn object(kind: &str, body: &str) -> Value {
    let resource = resource(kind);
    let mut object: Value = serde_json::from_str(body).unwrap();
    if object["metadata"].is_null() {
        object["metadata"] = serde_json::json!({"name": "it"});
    }
    if resource.namespaced() {
        object["metadata"]["namespace"] = "default".into();
    }
    crate::defaults::apply(resource, &mut object).expect("small defaults");
    object
}

/// Checks the errors of a new object, after defaulting.
fn check(kind: &str, body: &str, expected: &[&str]) {
    let errors = create(resource(kind), &object(kind, body));
    let shown: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(shown, expected);
}

/// Checks the errors of an update, after defaulting.
const VALID_POD: &str = r#"{"spec":{"containers":[{"name":"c","image":"i"}]}}"#;

#[test]
fn accepts_valid_objects() {
    check("Pod", VALID_POD, &[]);
    check("ConfigMap", r#"{"data":{"a.b":"1"}}"#, &[]);
    check(
        "Service",
        r#"{"spec":{"ports":[{"port":80}],"selector":{"app":"web"}}}"#,
        &[],
    );
    check(
        "Deployment",
        r#"{"spec":{"selector":{"matchLabels":{"a":"b"}},"template":{"metadata":{"labels":{"a":"b"}},
            "spec":{"containers":[{"name":"c","image":"i","ports":[{"containerPort":80}],
            "livenessProbe":{"httpGet":{"path":"/","port":80}}}]}}}}"#,
        &[],
    );
    check(
        "ClusterRoleBinding",
        r#"{"roleRef":{"apiGroup":"rbac.authorization.k8s.io","kind":"ClusterRole","name":"view"},
        "subjects":[{"kind":"ServiceAccount","name":"a","namespace":"default"},{"kind":"User","name":"jane"}]}"#,
        &[],
    );
}

#[test]
fn checks_names_and_labels() {
    let message = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
    check(
        "ConfigMap",
        r#"{"metadata":{"name":"Bad_Name"}}"#,
        &[&format!(
            r#"metadata.name: Invalid value: "Bad_Name": {message}"#
        )],
    );
    check(
        "ConfigMap",
        r#"{"metadata":{}}"#,
        &["metadata.name: Required value: name or generateName is required"],
    );
    check(
        "ConfigMap",
        r#"{"metadata":{"name":"a","labels":{"k":"bad value"}}}"#,
        &[
            "metadata.labels: Invalid value: \"bad value\": a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')",
        ],
    );
}

#[test]
fn unchanged_invalid_template_does_not_prevent_updates() {
    let template = |name: &str| {
        object(
            "PodTemplate",
            &format!(r#"{{"template":{{"spec":{{"containers":[{{"name":"{name}"}}]}}}}}}"#),
        )
    };
    assert_eq!(
        update(resource("PodTemplate"), &template("a"), &template("a")),
        []
    );
    assert_eq!(
        update(resource("PodTemplate"), &template("b"), &template("a")).len(),
        1
    );
}

#[test]
fn warns_about_templates_of_new_generations() {
    let new = object(
        "Deployment",
        r#"{"spec":{"template":{"spec":{"imagePullSecrets":[{}]}}}}"#,
    );
    let expected = r#"spec.template.spec.imagePullSecrets[0].name: invalid empty name """#;
    assert_eq!(warnings(resource("Deployment"), &new, None), [expected]);
    assert!(warnings(resource("Deployment"), &new, Some(&new)).is_empty());
}
