//! Tests of audit policies and of logged bodies.

use serde_json::json;

use super::*;
use crate::request::RequestInfo;
use crate::user::User;

fn policy(rules: &str) -> Result<AuditPolicy, AuditPolicyError> {
    AuditPolicy::parse(&format!(
        "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{rules}]"
    ))
}

#[test]
fn rules_match_users_verbs_resources_and_paths() {
    let pod = "/api/v1/namespaces/a/pods/p";
    let log = "/api/v1/namespaces/a/pods/p/log";
    let user = User::authenticated("ann", &[]);
    for (rule, path, expected) in [
        ("users: [ann], verbs: [get], namespaces: null", pod, true),
        ("users: [bob]", pod, false),
        ("userGroups: ['system:authenticated']", "/version", true),
        ("verbs: [list]", pod, false),
        ("namespaces: ['']", "/api/v1/nodes", true),
        ("namespaces: ['']", "/version", false),
        ("resources: [{group: apps}]", pod, false),
        ("resources: [{resources: [pods]}]", log, false),
        ("resources: [{group: '*', resources: ['*']}]", log, true),
        ("resources: [{resources: ['pods/*']}]", pod, true),
        ("resources: [{resources: ['*/log']}]", log, true),
        (
            "resources: [{resources: [pods], resourceNames: [q]}]",
            pod,
            false,
        ),
        ("nonResourceURLs: ['/api*']", "/apis", true),
        ("nonResourceURLs: ['/api*']", pod, false),
    ] {
        let policy = policy(&format!("{{level: None, {rule}}}, {{level: Metadata}}")).unwrap();
        let info = RequestInfo::parse(&http::Method::GET, path, "").unwrap();
        assert_eq!(
            policy.evaluate(Some(&user), &info).is_none(),
            expected,
            "{rule} {path}"
        );
    }
}

#[test]
fn invalid_policies_are_rejected() {
    for (rules, expected) in [
        ("", "at least one rule"),
        ("{verbs: [get]}", "rules[0].level"),
        ("{level: All}", "unknown variant `All`"),
        (
            "{level: None, nonResourceURLs: ['/*/a']}",
            "only end with *",
        ),
        (
            "{level: None, nonResourceURLs: [/a], namespaces: [a]}",
            "cannot be combined",
        ),
        (
            "{level: None, resources: [{group: apps/v1}]}",
            "not the name of an API group",
        ),
    ] {
        let error = policy(rules).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn protobuf_responses_are_logged_as_json() {
    let settings = AuditSettings {
        level: AuditLevel::RequestResponse,
        omit_stages: Vec::new(),
        omit_managed_fields: true,
    };
    let decode = |document| {
        let bytes = api::protobuf::encode_document(api::schema::builtin(), &document).unwrap();
        AuditedBody::of_response(&bytes, &settings)
    };
    let item = json!({"metadata": {"name": "a", "managedFields": [{"manager": "m"}]}});
    let list = decode(
        json!({"apiVersion": "v1", "kind": "ConfigMapList", "metadata": {}, "items": [item]}),
    );
    assert!(
        list.json
            .is_some_and(|json| json.contains(r#""name":"a""#) && !json.contains("managedFields"))
    );
    let status = decode(json!({"apiVersion": "v1", "kind": "Status", "reason": "NotFound"}));
    assert_eq!(status.status_fields["reason"], "NotFound");
}
