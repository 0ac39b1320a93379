//! `token` subresource of service accounts: issues a token that expires, and that can be bound to
//! an object.

use api::field_error::FieldError;
use api::json::fields::items;
use api::kinds;
use api::status::{GroupResource, Status};
use http::StatusCode;
use jiff::SignedDuration;
use serde_json::{Value, json};

use crate::admission::{self, Admission};
use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::{self, meta};
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::storage_keys;
use crate::verbs::create;

// Limits and default of `spec.expirationSeconds`.
const MIN_SECONDS: i64 = 600;
const DEFAULT_SECONDS: i64 = 3600;
const MAX_SECONDS: i64 = 1 << 32;

/// Plans the creation of a TokenRequest.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let expected = ExpectedKind::builtin("authentication.k8s.io", "v1", "TokenRequest");
    let mut request = body::read(call.request, expected)?.object;
    object::object_field_mut(&mut request, "spec")
        .entry("expirationSeconds")
        .or_insert(DEFAULT_SECONDS.into());

    let mut admission = Admission::create(call, call.name());
    admission.mutate(&mut request)?;
    let (_, account) = call.stored()?;

    // NodeRestriction needs the audiences as they were requested, without the default.
    let audiences = items(&request["spec"]["audiences"]).to_vec();
    set_defaults(call, &mut request);
    let seconds = request["spec"]["expirationSeconds"]
        .as_i64()
        .unwrap_or(DEFAULT_SECONDS);
    check_expiration(seconds)?;
    let warnings = admission.validate(&request)?;

    let mut private_claims = json!({
        "namespace": call.namespace(),
        "serviceaccount": {"name": call.name(), "uid": meta(&account, "uid")},
    });
    let reference = request["spec"]["boundObjectRef"].clone();
    bind_to_object(call, &reference, &mut private_claims)?;
    admission::check_token_request(call, &reference, &audiences, &private_claims)?;

    let issued_at = call.now.as_second();
    let token = call.sign_token(&json!({
        "iss": call.state.config.issuer,
        "sub": format!("system:serviceaccount:{}:{}", call.namespace(), call.name()),
        "aud": request["spec"]["audiences"],
        "exp": issued_at + seconds,
        "iat": issued_at,
        "nbf": issued_at,
        "jti": ids.uid(),
        "kubernetes.io": private_claims,
    }))?;

    let expires_at = call
        .now
        .saturating_add(SignedDuration::from_secs(seconds))
        .unwrap_or(call.now);
    request["status"] =
        json!({"token": token, "expirationTimestamp": api::time::format(expires_at)});
    let headers = create::warnings_headers(&warnings);
    Ok(RequestPlan::Respond(Response {
        headers,
        ..Response::document(StatusCode::CREATED, &request)
    }))
}

/// Sets metadata and defaults of a request.
fn set_defaults(call: &RequestContext<'_>, request: &mut Value) {
    let metadata = object::meta_mut(request);
    metadata.insert("name".into(), call.name().into());
    metadata.insert("namespace".into(), call.namespace().into());
    metadata.insert(
        "creationTimestamp".into(),
        api::time::format(call.now).into(),
    );

    let spec = object::object_field_mut(request, "spec");
    if spec
        .get("audiences")
        .is_none_or(|audiences| items(audiences).is_empty())
    {
        spec.insert("audiences".into(), json!(call.state.config.audiences));
    }
    object::map_of(request).remove("status");
}

fn check_expiration(seconds: i64) -> Result<(), ApiError> {
    let why = if seconds < MIN_SECONDS {
        "may not specify a duration less than 10 minutes"
    } else if seconds > MAX_SECONDS {
        "may not specify a duration larger than 2^32 seconds"
    } else {
        return Ok(());
    };
    let error = FieldError::invalid("spec.expirationSeconds", seconds, why);
    Err(Status::invalid("authentication.k8s.io", "TokenRequest", "", &[error]).into())
}

/// Checks the object that the token is bound to, and adds it to the claims.
fn bind_to_object(
    call: &RequestContext<'_>,
    reference: &Value,
    private_claims: &mut Value,
) -> Result<(), ApiError> {
    if !reference.is_object() {
        return Ok(());
    }

    let text = |field: &str| reference[field].as_str().unwrap_or_default();
    let bindable = [
        (kinds::POD, "pod"),
        (kinds::SECRET, "secret"),
        (kinds::NODE, "node"),
    ];
    let target = bindable
        .into_iter()
        .find(|(kind, _)| kind.names.kind == text("kind"));
    let (Some((kind, claim)), "v1" | "") = (target, text("apiVersion")) else {
        return Err(errors::bad_request(&format!(
            "cannot bind token to object of type {}, Kind={}",
            text("apiVersion"),
            text("kind")
        )));
    };

    let plural = kind.names.plural;
    let namespace = if kind.is(kinds::NODE) {
        ""
    } else {
        call.namespace()
    };
    let resource = GroupResource {
        group: "",
        resource: plural,
    };
    let entry =
        call.state
            .snapshot
            .get(&storage_keys::core_object(plural, namespace, text("name")));
    let bound_object =
        call.parse_entry(entry.ok_or_else(|| Status::not_found(resource, text("name")))?)?;
    let uid = meta(&bound_object, "uid");
    if !text("uid").is_empty() && text("uid") != uid {
        let why = format!(
            "the UID in the bound object reference ({}) does not match the UID in record. The \
             object might have been deleted and then recreated",
            text("uid")
        );
        return Err(Status::conflict(resource, text("name"), why).into());
    }

    if kind.is(kinds::POD) {
        if bound_object["spec"]["serviceAccountName"].as_str() != Some(call.name()) {
            return Err(errors::bad_request(&format!(
                "cannot bind token for serviceaccount {:?} to pod running with different \
                 serviceaccount name.",
                call.name()
            )));
        }
        add_node(call, &bound_object, private_claims);
    }
    private_claims[claim] = json!({"name": text("name"), "uid": uid});
    Ok(())
}

/// Adds the node of the bound pod to the claims.
fn add_node(call: &RequestContext<'_>, pod: &Value, private_claims: &mut Value) {
    let Some(name) = pod["spec"]["nodeName"]
        .as_str()
        .filter(|name| !name.is_empty())
    else {
        return;
    };

    let stored = call
        .state
        .snapshot
        .get(&storage_keys::node_object(name))
        .map(|entry| entry.value());
    let uid = stored
        .as_ref()
        .and_then(|json| crate::json_scan::text(json, &["metadata", "uid"]));
    let mut node = json!({"name": name});
    if let Some(uid) = uid {
        node["uid"] = uid.into();
    }
    private_claims["node"] = node;
}
