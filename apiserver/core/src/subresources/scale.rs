//! `scale` subresource: the number of replicas of a workload, as a `Scale` of `autoscaling/v1`.
//!
//! A `Scale` is not stored. A write sets the replicas of the workload, which is then validated and
//! stored. Admission sees the `Scale`, not the workload.

use api::selector::LabelSelector;
use api::{crd, kinds};
use http::StatusCode;
use serde_json::{Value, json};
use store_core::{Condition, Op, Txn};

use crate::admission::Admission;
use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::{self, meta};
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::RequestVerb;
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::resource_ops::{self, ObjectPart};
use crate::response::Response;
use crate::verbs::{apply, create, field_manager, patch, update};

/// Plans GET, PUT and PATCH of `scale`.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let update::StoredObject {
        entry,
        document: old,
        ..
    } = update::StoredObject::read(call, call.entry()?)?;
    let mut warnings = Vec::new();
    let mut new = old.clone();

    let current = scale_of(call, &old);
    let mut requested = match call.request.info.verb {
        RequestVerb::Get => {
            return Ok(RequestPlan::Respond(Response::document(
                StatusCode::OK,
                &current,
            )));
        }
        RequestVerb::Patch if call.request.is_apply() => {
            let applied = apply::scale(call, &old)?;
            warnings = applied.warnings;
            field_manager::set_entries(&mut new, applied.managed_fields);
            applied.scale
        }
        RequestVerb::Patch => apply_patch(call, current, &mut warnings)?,
        _ => {
            let decoded = body::read(call.request, scale_kind())?;
            warnings = decoded.warnings;
            decoded.object
        }
    };
    if meta(&requested, "name") != call.name() {
        return Err(errors::bad_request(
            "the name of the object does not match the name on the URL",
        )
        .into());
    }

    let old_scale = scale_of(call, &old);
    let mut admission = Admission::update(call, &old_scale);
    admission.mutate(&mut requested)?;
    copy_to_workload(call, &requested, &mut new)?;

    let key = call.key(call.name());
    let mut txn =
        Txn::default().with_condition(key.clone(), Condition::Revision(entry.mod_revision));
    let part = ObjectPart::Sub("scale");
    let changed =
        update::prepare_update(call, ids, (&mut new, &old), part, &mut txn, &mut warnings)?;
    warnings.extend(admission.validate(&scale_of(call, &new))?);

    let headers = create::warnings_headers(&warnings);
    if !changed || call.options().dry_run {
        return Ok(RequestPlan::Respond(Response {
            headers,
            ..Response::document(StatusCode::OK, &scale_of(call, &new))
        }));
    }

    let mut scale = scale_of(call, &new);
    call.convert_to_storage_version(&mut new)?;
    let value = object::encode(&mut new);
    txn.ops.insert(
        0,
        Op::Put {
            key,
            value,
            expires_at_ms: None,
        },
    );

    let reply = ResponseTemplate::from_revisions(move |revisions| {
        let revision = revisions.first().copied().unwrap_or_default();
        scale["metadata"]["resourceVersion"] = revision.to_string().into();
        Response {
            headers,
            ..Response::document(StatusCode::OK, &scale)
        }
    });
    Ok(RequestPlan::Commit(CommitPlan { txn, reply }))
}

/// Copies the replicas and the preconditions of a Scale to its workload. Fails if the replicas are
/// negative.
fn copy_to_workload(
    call: &RequestContext<'_>,
    scale: &Value,
    workload: &mut Value,
) -> Result<(), ApiError> {
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    if replicas < 0 {
        let error = api::field_error::FieldError::invalid(
            "spec.replicas",
            replicas,
            "must be greater than or equal to 0",
        );
        return Err(
            api::status::Status::invalid("autoscaling", "Scale", call.name(), &[error]).into(),
        );
    }

    for field in ["resourceVersion", "uid"] {
        object::set_or_remove(
            object::meta_mut(workload),
            field,
            scale["metadata"][field].clone(),
        );
    }

    if let Some(paths) = scale_paths(call) {
        crd::put(workload, &paths.spec, replicas.into());
    } else {
        object::object_field_mut(workload, "spec").insert("replicas".into(), replicas.into());
    }
    Ok(())
}

fn scale_kind() -> ExpectedKind<'static> {
    ExpectedKind::builtin("autoscaling", "v1", "Scale")
}

fn apply_patch(
    call: &RequestContext<'_>,
    mut scale: Value,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let (kind, document) = patch::read(call, warnings)?;
    resource_ops::patch(scale_kind().schema, kind, &mut scale, &document)?;
    body::decode(call.request, scale_kind(), &mut scale, warnings)?;
    Ok(scale)
}

/// Returns the paths of the replica fields in a custom resource.
fn scale_paths<'a>(call: &RequestContext<'a>) -> Option<&'a api::registry::ScalePaths> {
    call.resource.crd_version.as_ref()?.scale.as_ref()
}

/// Returns the Scale of a workload.
fn scale_of(call: &RequestContext<'_>, workload: &Value) -> Value {
    let mut metadata = json!({});
    for field in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "creationTimestamp",
    ] {
        metadata[field] = workload["metadata"][field].clone();
    }

    let (spec_replicas, status_replicas, selector) = match scale_paths(call) {
        Some(paths) => {
            let field = |path: &[Box<str>]| crd::at(workload, path);
            let selector = paths
                .selector
                .as_ref()
                .and_then(|path| field(path)?.as_str().map(str::to_owned));
            (field(&paths.spec), field(&paths.status), selector)
        }
        None => {
            let selector = &workload["spec"]["selector"];
            let selector = if call.is(kinds::REPLICATION_CONTROLLER) {
                LabelSelector::from_object(&json!({"matchLabels": selector})).ok()
            } else {
                LabelSelector::from_object(selector).ok()
            };
            let selector = selector.map(|selector| selector.to_string());
            (
                workload["spec"].get("replicas"),
                workload["status"].get("replicas"),
                selector,
            )
        }
    };

    let mut status = json!({"replicas": status_replicas.and_then(Value::as_i64).unwrap_or(0)});
    if let Some(selector) = selector {
        status["selector"] = selector.into();
    }
    let mut spec = json!({});
    if let Some(replicas) = spec_replicas
        .and_then(Value::as_i64)
        .filter(|replicas| *replicas != 0)
    {
        spec["replicas"] = replicas.into();
    }
    json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}
