//! One entry of `spec.objects`: its resource, the fields that it may not have, and errors that name
//! it.

use std::fmt::Display;

use admin_types::restore::RESTORE;
use api::field_error::{ErrorKind, FieldError};
use api::kind::Kind;
use api::registry::{Resource, split_api_version};
use api::status::Status;
use api_typed::app::{App, AppSpec, ObjectId, Revision};
use api_typed::network_attachment;
use bytes::Bytes;
use http::StatusCode;

use super::name_of;
use crate::admission::plugin::prelude::*;
use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::orlop_registry::GROUP;
use crate::response::Response;
use crate::served_resource::ServedResource;
use crate::storage_keys;

/// Annotation in which kubectl keeps a copy of an object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// End of the refusal of a NetworkAttachmentDefinition.
const NETWORK_ADVICE: &str = "; a network on the LAN bypasses NetworkPolicies, so ask an \
    administrator of the cluster to deploy this change";

/// Entry whose kind is served.
pub(super) struct Entry<'a> {
    pub object: &'a Value,
    pub id: ObjectId,
    pub resource: ServedResource,
    /// Name of the entry in messages, such as `spec.objects[0] (Service "web")`.
    subject: String,
}

// === impl Entry ===

impl<'a> Entry<'a> {
    /// Returns an entry of the App. Fails unless objects of its kind are stored in namespaces.
    pub fn listed(
        call: &RequestContext<'_>,
        app: &App,
        index: usize,
        object: &'a Value,
    ) -> Result<Self, ApiError> {
        let id = ObjectId::of(object);
        let api_version = object["apiVersion"].as_str().unwrap_or_default();
        let (group, version) = split_api_version(api_version);
        let subject = format!("spec.objects[{index}] ({})", describe(&id));
        let why = match find_resource(call, group, version, &id.kind)
            .filter(|resource| resource.api_version() == api_version)
        {
            Some(resource) if !resource.namespaced() => {
                "its kind has no namespace; apply it separately".into()
            }
            Some(resource) if !resource.is_stored() => "objects of its kind are not stored".into(),
            Some(resource) => {
                return Ok(Self {
                    object,
                    id,
                    resource,
                    subject,
                });
            }
            None => format!(
                "the kind is not served in {api_version}; if it has a CRD, apply that first"
            ),
        };
        Err(invalid(app, &[field_error(subject, why)]))
    }

    /// Returns an entry that is deleted; `None` if no version of its kind is served any more.
    pub fn removed(call: &RequestContext<'_>, object: &'a Value) -> Option<Self> {
        let id = ObjectId::of(object);
        let (_, version) = split_api_version(object["apiVersion"].as_str().unwrap_or_default());
        let resource = find_resource(call, &id.group, version, &id.kind).or_else(|| {
            let group = call
                .state
                .groups()
                .into_iter()
                .find(|group| group.name == id.group)?;
            group
                .versions
                .iter()
                .find_map(|version| find_resource(call, &id.group, version, &id.kind))
        })?;
        Some(Self {
            object,
            subject: format!("deletion of {}", describe(&id)),
            id,
            resource,
        })
    }

    /// Like [`Entry::removed`], for an entry that a rollback to a revision writes or deletes.
    pub fn for_rollback(
        call: &RequestContext<'_>,
        revision: i64,
        object: &'a Value,
    ) -> Option<Self> {
        let entry = Self::removed(call, object)?;
        let subject = format!(
            "automatic rollback to revision {revision} ({})",
            describe(&entry.id)
        );
        Some(Self { subject, ..entry })
    }

    /// Whether it is an object of this kind.
    pub fn is(&self, kind: &Kind) -> bool {
        self.resource.behavior.is(kind)
    }

    /// Returns the key of an object of its resource.
    pub fn key(&self, call: &RequestContext<'_>, name: &str) -> Bytes {
        storage_keys::object(
            self.resource.storage_group(),
            &self.resource.plural,
            call.namespace(),
            name,
        )
    }

    /// Whether an object with its name exists.
    pub fn is_stored(&self, call: &RequestContext<'_>) -> bool {
        call.state
            .snapshot
            .get(&self.key(call, &self.id.name))
            .is_some()
    }

    /// Returns its position in the order of dry runs. What the admission of other objects reads
    /// comes first.
    pub fn dry_run_order(&self) -> usize {
        let prerequisites = [
            ("", "ServiceAccount"),
            (kinds::ROLE.names.group, kinds::ROLE.names.kind),
        ];
        prerequisites
            .iter()
            .position(|(group, kind)| self.id.is(group, kind))
            .unwrap_or(prerequisites.len())
    }

    /// Fails unless the author may do all that the controller may do for the entry. Whether the
    /// object exists now does not matter, since that can change first.
    pub fn authorize_writes(
        &self,
        call: &RequestContext<'_>,
        app: &App,
        is_added: bool,
    ) -> Result<(), ApiError> {
        self.authorize(call, app, "create")?;
        if !self.id.is_job() {
            self.authorize(call, app, "patch")?;
        }
        // A rollback deletes what its revision has added, and the run of a Job deletes the previous
        // one.
        if self.id.is_job() || (is_added && !self.id.is_claim()) {
            self.authorize(call, app, "delete")?;
        }
        Ok(())
    }

    /// Fails unless the author may use a verb on the object. A Job has another name in each
    /// revision.
    pub fn authorize(
        &self,
        call: &RequestContext<'_>,
        app: &App,
        verb: &str,
    ) -> Result<(), ApiError> {
        let Resource { group, plural, .. } = &*self.resource;
        let name = if self.id.is_job() { "" } else { &self.id.name };
        authorize(call, app, &self.subject, verb, (group, plural), name)
    }

