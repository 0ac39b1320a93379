//! `eviction` subresource: runs admission on the Eviction, then deletes the pod. PodDisruptionBudgets are not checked.

use api::schema;
use api::status::Status;
use http::StatusCode;

use crate::admission::Admission;
use crate::errors;
use crate::object::meta;
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::body::{self, ExpectedKind};
use crate::request::delete_options::{self, DeleteOptions};
use crate::request_context::RequestContext;
use crate::verbs::{create, delete};

/// Plans the creation of an Eviction.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let schema = schema::builtin().type_of("policy", "v1", "Eviction").unwrap_or_default();
    let expected =
        ExpectedKind { group: "policy", version: "v1", kind: "Eviction", schemas: schema::builtin(), schema };
    let mut eviction = body::read(call.request, expected)?.object;
    call.check_namespace(&mut eviction)?;
    if !meta(&eviction, "name").is_empty() && meta(&eviction, "name") != call.name() {
        return Err(errors::bad_request("name in URL does not match name in Eviction object").into());
    }
    let warnings = Admission::create(call, call.name()).admit(&mut eviction)?;
    let mut options = DeleteOptions {
        grace: call.options().grace_period_seconds,
        dry_run: call.options().dry_run,
        ..DeleteOptions::default()
    };
    if eviction["deleteOptions"].is_object() {
        delete_options::merge(&mut options, &eviction["deleteOptions"])?;
    }
    let mut response = errors::response(&Status::success(StatusCode::CREATED.as_u16()));
    response.headers.extend(create::warnings_headers(&warnings));
    Ok(match delete::delete_with_options(call, &options)? {
        RequestPlan::Commit(CommitPlan { txn, .. }) => {
            RequestPlan::Commit(CommitPlan { txn, reply: ResponseTemplate::fixed(response) })
        }
        _ => RequestPlan::Respond(response),
    })
}
