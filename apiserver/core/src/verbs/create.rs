//! Creates objects: assigns a name, sets defaults, runs admission and validation, and writes the
//! object if its name is free.

use admin_types::restore::RESTORE;
use api::status::Status;
use api::{conversion, kinds};
use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::Value;
use store_core::{Compare, Condition, Op, Txn};

use crate::admission::{self, Admission};
use crate::authz::{self, AuthzAttributes, escalation};
use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::{self, meta, meta_mut};
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::resource_ops::{self, ObjectPart};
use crate::response::{Response, warning};
use crate::verbs::field_manager;
use crate::{allocations, served_resource};

/// Maximum number of attempts to generate a free name.
const NAME_ATTEMPTS: usize = 8;
/// Number of random characters in a generated name.
const SUFFIX_LENGTH: usize = 5;
/// Maximum length of the base of a generated name.
const MAX_BASE_LENGTH: usize = 63 - SUFFIX_LENGTH;

/// Plans a POST to a collection.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let decoded = body::read(call.request, ExpectedKind::for_resource(call.resource))?;
    create_object(call, ids, decoded.object, decoded.warnings)
}

/// Checks that the user has the verb `create`, for a request that was authorized with another verb.
pub(crate) fn authorize(call: &RequestContext<'_>) -> Result<(), ApiError> {
    let attributes = AuthzAttributes {
        verb: "create",
        ..AuthzAttributes::from_request(&call.request.info, "")
    };
    authz::check(&call.state, call.user, &attributes)
}

/// Plans the creation of a decoded object.
pub(crate) fn create_object(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    mut new: Value,
    mut warnings: Vec<String>,
) -> PlanResult {
    let resource = call.storage_resource();
    if resource.behavior.no_controller {
        let kind = call.resource.qualified_plural();
        warnings.push(format!(
            "no controller handles {kind} yet: the object is stored but has no effect"
        ));
    }

    // Bring the object into the form in which it is stored.
    call.check_namespace(&mut new)?;
    conversion::to_storage_version(call.resource, &mut new);
    resource_ops::set_defaults(resource, &mut new)?;

    // A restore keeps the status, which is dropped from any other new object.
    let is_restore = take_restore_annotation(call, &mut new)?;
    // There are two exceptions. The status of a CertificateSigningRequest contains its approval,
    // which needs a permission for the signer. The status of a ResourceClaim lists devices that may
    // be allocated to another claim by now.
    let keeps_status = is_restore
        && !call.is(kinds::CERTIFICATE_SIGNING_REQUEST)
        && !call.is(kinds::RESOURCE_CLAIM);
    let status = if keeps_status {
        new.get("status").cloned()
    } else {
        None
    };
    track_fields(call, &mut new, &mut warnings)?;

    // Run mutating admission, which may change the name.
    let requested_name = meta(&new, "name").to_owned();
    let mut admission = Admission::create(call, &requested_name);
    admission.is_restore = is_restore;
    admission.name_suffix = ids.suffix(SUFFIX_LENGTH);
    if admission.mutate(&mut new)? && !call.name().is_empty() {
        call.check_name(&new)?;
    }

    // Fill in what the server owns: name, UID, creation time and initial status.
    let has_resource_version = !meta(&new, "resourceVersion").is_empty();
    assign_name(call, ids, &mut new)?;
    resource_ops::before_create(resource, &mut new, &ids.uid(), call.now);
    // Defaulting gives most kinds an empty status, which must not replace the initial status.
    if let Some(Value::Object(status)) = status
        && !status.is_empty()
    {
        object::object_field_mut(&mut new, "status").extend(status);
    }
    if call.is(kinds::CERTIFICATE_SIGNING_REQUEST) {
        set_requestor(call, &mut new);
    }

    // The transaction commits only if the name is still free.
    let name = meta(&new, "name").to_owned();
    admission.attributes.name = &name;
    let key = call.key(&name);
    let mut txn = Txn::default();
    txn.compares.push(Compare {
        key: key.clone(),
        expect: Condition::Absent,
    });
    admission::update_policy_status(call, &mut new, None);
    escalation::check(call, &new, None)?;

    // Report an existing name before allocating anything for the new object.
    if !has_resource_version && call.state.snapshot.get(&key).is_some() {
        return Err(Status::already_exists(call.resource, &name).into());
    }

    // Allocate what must be unique in the cluster, such as the cluster IP of a Service.
    let mut related_writes = Txn::default();
    allocations::create(call, ids, &mut new, &mut txn.compares, &mut related_writes)?;

    // Validate the complete object, then run validating admission.
    validate(call, &new, &name)?;
    warnings.extend(api::validation::warnings(resource, &new, None));
    warnings.extend(admission.validate(&new)?);

    // Kubernetes rejects a `resourceVersion` only when it stores the object. Check it as late, so
    // that errors of validation and admission take precedence.
    if has_resource_version {
        return Err(errors::bad_request(
            "resourceVersion should not be set on objects to be created",
        )
        .into());
    }
    admission.append_to(&mut related_writes);

    if resource.crd_version.is_some() && resource.has_status() {
        // The status of the request was dropped. Clients read a missing status with its defaults.
        resource_ops::set_defaults(resource, &mut new)?;
    }

    // A dry run ends here.
    let headers = warnings_headers(&warnings);
    if call.skips_commit() {
        meta_mut(&mut new).remove("resourceVersion");
        return respond(call, StatusCode::CREATED, new.to_string().into(), headers);
    }

    // Store the object and its allocations in one transaction.
    call.convert_to_storage_version(&mut new)?;
    let value = object::encode(&mut new);
    txn.ops.push(Op::Put {
        key,
        value: value.clone(),
        expires_at_ms: expires_at_ms(call),
    });
    txn.compares.append(&mut related_writes.compares);
    txn.ops.append(&mut related_writes.ops);
    Ok(RequestPlan::Commit(CommitPlan {
        txn,
        reply: response_template(call, value, StatusCode::CREATED, headers)?,
    }))
}

