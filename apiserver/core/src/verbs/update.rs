//! Updates objects: PUT, and the part that PUT and PATCH share. With optimistic concurrency: an
//! object is replaced only if it still has the `resourceVersion` that the request is based on.

use api::conversion;
use api::status::Status;
use http::StatusCode;
use serde_json::Value;
use store_core::{Condition, KeyValue, Op, Txn};

use crate::admission::{self, Admission};
use crate::allocations;
use crate::authz::escalation;
use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::{self, is_unchanged, meta, meta_mut};
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::resource_ops::{self, ObjectPart};
use crate::verbs::create::{self, respond, warnings_headers};
use crate::verbs::unparsed_fields::UnparsedFields;
use crate::verbs::{delete, field_manager};

/// The stored object that a write replaces.
pub(crate) struct StoredObject<'a> {
    pub entry: &'a KeyValue,
    /// The parsed members.
    pub document: Value,
    /// The members that were not parsed.
    pub unparsed: UnparsedFields,
    /// Whether it was stored in a former storage version or schema. Then even an update without
    /// changes writes it.
    pub is_outdated: bool,
}

// === impl StoredObject ===

impl<'a> StoredObject<'a> {
    /// Parses a whole object. A custom resource is pruned and defaulted as for a GET.
    ///
    /// # Errors
    ///
    /// Fails if the object is not valid JSON or cannot be defaulted, or if a conversion webhook has
    /// failed or must be called first.
    pub fn read(call: &RequestContext<'_>, entry: &'a KeyValue) -> PlanResult<StoredObject<'a>> {
        let stored = call.parse_entry(entry)?;
        let storage = call.resource.stored_as.as_ref();
        let mut is_outdated = storage.is_some_and(|(group, version)| {
            stored["apiVersion"] != *api::registry::api_version(group, version)
        });
        let mut document = call.convert_from_storage_version(stored)?;

        // An object may be stored without zero values. Add them here, so that the zero values in
        // the update do not count as a change.
        if call.resource.crd_version.is_none()
            && let Some(fields) = document.as_object_mut()
        {
            api::schema::builtin().default_object(call.storage_resource().schema, fields);
        }

        if let Some(custom) = &call.resource.crd_version
            && entry.mod_revision <= custom.since
        {
            let original = document.clone();
            custom.apply_current_schema(&mut document);
            is_outdated |= document != original;
        }

        Ok(StoredObject {
            entry,
            document,
            unparsed: UnparsedFields::default(),
            is_outdated,
        })
    }

    /// Returns the object to which a patch applies.
    pub fn in_request_version(&self, call: &RequestContext<'_>) -> Value {
        let mut object = self.document.clone();
        conversion::from_storage_version(call.resource, &mut object);
        if call.resource.crd_version.is_some() {
            // Fields of other versions are not reported: the client has not sent them.
            call.resource
                .schemas()
                .prune(call.resource.schema, &mut object);
        }
        object
    }
}

/// Returns the part of an object that the request path addresses.
pub(crate) fn requested_part(call: &RequestContext<'_>) -> ObjectPart {
    match call.subresource() {
        "" => ObjectPart::Main,
        "status" => ObjectPart::Sub("status"),
        "ephemeralcontainers" => ObjectPart::Sub("ephemeralcontainers"),
        "finalize" => ObjectPart::Sub("finalize"),
        "scale" => ObjectPart::Sub("scale"),
        "approval" => ObjectPart::Sub("approval"),
        "resize" => ObjectPart::Sub("resize"),
        _ => ObjectPart::Sub(""),
    }
}

/// Plans a PUT of an object or of a subresource.
pub(crate) fn plan(call: &RequestContext<'_>, ids: &mut IdGenerator<'_>) -> PlanResult {
    let mut decoded = body::read(call.request, ExpectedKind::for_resource(call.resource))?;
    let new = &mut decoded.object;
    call.check_namespace(new)?;
    if meta(new, "name").is_empty() {
        return Err(errors::bad_request("name must be provided").into());
    }
    call.check_name(new)?;
    conversion::to_storage_version(call.resource, new);

    let part = requested_part(call);
    let Some(entry) = call.state.snapshot.get(&call.key(call.name())) else {
        return create_on_update(call, ids, decoded, part);
    };
    require_resource_version(call, new)?;
    replace(
        call,
        ids,
        StoredObject::read(call, entry)?,
        decoded.object,
        part,
        decoded.warnings,
    )
}

/// Rejects an unconditional update of a kind that does not allow one.
pub(crate) fn require_resource_version(
    call: &RequestContext<'_>,
    new: &Value,
) -> Result<(), ApiError> {
    if !call.resource.behavior.requires_resource_version
        || !matches!(meta(new, "resourceVersion"), "" | "0")
    {
        return Ok(());
    }

    let error = api::field_error::FieldError::invalid(
        "metadata.resourceVersion",
        0,
        "must be specified for an update",
    );
    Err(Status::invalid(
        &call.resource.group,
        &call.resource.plural,
        call.name(),
        &[error],
    )
    .into())
}

/// Plans a PUT of an object that does not exist.
fn create_on_update(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    mut decoded: body::DecodedBody,
    part: ObjectPart,
) -> PlanResult {
    let is_new = matches!(meta(&decoded.object, "resourceVersion"), "" | "0");
    if part != ObjectPart::Main || !is_new || !call.resource.behavior.create_on_update {
        return Err(Status::not_found(call.resource, call.name()).into());
    }

    create::authorize(call)?;
    meta_mut(&mut decoded.object).remove("resourceVersion");
    conversion::from_storage_version(call.resource, &mut decoded.object);
    create::create_object(call, ids, decoded.object, decoded.warnings)
}

