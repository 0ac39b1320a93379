//! Access and identity reviews, such as TokenReview and SubjectAccessReview: computed on request,
//! never stored.

use api::kind::Action;
use http::StatusCode;
use serde_json::{Value, json};

use crate::authn;
use crate::authz::{self, AuthzAttributes, AuthzDecision};
use crate::errors::{self, ApiError};
use crate::object;
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::user::{MASTERS, User};

/// Plans the creation of a review.
pub(crate) fn plan(call: &RequestContext<'_>, action: Action) -> PlanResult {
    let mut review = body::read(call.request, ExpectedKind::for_resource(call.resource))?.object;
    if call.resource.namespaced() {
        call.check_namespace(&mut review)?;
    }

    // Reviews skip admission: a policy or webhook that rejects them would lock everyone out.
    let status = match action {
        Action::SelfSubjectReview => json!({"userInfo": call.user.to_json()}),
        Action::TokenReview => review_token(call, &review),
        Action::SelfSubjectRulesReview => review_rules(call, &review)?,
        Action::SelfSubjectAccessReview => review_access(call, call.user, &review["spec"])?,
        Action::LocalSubjectAccessReview => {
            if review["spec"]["resourceAttributes"]["namespace"].as_str() != Some(call.namespace())
            {
                return Err(errors::bad_request(
                    "spec.resourceAttributes.namespace must match metadata.namespace",
                )
                .into());
            }
            review_access(call, &reviewed_user(&review["spec"]), &review["spec"])?
        }
        _ => review_access(call, &reviewed_user(&review["spec"]), &review["spec"])?,
    };

    object::meta_mut(&mut review).insert("creationTimestamp".into(), Value::Null);
    review["status"] = status;
    Ok(RequestPlan::Respond(Response::document(
        StatusCode::CREATED,
        &review,
    )))
}

fn review_token(call: &RequestContext<'_>, review: &Value) -> Value {
    let config = call.state.config;
    let text = review["spec"]["token"].as_str().unwrap_or_default();
    let requested = object::strings(&review["spec"]["audiences"]);
    let audiences = if requested.is_empty() {
        &config.audiences
    } else {
        &requested
    };
    match authn::verify(call.state.snapshot, config, text, audiences, call.now) {
        Ok((user, shared)) => {
            json!({"authenticated": true, "user": user.to_json(), "audiences": shared})
        }
        Err(error) => json!({"user": {}, "error": error.to_string()}),
    }
}

fn reviewed_user(spec: &Value) -> User {
    User {
        name: spec["user"].as_str().unwrap_or_default().to_owned(),
        uid: spec["uid"].as_str().unwrap_or_default().to_owned(),
        groups: object::strings(&spec["groups"]),
        ..User::default()
    }
}

fn review_access(call: &RequestContext<'_>, user: &User, spec: &Value) -> Result<Value, ApiError> {
    let resource = &spec["resourceAttributes"];
    let path = &spec["nonResourceAttributes"];
    if resource.is_object() == path.is_object() {
        return Err(errors::bad_request(
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        ));
    }
    if user.name.is_empty() && user.groups.is_empty() {
        return Err(errors::bad_request(
            "at least one of user or group must be specified",
        ));
    }

    let requested = if resource.is_object() { resource } else { path };
    let text = |field: &str| requested[field].as_str().unwrap_or_default();
    let attributes = AuthzAttributes {
        verb: text("verb"),
        is_resource: resource.is_object(),
        group: text("group"),
        resource: text("resource"),
        subresource: text("subresource"),
        namespace: text("namespace"),
        name: text("name"),
        path: text("path"),
        field_selector: "",
    };

    let decision = authz::authorize(&call.state, user, &attributes);
    let mut status = json!({"allowed": decision.allowed()});
    let (AuthzDecision::Allow(reason) | AuthzDecision::NoOpinion(reason)) = decision;
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }
    Ok(status)
}

fn review_rules(call: &RequestContext<'_>, review: &Value) -> Result<Value, ApiError> {
    let namespace = review["spec"]["namespace"].as_str().unwrap_or_default();
    if namespace.is_empty() {
        return Err(errors::bad_request("no namespace on request"));
    }

    let mut user_rules = call.state.derived.rules().rules_of(call.user, namespace);
    if call.user.in_group(MASTERS) {
        user_rules.extend(authz::escalation::everything());
    }

    let resource_rules: Vec<Value> = user_rules
        .iter()
        .filter(|rule| !rule.resources.is_empty())
        .map(|rule| {
            let mut entry = json!({
                "verbs": rule.verbs,
                "apiGroups": rule.api_groups,
                "resources": rule.resources,
            });
            if !rule.resource_names.is_empty() {
                entry["resourceNames"] = json!(rule.resource_names);
            }
            entry
        })
        .collect();
    let non_resource_rules: Vec<Value> = user_rules
        .iter()
        .filter(|rule| !rule.non_resource_urls.is_empty())
        .map(|rule| json!({"verbs": rule.verbs, "nonResourceURLs": rule.non_resource_urls}))
        .collect();

    // The permissions that the node authorizer grants cannot be listed as rules.
    Ok(json!({
        "resourceRules": resource_rules,
        "nonResourceRules": non_resource_rules,
        "incomplete": call.user.node().is_some(),
    }))
}
