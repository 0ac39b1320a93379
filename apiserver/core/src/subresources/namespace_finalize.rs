//! `finalize` subresource of namespaces: the namespace controller removes its finalizer here.

use api::json::fields::items;
use serde_json::Value;

use crate::errors;
use crate::id_generator::IdGenerator;
use crate::object::{self, meta};
use crate::plan_types::PlanResult;
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::resource_ops::ObjectPart;
use crate::verbs::update;

/// Plans a PUT of a Namespace. Only `spec.finalizers` is changed.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let decoded = body::read(call.request, ExpectedKind::for_resource(call.resource))?;
    if meta(&decoded.object, "name") != call.name() {
        return Err(errors::bad_request(
            "the name of the object does not match the name on the URL",
        )
        .into());
    }

    // Take only the preconditions and the finalizers from the request.
    let old = update::StoredObject::read(call, call.entry()?)?;
    let mut new = old.document.clone();
    for field in ["resourceVersion", "uid"] {
        object::set_or_remove(
            object::meta_mut(&mut new),
            field,
            decoded.object["metadata"][field].clone(),
        );
    }
    let finalizers = match items(&decoded.object["spec"]["finalizers"]) {
        [] => Value::Null,
        names => names.to_vec().into(),
    };
    object::set_or_remove(
        object::object_field_mut(&mut new, "spec"),
        "finalizers",
        finalizers,
    );

    update::replace(
        call,
        ids,
        old,
        new,
        ObjectPart::Sub("finalize"),
        decoded.warnings,
    )
}