/// Validates a new object by the rules of its kind.
fn validate(call: &RequestContext<'_>, new: &Value, name: &str) -> Result<(), ApiError> {
    let errors = api::validation::create(call.storage_resource(), new);
    if errors.is_empty() {
        return Ok(());
    }

    let name = if name.is_empty() {
        meta(new, "generateName")
    } else {
        name
    };
    Err(Status::invalid(&call.resource.group, &call.resource.kind, name, &errors).into())
}

/// Removes the annotation [`RESTORE`], and returns whether the object had it. It needs the verb
/// `restore` on namespaces at the cluster scope, because a restore writes a status that no
/// subresource has checked.
fn take_restore_annotation(call: &RequestContext<'_>, new: &mut Value) -> Result<bool, ApiError> {
    if new["metadata"]["annotations"][RESTORE].is_null() {
        return Ok(false);
    }

    let resource = kinds::NAMESPACE.names.plural;
    let attributes = AuthzAttributes::new("restore", "", resource);
    authz::check(&call.state, call.user, &attributes)?;

    let annotations = object::map_field_mut(meta_mut(new), "annotations");
    annotations.remove(RESTORE);
    if annotations.is_empty() {
        meta_mut(new).remove("annotations");
    }
    Ok(true)
}

/// Removes metadata that a new object cannot have, and makes the field manager the owner of the
/// remaining fields.
fn track_fields(
    call: &RequestContext<'_>,
    new: &mut Value,
    warnings: &mut Vec<String>,
) -> PlanResult<()> {
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
        meta_mut(new).remove(field);
    }
    warnings.extend(api::validation::finalizers::warnings(
        call.resource,
        new,
        None,
    ));
    warnings.extend(object::deduplicate_owners(new));
    field_manager::track(call, ObjectPart::Main, None, new)
}