/// Plans the replacement of the stored object with `new`.
pub(crate) fn replace(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    stored: StoredObject<'_>,
    mut new: Value,
    part: ObjectPart,
    mut warnings: Vec<String>,
) -> PlanResult {
    let StoredObject {
        entry,
        document: old,
        unparsed,
        is_outdated,
    } = stored;
    let unchanged = Condition::Revision(entry.mod_revision);
    let mut txn = Txn::default().with_condition(call.key(call.name()), unchanged);
    let changed = prepare_update(call, ids, (&mut new, &old), part, &mut txn, &mut warnings)?;

    let headers = warnings_headers(&warnings);
    if !changed && !is_outdated {
        return respond(call, StatusCode::OK, entry.value(), headers);
    }
    if call.skips_commit() {
        return respond(call, StatusCode::OK, new.to_string().into(), headers);
    }
    if delete::completes_deletion(call, &new) {
        return delete::plan_removal_after_update(call, entry, new, txn);
    }

    call.convert_to_storage_version(&mut new)?;
    let value = unparsed.encode(&mut new);
    let key = call.key(call.name());
    txn.ops.insert(
        0,
        Op::Put {
            key,
            value: value.clone(),
            expires_at_ms: create::expires_at_ms(call),
        },
    );
    let reply: ResponseTemplate = create::response_template(call, value, StatusCode::OK, headers)?;
    Ok(RequestPlan::Commit(CommitPlan { txn, reply }))
}

/// Prepares a changed object for the store: checks preconditions, restores metadata of the server,
/// and runs strategy, admission and validation. Returns whether the object must be written.
pub(crate) fn prepare_update(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    (new, old): (&mut Value, &Value),
    part: ObjectPart,
    txn: &mut Txn,
    warnings: &mut Vec<String>,
) -> PlanResult<bool> {
    let resource = call.storage_resource();
    check_preconditions(call, new, old)?;
    copy_server_fields(new, old);

    // Set defaults first. A field that is omitted and gets its default again does not count as a
    // change, and must not increase the generation.
    resource_ops::set_defaults(resource, new)?;
    warnings.extend(api::validation::finalizers::warnings(
        resource,
        new,
        Some(old),
    ));
    warnings.extend(object::deduplicate_owners(new));
    field_manager::track(call, part, Some(old), new)?;

    // For `scale`, the caller runs admission on the Scale.
    let mut admission = if part == ObjectPart::Sub("scale") {
        None
    } else {
        Some(Admission::update(call, old))
    };
    if let Some(admission) = &mut admission
        && admission.mutate(new)?
    {
        check_name_unchanged(call, new)?;
        copy_server_fields(new, old);
    }

    // Subresources restore the previous metadata, so set the new `managedFields` aside.
    let entries = field_manager::take_entries(new);
    resource_ops::before_update(resource, part, new, old, call.now);
    field_manager::set_entries(new, entries);

    if part == ObjectPart::Main {
        admission::update_policy_status(call, new, Some(old));
        escalation::check(call, new, Some(old))?;
        allocations::update(call, ids, new, old, txn)?;
    } else if part == ObjectPart::Sub("status") {
        allocations::update_status(call, new, old, txn);
    }

    let errors = resource_ops::validate_update(resource, part, new, old);
    if !errors.is_empty() {
        return Err(Status::invalid(
            &call.resource.group,
            &call.resource.kind,
            call.name(),
            &errors,
        )
        .into());
    }
    if part == ObjectPart::Main {
        warnings.extend(api::validation::warnings(resource, new, Some(old)));
    }
    if let Some(mut admission) = admission {
        warnings.extend(admission.validate(new)?);
        admission.append_to(txn);
    }

    Ok(!is_unchanged(new, old) || !field_manager::same_owners(new, old))
}

/// Checks that admission has not renamed the object.
fn check_name_unchanged(call: &RequestContext<'_>, new: &Value) -> Result<(), ApiError> {
    if meta(new, "name") == call.name() {
        return Ok(());
    }
    let error = api::field_error::FieldError::invalid(
        "metadata.name",
        meta(new, "name"),
        "field is immutable",
    );
    Err(Status::invalid(
        &call.resource.group,
        &call.resource.kind,
        call.name(),
        &[error],
    )
    .into())
}

/// Checks the `uid` and `resourceVersion` in the request against the stored object.
fn check_preconditions(
    call: &RequestContext<'_>,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let version = meta(new, "resourceVersion");
    let uid = meta(new, "uid");
    if !uid.is_empty() && uid != meta(old, "uid") {
        let why = format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
            meta(old, "uid")
        );
        return Err(call.conflict(call.name(), why));
    }

    if !version.is_empty() && version != "0" && version != meta(old, "resourceVersion") {
        if version.parse::<u64>().is_err() {
            return Err(errors::bad_request(&format!(
                "invalid resource version {version:?}"
            )));
        }
        return Err(call.conflict(call.name(), api::status::MODIFIED));
    }
    Ok(())
}

/// Copies metadata that clients cannot change from the stored object.
fn copy_server_fields(new: &mut Value, old: &Value) {
    const SERVER_FIELDS: &[&str] = &[
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "resourceVersion",
        "generateName",
    ];

    let metadata = meta_mut(new);
    metadata.remove("selfLink");
    for field in SERVER_FIELDS {
        let value = old["metadata"][*field].clone();
        // Keep a generateName of the request: validation rejects a change.
        if *field == "generateName" && metadata.contains_key(*field) {
            continue;
        }
        object::set_or_remove(metadata, field, value);
    }
}