    /// Returns the error of the App for an error of this entry.
    pub fn invalid(&self, app: &App, why: impl Display) -> ApiError {
        invalid(app, &[field_error(self.subject.as_str(), why)])
    }

    /// Converts the error response for this entry to an error of the App. A 404 or 409 is not
    /// passed on, because clients would assume that it refers to the App.
    pub fn refusal(&self, call: &RequestContext<'_>, app: &App, response: &Response) -> ApiError {
        let status = object::parse(&response.body.to_bytes()).unwrap_or_default();
        let why = status["message"]
            .as_str()
            .unwrap_or("the request was refused");
        let message = format!("{}: {why}", self.subject);
        match response.status {
            StatusCode::FORBIDDEN => call.forbidden(name_of(app), message),
            // As in Kubernetes, an apply with an unknown field or a wrong type is a 500, which
            // clients would retry.
            _ if why.starts_with("failed to create typed patch object") => self.invalid(app, why),
            code if code.is_server_error() || code == StatusCode::TOO_MANY_REQUESTS => {
                Box::new(Response::failure(
                    code,
                    status["reason"].as_str().unwrap_or_default(),
                    &message,
                ))
            }
            _ => self.invalid(app, why),
        }
    }
}

fn find_resource(
    call: &RequestContext<'_>,
    group: &str,
    version: &str,
    kind: &str,
) -> Option<ServedResource> {
    let found = call
        .state
        .of_version(group, version)
        .find(|resource| resource.kind == kind)?;
    call.state.resource(group, version, &found.plural)
}

fn describe(ObjectId { kind, name, .. }: &ObjectId) -> String {
    format!("{kind} {name:?}")
}

/// Fails unless the author may use a verb on an object of a group and resource. The message starts
/// with `subject`.
pub(super) fn authorize(
    call: &RequestContext<'_>,
    app: &App,
    subject: &str,
    verb: &str,
    (group, resource): (&str, &str),
    name: &str,
) -> Result<(), ApiError> {
    let namespace = call.namespace();
    let attributes = AuthzAttributes::new(verb, group, resource).at(namespace, name);
    if authz::authorize(&call.state, call.user, &attributes).allowed() {
        return Ok(());
    }

    let why = authz::forbidden_message(call.user, &attributes);
    let advice = if group == network_attachment::GROUP {
        NETWORK_ADVICE
    } else {
        ""
    };
    Err(call.forbidden(name_of(app), format!("{subject}: {why}{advice}")))
}

/// Returns an object in the namespace of the request.
pub(super) fn stored(call: &RequestContext<'_>, kind: &Kind, name: &str) -> Option<Value> {
    object::find(
        call.state.snapshot,
        kind.names.group,
        kind.names.plural,
        call.namespace(),
        name,
    )
}

/// Returns the content of a revision; `None` if its ControllerRevision is missing or was changed.
pub(super) fn stored_spec(call: &RequestContext<'_>, revision: &Revision) -> Option<AppSpec> {
    let stored = object::find(
        call.state.snapshot,
        "apps",
        "controllerrevisions",
        call.namespace(),
        &revision.name,
    )?;
    revision.verified_spec(&stored["data"])
}

/// Returns an error that does not repeat the value of its field.
pub(super) fn field_error(path: impl Into<String>, why: impl Display) -> FieldError {
    FieldError::new(
        ErrorKind::InvalidWithoutValue,
        path,
        Value::Null,
        why.to_string(),
    )
}

/// Returns the 422 response for an App.
pub(super) fn invalid(app: &App, errors: &[FieldError]) -> ApiError {
    Status::invalid(GROUP, "App", name_of(app), errors).into()
}

/// Returns the errors about fields that the controller would ignore, or write with permissions that
/// the author lacks.
pub(super) fn check_fields(path: &str, object: &Value, namespace: &str) -> Vec<FieldError> {
    let name = meta(object, "name");
    let annotations = &object["metadata"]["annotations"];
    let problems = api::names::path_segment(name).into_iter();
    let mut errors: Vec<_> = problems
        .map(|why| FieldError::invalid(format!("{path}.metadata.name"), name, why))
        .collect();
    let mut forbid =
        |field: &str, why: &str| errors.push(FieldError::forbidden(format!("{path}.{field}"), why));
    let metadata = object["metadata"].as_object().into_iter().flatten();
    for (field, value) in metadata.filter(|(_, value)| !is_zero_value(value)) {
        match field.as_str() {
            "name" | "labels" | "annotations" => {}
            "namespace" if value == namespace => {}
            "namespace" => forbid("metadata.namespace", "must be the namespace of the App"),
            _ => forbid(
                &format!("metadata.{field}"),
                "cannot be set in an App; remove it",
            ),
        }
    }
    if !is_zero_value(&object["status"]) {
        forbid("status", "cannot be set in an App; remove it");
    }
    if !annotations[RESTORE].is_null() {
        forbid(
            &format!("metadata.annotations[{RESTORE}]"),
            "cannot be set in an App; remove it",
        );
    }
    let secret = &kinds::SECRET.names;
    if ObjectId::of(object).is(secret.group, secret.kind) && !annotations[LAST_APPLIED].is_null() {
        let why = "would show the data of the Secret to all readers of the App; remove it";
        forbid(&format!("metadata.annotations[{LAST_APPLIED}]"), why);
    }
    errors
}

/// Whether a value has only the zero values that generated manifests have, such as
/// `status: {loadBalancer: {}}`.
fn is_zero_value(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(is_zero_value),
        Value::Array(items) => items.is_empty(),
        Value::Null => true,
        scalar => *scalar == 0 || *scalar == "",
    }
}
