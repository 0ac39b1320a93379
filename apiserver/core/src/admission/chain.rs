//! Runs the admission plugins: the mutating phase before validation, the validating phase after it.

use serde_json::Value;
use store_core::Txn;

use super::{Admission, PLUGINS, dynamic};
use crate::object::{self, items, meta_mut};
use crate::plan_types::PlanResult;
use crate::request_context::RequestContext;
use crate::resource_ops::{self, FieldOwnership, FieldWriter, ObjectPart};

// === impl Admission ===

impl Admission<'_> {
    /// Runs the mutating phase. Returns whether a policy or webhook has changed the object.
    pub fn mutate(&mut self, object: &mut Value) -> PlanResult<bool> {
        self.mutate_once(object)?;
        if !self.reinvocation.start_second_round() {
            return Ok(false);
        }
        self.txn = Txn::default();
        self.mutate_once(object)?;
        Ok(true)
    }

    fn mutate_once(&mut self, object: &mut Value) -> PlanResult<()> {
        for plugin in PLUGINS {
            if (plugin.handles)(self) {
                (plugin.mutate)(self, object)?;
            }
        }
        Ok(())
    }

    /// Like [`Admission::mutate`], for an object with `managedFields`.
    ///
    /// No field manager owns what policies and webhooks add: ownership is computed before they run, as in Kubernetes.
    /// So a later apply that does not mention these fields leaves them unchanged.
    pub fn mutate_managed(
        &mut self,
        object: &mut Value,
        part: ObjectPart,
        ownership: &mut FieldOwnership,
    ) -> PlanResult<bool> {
        if !dynamic::has_mutators(self.call) {
            return self.mutate(object);
        }
        let requested = object["metadata"]["managedFields"].clone();
        let old = Some(self.attributes.old).filter(|old| !old.is_null());
        track_ownership(self.call, old, object, part, ownership);
        let changed = self.mutate(object)?;
        match changed {
            true => *ownership = FieldOwnership::Settled(take_managed_fields(object)),
            false => object::set_or_remove(meta_mut(object), "managedFields", requested),
        }
        Ok(changed)
    }

    /// Runs the validating phase. Returns the warnings of both phases.
    pub fn validate(&mut self, object: &Value) -> PlanResult<Vec<String>> {
        for plugin in PLUGINS {
            if (plugin.handles)(self) {
                (plugin.validate)(self, object)?;
            }
        }
        Ok(std::mem::take(&mut self.warnings))
    }

    /// Runs both phases, for a request without validation between them. Returns the warnings.
    pub fn admit(mut self, object: &mut Value) -> PlanResult<Vec<String>> {
        self.mutate(object)?;
        self.validate(object)
    }

    /// Adds the preconditions and writes of the plugins to the transaction of the request.
    pub fn append_to(mut self, txn: &mut Txn) {
        txn.compares.append(&mut self.txn.compares);
        txn.ops.append(&mut self.txn.ops);
    }
}

/// Updates `managedFields` before policies and webhooks add fields.
fn track_ownership(
    call: &RequestContext<'_>,
    old: Option<&Value>,
    object: &mut Value,
    part: ObjectPart,
    ownership: &FieldOwnership,
) {
    match ownership {
        FieldOwnership::Settled(entries) => resource_ops::set_managed_fields(object, entries.clone()),
        FieldOwnership::Tracked => {
            let manager = call.field_manager();
            let writer = FieldWriter { manager: &manager, part, now: call.now };
            resource_ops::update_managed_fields(call.storage_resource(), old, object, &writer);
        }
    }
}

/// Removes the `managedFields` of an object and returns them.
fn take_managed_fields(object: &mut Value) -> Vec<Value> {
    let entries = items(&object["metadata"]["managedFields"]).to_vec();
    meta_mut(object).remove("managedFields");
    entries
}
