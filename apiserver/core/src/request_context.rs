//! Context of a request for a resource, with all data for planning it.

use api::kind::Kind;
use api::registry::{Resource, ResourceRegistry};
use api::status::Status;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::Value;
use store_core::KeyValue;

use crate::audit_annotations::AuditAnnotations;
use crate::cluster_state::ClusterState;
use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::{self, meta, meta_mut};
use crate::plan_types::PlanResult;
use crate::plan_types::deletion_batch::DeletionCursor;
use crate::request::{ParsedRequest, QueryOptions};
use crate::response::encoder::ResponseEncoder;
use crate::response::negotiation::NegotiatedOutput;
use crate::served_resource::ServedResource;
use crate::server_nodes::ProtectedNodes;
use crate::storage_keys;
use crate::user::User;
use crate::webhook_calls::WebhookResponses;

/// A request for a resource.
#[derive(Clone, Copy)]
pub(crate) struct RequestContext<'a> {
    pub state: ClusterState<'a>,
    pub request: &'a ParsedRequest,
    pub user: &'a User,
    pub now: Timestamp,
    pub resource: &'a Resource,
    /// The same resource, in a form that can be stored beyond the request.
    pub served: &'a ServedResource,
    pub accepted: NegotiatedOutput,
    /// Progress of a collection deletion.
    pub deletion_cursor: Option<&'a DeletionCursor>,
    /// Responses of webhooks so far.
    pub webhook_responses: &'a WebhookResponses,
    /// Annotations for the audit event of the request.
    pub audit: &'a AuditAnnotations,
    /// Nodes that cannot be deleted.
    pub protected_nodes: &'a ProtectedNodes,
    /// Whether this is a dry run within the admission of another request, which commits it to a
    /// copy of the store.
    pub is_nested: bool,
    /// Plans an authorized request for an object. Admission, which the verbs call, plans nested
    /// requests with it.
    pub plan_object: fn(&RequestContext<'_>, &mut IdGenerator<'_>) -> PlanResult,
}

// === impl RequestContext ===

