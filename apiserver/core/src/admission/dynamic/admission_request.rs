//! The AdmissionRequest (`admission.k8s.io/v1`) that policies and webhooks get.

use api::kinds;
use api::registry::Resource;
use api::schema::{self, Schemas, TypeId};
use serde_json::{Map, Value, json};

use crate::cluster_state::match_constraints::{AdmissionAttributes, AdmissionOperation};
use crate::object;
use crate::request::delete_options;
use crate::request_context::RequestContext;

/// Kind of a request's body: the kind of the resource, or of a subresource such as `Scale`.
#[derive(Clone, Copy)]
pub(crate) struct RequestKind<'r> {
    pub group: &'r str,
    pub version: &'r str,
    pub kind: &'r str,
    pub schemas: &'r Schemas,
    /// `None` for kinds that are never a body, such as `PodExecOptions`.
    pub schema: Option<TypeId>,
    /// Whether the body is an object of the resource itself. Other kinds have only one version.
    pub is_resource_kind: bool,
}

// === impl RequestKind ===

impl<'r> RequestKind<'r> {
    /// Returns the kind that the request would have in this version of its resource.
    pub fn for_resource(call: &RequestContext<'_>, resource: &'r Resource) -> RequestKind<'r> {
        let resource_kind = RequestKind {
            group: &resource.group,
            version: &resource.version,
            kind: &resource.kind,
            schemas: resource.schemas(),
            schema: Some(resource.schema),
            is_resource_kind: true,
        };
        match resource
            .subresource(call.subresource())
            .filter(|subresource| !subresource.kind.is_empty())
        {
            Some(subresource)
                if *subresource.kind != *resource_kind.kind
                    || *subresource.group != *resource_kind.group =>
            {
                RequestKind {
                    group: &subresource.group,
                    version: &subresource.version,
                    kind: &subresource.kind,
                    schemas: schema::builtin(),
                    schema: subresource.schema,
                    is_resource_kind: false,
                }
            }
            _ => resource_kind,
        }
    }

    fn to_json(self) -> Value {
        json!({"group": self.group, "version": self.version, "kind": self.kind})
    }
}

/// Builds the AdmissionRequest, without `uid` and objects, for a rule that matched the resource
/// version `matched`.
///
/// Empty fields are left out.
pub(crate) fn build_request(
    call: &RequestContext<'_>,
    &AdmissionAttributes {
        operation,
        name,
        subresource,
        ..
    }: &AdmissionAttributes<'_>,
    matched: &Resource,
) -> Map<String, Value> {
    let resource_json = |resource: &Resource| {
        json!({
            "group": resource.group,
            "version": resource.version,
            "resource": resource.plural,
        })
    };
    // The namespace of a Namespace is its own name.
    let namespace = if call.is(kinds::NAMESPACE) {
        name
    } else {
        call.namespace()
    };

    let fields = [
        ("kind", RequestKind::for_resource(call, matched).to_json()),
        ("resource", resource_json(matched)),
        ("subResource", subresource.into()),
        (
            "requestKind",
            RequestKind::for_resource(call, call.resource).to_json(),
        ),
        ("requestResource", resource_json(call.resource)),
        ("requestSubResource", subresource.into()),
        ("name", name.into()),
        ("namespace", namespace.into()),
        ("operation", operation.as_str().into()),
        ("userInfo", call.user.to_json()),
        ("dryRun", is_dry_run(call, operation).into()),
        ("options", options(call, operation)),
    ];
    let present = fields.into_iter().filter(|(_, value)| *value != "");
    present
        .map(|(field, value)| (field.to_owned(), value))
        .collect()
}

/// Whether the request is a dry run.
pub(crate) fn is_dry_run(call: &RequestContext<'_>, operation: AdmissionOperation) -> bool {
    let in_delete_options =
        || delete_options::from_request(call.request).is_ok_and(|given| given.dry_run);
    call.options().dry_run || (operation == AdmissionOperation::Delete && in_delete_options())
}

/// Returns the options of an operation as an object of `meta.k8s.io/v1`; null for connections.
pub(crate) fn options(call: &RequestContext<'_>, operation: AdmissionOperation) -> Value {
    let kind = match operation {
        AdmissionOperation::Create => "CreateOptions",
        AdmissionOperation::Update => "UpdateOptions",
        AdmissionOperation::Delete => return deletion_options(call),
        AdmissionOperation::Connect => return Value::Null,
    };

    let mut options = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
    if call.options().dry_run {
        options["dryRun"] = json!(["All"]);
    }
    for field in ["fieldManager", "fieldValidation"] {
        if let Some(value) = call
            .request
            .info
            .param(field)
            .filter(|value| !value.is_empty())
        {
            options[field] = value.into();
        }
    }
    options
}

fn deletion_options(call: &RequestContext<'_>) -> Value {
    // Invalid options were rejected before admission.
    let requested = delete_options::from_request(call.request).unwrap_or_default();

    let mut options = json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"});
    let map = object::map_of(&mut options);
    if requested.dry_run {
        map.insert("dryRun".into(), json!(["All"]));
    }
    if let Some(grace) = requested.grace {
        map.insert("gracePeriodSeconds".into(), grace.into());
    }
    if let Some(propagation) = requested.propagation {
        map.insert("propagationPolicy".into(), propagation.as_str().into());
    }

    let mut conditions = Map::new();
    if let Some(uid) = requested.uid {
        conditions.insert("uid".into(), uid.into());
    }
    if let Some(revision) = requested.revision {
        conditions.insert("resourceVersion".into(), revision.into());
    }
    if !conditions.is_empty() {
        map.insert("preconditions".into(), Value::Object(conditions));
    }
    options
}
