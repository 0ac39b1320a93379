//! Tests of defaulting.

use serde_json::json;

use super::*;
use crate::registry::ResourceRegistry;

#[test]
fn image_pull_policy_depends_on_tag() {
    for (image, policy) in [
        ("nginx", "Always"),
        ("nginx:latest", "Always"),
        ("nginx:1.27", "IfNotPresent"),
        ("host:5000/nginx", "Always"),
        ("host:5000/nginx:1", "IfNotPresent"),
        ("nginx@sha256:abc", "IfNotPresent"),
    ] {
        let input = json!({"spec": {"containers": [{"image": image}]}});
        let mut object = input;
        apply(
            ResourceRegistry::builtin()
                .resource("", "v1", "pods")
                .expect("pods"),
            &mut object,
        )
        .expect("small defaults");
        assert_eq!(
            object["spec"]["containers"][0]["imagePullPolicy"], policy,
            "{image}"
        );
    }
}

#[test]
fn zero_values_do_not_make_a_new_revision() {
    let template = |field: Value| {
        comparable_template(
            json!({"spec": {"containers": [{"env": [{"valueFrom": {"resourceFieldRef": field}}]}]}}),
        )
    };
    assert_eq!(template(json!({})), template(json!({"divisor": "0"})));
    assert_ne!(template(json!({})), template(json!({"divisor": "1"})));
}
