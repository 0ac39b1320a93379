//! Interface of admission plugins, and the state of the admission of one request.

use api::kind::Kind;
use bytes::Bytes;
use serde_json::Value;
use store_core::Txn;

use super::dynamic::reinvocation::Reinvocation;
use crate::cluster_state::match_constraints::{AdmissionAttributes, AdmissionOperation};
use crate::object::meta;
use crate::plan_types::{PlanError, PlanResult};
use crate::request_context::RequestContext;
use crate::storage_keys;

pub(super) mod certificates;
pub(super) mod default_class;

/// What most plugins import.
pub(super) mod prelude {
    pub(crate) use api::json::fields::items;
    pub(crate) use api::kinds;
    pub(crate) use serde_json::{Value, json};

    pub(crate) use super::{Admission, Plugin, display_name};
    pub(crate) use crate::cluster_state::match_constraints::AdmissionOperation;
    pub(crate) use crate::errors::ApiError;
    pub(crate) use crate::object::{self, meta};
    pub(crate) use crate::plan_types::PlanResult;
    pub(crate) use crate::request_context::RequestContext;
}

/// An admission plugin.
///
/// Its functions get the object in its storage version, or the body of a subresource such as
/// `Scale`, or the options of a connection. For a deletion, they get null. In a patch of `status`,
/// the object may lack its `spec`.
pub(crate) struct Plugin {
    /// Whether the plugin runs for a request. Called for every write, so it must be cheap.
    pub handles: fn(&Admission<'_>) -> bool,
    /// Changes or rejects the object, after defaulting and before validation. It must be
    /// idempotent: it runs again if a policy or webhook changes the object.
    pub mutate: fn(&mut Admission<'_>, &mut Value) -> PlanResult<()>,
    /// Accepts or rejects the final object, after validation.
    pub validate: fn(&mut Admission<'_>, &Value) -> PlanResult<()>,
}

/// Admission of one request.
pub(crate) struct Admission<'a> {
    pub call: &'a RequestContext<'a>,
    pub attributes: AdmissionAttributes<'a>,
    /// Preconditions and writes that are committed together with a created or updated object.
    pub txn: Txn,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Random characters for names that plugins generate in a new object.
    pub name_suffix: String,
    /// Whether a restore creates the object: see [`admin_types::restore::RESTORE`].
    pub is_restore: bool,
    pub(super) reinvocation: Reinvocation,
}

/// Returns the name of an object for messages: its `generateName` as long as it has no name.
pub(crate) fn display_name(object: &Value) -> &str {
    match meta(object, "name") {
        "" => meta(object, "generateName"),
        name => name,
    }
}

// === impl Plugin ===

impl Plugin {
    /// A plugin that does nothing. Supplies the functions that another plugin does not need.
    pub const NO_OP: Plugin = Plugin {
        handles: |_| false,
        mutate: |_, _| Ok(()),
        validate: |_, _| Ok(()),
    };
}

// === impl Admission ===

impl<'a> Admission<'a> {
    /// Starts the admission of a new object. `name` is empty if it is not known yet.
    pub fn create(call: &'a RequestContext<'a>, name: &'a str) -> Self {
        Admission::new(call, AdmissionOperation::Create, name, &Value::Null)
    }

    /// Starts the admission of a change to `old`.
    pub fn update(call: &'a RequestContext<'a>, old: &'a Value) -> Self {
        Admission::new(call, AdmissionOperation::Update, call.name(), old)
    }

    /// Starts the admission of the deletion of `old`.
    pub fn delete(call: &'a RequestContext<'a>, old: &'a Value) -> Self {
        Admission::new(call, AdmissionOperation::Delete, meta(old, "name"), old)
    }

    /// Starts the admission of a connection, such as `exec`.
    pub fn connect(call: &'a RequestContext<'a>) -> Self {
        Admission::new(call, AdmissionOperation::Connect, call.name(), &Value::Null)
    }

    fn new(
        call: &'a RequestContext<'a>,
        operation: AdmissionOperation,
        name: &'a str,
        old: &'a Value,
    ) -> Self {
        let resource = call.resource;
        let subresource = call.subresource();
        Admission {
            call,
            attributes: AdmissionAttributes {
                operation,
                resource,
                subresource,
                name,
                old,
            },
            txn: Txn::default(),
            warnings: Vec::new(),
            name_suffix: String::new(),
            is_restore: false,
            reinvocation: Reinvocation::default(),
        }
    }

    /// Whether the request is this operation on a kind. `subresource` is empty for the object
    /// itself.
    pub(super) fn is(&self, operation: AdmissionOperation, kind: &Kind, subresource: &str) -> bool {
        self.attributes.operation == operation
            && self.attributes.subresource == subresource
            && self.call.is(kind)
    }

    /// Whether the request creates an object of this kind.
    pub(super) fn creates(&self, kind: &Kind) -> bool {
        self.is(AdmissionOperation::Create, kind, "")
    }

    /// Whether the request updates an object of this kind, not through a subresource.
    pub(super) fn updates(&self, kind: &Kind) -> bool {
        self.is(AdmissionOperation::Update, kind, "")
    }

    /// Whether the request updates a subresource of this kind.
    pub(super) fn updates_subresource(&self, kind: &Kind, subresource: &str) -> bool {
        self.is(AdmissionOperation::Update, kind, subresource)
    }

    /// Whether the request creates or updates an object of this kind, not through a subresource.
    pub(super) fn writes(&self, kind: &Kind) -> bool {
        self.creates(kind) || self.updates(kind)
    }

    /// Returns the JSON of a stored cluster-scoped object.
    pub(super) fn stored(&self, kind: &Kind, name: &str) -> Option<Bytes> {
        let key = storage_keys::object(kind.names.group, kind.names.plural, "", name);
        self.call
            .state
            .snapshot
            .get(&key)
            .map(|entry| entry.value())
    }

    /// Returns the rejection of `object`, with the code 403.
    pub(super) fn forbidden(&self, object: &Value, why: impl std::fmt::Display) -> PlanError {
        let name = match self.attributes.name {
            "" => display_name(object),
            name => name,
        };
        self.call.forbidden(name, why).into()
    }
}
