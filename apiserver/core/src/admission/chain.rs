//! Runs the admission plugins: the mutating phase before validation, the validating phase after it.

use serde_json::Value;
use store_core::Txn;

use super::{Admission, PLUGINS};
use crate::plan_types::PlanResult;

// === impl Admission ===

impl Admission<'_> {
    /// Runs the mutating phase. Returns whether a policy or webhook has changed the object.
    ///
    /// # Errors
    ///
    /// Returns the first rejection by a plugin, or the webhook calls that must be made first.
    pub fn mutate(&mut self, object: &mut Value) -> PlanResult<bool> {
        self.mutate_once(object)?;
        if !self.reinvocation.start_second_round() {
            return Ok(false);
        }

        // The plugins add their preconditions and writes again in the second round.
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

    /// Runs the validating phase. Returns the warnings of both phases.
    ///
    /// # Errors
    ///
    /// Returns the first rejection by a plugin, or the webhook calls that must be made first.
    pub fn validate(&mut self, object: &Value) -> PlanResult<Vec<String>> {
        for plugin in PLUGINS {
            if (plugin.handles)(self) {
                (plugin.validate)(self, object)?;
            }
        }
        Ok(std::mem::take(&mut self.warnings))
    }

    /// Runs both phases, for a request without validation between them. Returns the warnings.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::mutate`] or [`Self::validate`] fails.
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