/// Returns the response with the object that the first operation stores, in the requested format.
pub(crate) fn response_template(
    call: &RequestContext<'_>,
    value: store_core::Value,
    status: StatusCode,
    headers: Vec<(HeaderName, HeaderValue)>,
) -> PlanResult<ResponseTemplate> {
    if call.serves_stored_bytes() {
        return Ok(ResponseTemplate::stored(value, status, headers));
    }

    let value = to_response_version(call, value)?;
    let output = call.encoder();
    Ok(ResponseTemplate::from_revisions(move |revisions| {
        let revision = revisions.first().copied().unwrap_or_default();
        let response = output.object(status, &crate::object::stored_bytes(&value, revision));
        Response {
            headers,
            ..response
        }
    }))
}

/// Encodes an object so that its revision can be inserted when it is written.
pub(crate) fn with_revision_slot(bytes: &[u8]) -> Option<store_core::Value> {
    object::parse(bytes).map(|mut document| object::encode(&mut document))
}

/// Converts a value that will be stored to the version of the response.
pub(crate) fn to_response_version(
    call: &RequestContext<'_>,
    value: store_core::Value,
) -> PlanResult<store_core::Value> {
    if !served_resource::uses_webhook(call.resource) {
        return Ok(value);
    }
    let converted = call.convert_to_request_version(&[&value.bytes])?.pop();
    Ok(converted
        .and_then(|bytes| with_revision_slot(&bytes))
        .unwrap_or(value))
}

/// Returns a response that does not depend on a write, in the requested format.
pub(crate) fn respond(
    call: &RequestContext<'_>,
    status: StatusCode,
    bytes: Bytes,
    headers: Vec<(HeaderName, HeaderValue)>,
) -> PlanResult {
    let bytes = call
        .convert_to_request_version(&[&bytes])?
        .pop()
        .unwrap_or(bytes);
    Ok(RequestPlan::Respond(Response {
        headers,
        ..call.encoder().object(status, &bytes)
    }))
}

/// Returns `Warning` headers, limited to a size that every client accepts.
pub(crate) fn warnings_headers(warnings: &[String]) -> Vec<(HeaderName, HeaderValue)> {
    const MAX_WARNINGS: usize = 32;
    const MAX_BYTES: usize = 4096;

    let mut headers = Vec::new();
    let mut total_bytes = 0;
    for text in warnings.iter().take(MAX_WARNINGS) {
        total_bytes += text.len();
        if total_bytes > MAX_BYTES {
            break;
        }
        if let Some(header) = warning(text) {
            headers.push(header);
        }
    }
    headers
}

/// Returns the expiry time of an object, in milliseconds, if its kind expires.
pub(crate) fn expires_at_ms(call: &RequestContext<'_>) -> Option<i64> {
    if !call.resource.behavior.expires {
        return None;
    }
    Some(call.now.as_millisecond() + call.state.config.event_ttl.as_millis() as i64)
}

/// Records the requesting user in the spec of a CertificateSigningRequest.
fn set_requestor(call: &RequestContext<'_>, new: &mut Value) {
    let spec = object::object_field_mut(new, "spec");
    let user = call.user.to_json();
    for field in ["username", "groups", "uid", "extra"] {
        object::set_or_remove(spec, field, user[field].clone());
    }
}

/// Generates a free name if the object has only `generateName`.
fn assign_name(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    new: &mut Value,
) -> Result<(), ApiError> {
    let base = meta(new, "generateName");
    if base.is_empty() || !meta(new, "name").is_empty() {
        return Ok(());
    }

    // Shorten the base at a character boundary, so that the suffix fits.
    let char_ends = base.char_indices().map(|(offset, c)| offset + c.len_utf8());
    let end = char_ends.take_while(|end| *end <= MAX_BASE_LENGTH).last();
    let base = &base[..end.unwrap_or(0)];

    let mut name = String::new();
    for _ in 0..NAME_ATTEMPTS {
        name = format!("{base}{}", ids.suffix(SUFFIX_LENGTH));
        if call.state.snapshot.get(&call.key(&name)).is_none() {
            meta_mut(new).insert("name".into(), name.into());
            return Ok(());
        }
    }
    Err(Status::no_unique_name(call.resource, &name).into())
}