impl<'a> RequestContext<'a> {
    pub fn options(&self) -> &'a QueryOptions {
        &self.request.info.options
    }

    /// Whether a create or update is answered without a transaction.
    pub fn skips_commit(&self) -> bool {
        self.options().dry_run && !self.is_nested
    }

    /// Returns the version of the resource whose defaults and validation apply: the storage version
    /// of a built-in resource, or the requested version of a custom one.
    pub fn storage_resource(&self) -> &'a Resource {
        match self.served {
            ServedResource::Builtin(resource) => ResourceRegistry::builtin().storage_of(resource),
            ServedResource::Custom(_) => self.resource,
        }
    }

    /// Returns the namespace of the request; empty for cluster-scoped resources.
    pub fn namespace(&self) -> &'a str {
        if self.resource.namespaced() {
            &self.request.info.namespace
        } else {
            ""
        }
    }

    /// Returns the name of the requested object; empty if the request names no object.
    pub fn name(&self) -> &'a str {
        &self.request.info.name
    }

    /// Returns the requested subresource; empty for the object itself.
    pub fn subresource(&self) -> &'a str {
        &self.request.info.subresource
    }

    /// Returns the store key of the object `name` in the requested resource and namespace.
    pub fn key(&self, name: &str) -> Bytes {
        storage_keys::object(
            self.resource.storage_group(),
            &self.resource.plural,
            self.namespace(),
            name,
        )
    }

    /// Returns the key prefix of all objects that a collection request covers.
    pub fn prefix(&self) -> String {
        storage_keys::namespace_prefix(
            self.resource.storage_group(),
            &self.resource.plural,
            self.namespace(),
        )
    }

    /// Returns the store entry of the requested object.
    ///
    /// # Errors
    ///
    /// Returns 404 if the object does not exist.
    pub fn entry(&self) -> Result<&'a KeyValue, ApiError> {
        let entry = self.state.snapshot.get(&self.key(self.name()));
        entry.ok_or_else(|| Status::not_found(self.resource, self.name()).into())
    }

    /// Returns the store entry of the requested object, and its document.
    ///
    /// # Errors
    ///
    /// Returns 404 if the object does not exist, and 500 if it is not valid JSON.
    pub fn stored(&self) -> Result<(&'a KeyValue, Value), ApiError> {
        let entry = self.entry()?;
        Ok((entry, self.parse_entry(entry)?))
    }

    /// Parses the document of a stored object.
    ///
    /// # Errors
    ///
    /// Returns 500 if the stored value is not valid JSON.
    pub fn parse_entry(&self, entry: &KeyValue) -> Result<Value, ApiError> {
        object::parse(&entry.value())
            .ok_or_else(|| errors::internal("a stored object is not valid JSON"))
    }

    /// Checks that the object's namespace matches the request path. Sets it if it is missing.
    ///
    /// # Errors
    ///
    /// Returns 400 if the object names another namespace.
    pub fn check_namespace(&self, new: &mut Value) -> Result<(), ApiError> {
        let namespace = self.namespace();
        let metadata = meta_mut(new);
        if !self.resource.namespaced() {
            metadata.remove("namespace");
            return Ok(());
        }

        match metadata
            .get("namespace")
            .and_then(Value::as_str)
            .unwrap_or_default()
        {
            "" => {
                metadata.insert("namespace".into(), namespace.into());
                Ok(())
            }
            object_namespace if object_namespace == namespace => Ok(()),
            _ => Err(errors::bad_request(
                "the namespace of the provided object does not match the namespace sent on the \
                 request",
            )),
        }
    }

    /// Checks that the object has the name in the request path.
    ///
    /// # Errors
    ///
    /// Returns 400 if the object has another name.
    pub fn check_name(&self, new: &Value) -> Result<(), ApiError> {
        let name = meta(new, "name");
        if name == self.name() {
            return Ok(());
        }
        Err(errors::bad_request(&format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            self.name()
        )))
    }

    /// Returns a 409 error about the object `name`.
    pub fn conflict(&self, name: &str, why: impl std::fmt::Display) -> ApiError {
        Status::conflict(self.resource, name, why).into()
    }

    /// Returns a 403 error about the object `name`.
    pub fn forbidden(&self, name: &str, why: impl std::fmt::Display) -> ApiError {
        Status::forbidden(self.resource, name, why).into()
    }

    /// Signs a service account token with the current key.
    ///
    /// # Errors
    ///
    /// Returns 500 if there is no signing key, or if signing fails.
    pub fn sign_token(&self, claims: &Value) -> Result<String, ApiError> {
        let key = self.state.config.signing_keys.first();
        let key = key.ok_or_else(|| errors::internal("no token signing key is configured"))?;
        key.sign(claims)
            .map_err(|error| errors::internal(&error.to_string()))
    }

    /// Returns the encoder for the form of response that the client has asked for.
    pub fn encoder(&self) -> ResponseEncoder {
        ResponseEncoder::new(
            self.served.clone(),
            self.accepted,
            self.request.info.param("includeObject"),
            self.now,
        )
    }

    /// Whether responses contain objects exactly as they are stored.
    pub fn serves_stored_bytes(&self) -> bool {
        self.accepted == NegotiatedOutput::default()
            && self.resource.stored_as.is_none()
            && self.resource.crd_version.is_none()
    }

    /// Whether the request is for objects of this kind.
    pub fn is(&self, kind: &Kind) -> bool {
        self.resource.behavior.is(kind)
    }

    /// Returns the field manager: the option `fieldManager`, or the first word of the user agent.
    pub fn field_manager(&self) -> String {
        let agent = self
            .request
            .headers
            .get(http::header::USER_AGENT)
            .and_then(|agent| agent.to_str().ok());
        api::managed_fields::manager_name(&self.options().field_manager, agent.unwrap_or_default())
    }
}
