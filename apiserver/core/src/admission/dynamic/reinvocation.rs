//! Second round of the mutating phase. It follows if a policy or webhook has changed the object.
//! All built-in plugins run again, and those policies and webhooks with
//! `reinvocationPolicy: IfNeeded` that have not seen the latest change.

use std::collections::BTreeMap;

use serde_json::Value;

/// A mutating webhook or policy binding, by its position in the order of invocation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mutator {
    PolicyBinding(usize),
    Webhook(usize),
}

/// State of the mutating phase of one request.
#[derive(Default)]
pub(crate) struct Reinvocation {
    is_second_round: bool,
    is_changed: bool,
    /// The object after each mutator that may run again.
    last_seen_objects: BTreeMap<Mutator, Value>,
}

// === impl Reinvocation ===

impl Reinvocation {
    /// Starts the second round. Returns `false` if none is needed.
    pub fn start_second_round(&mut self) -> bool {
        self.is_second_round = true;
        self.is_changed
    }

    /// Returns the number of the current round: 0 or 1.
    pub fn round(&self) -> u8 {
        u8::from(self.is_second_round)
    }

    /// Whether a mutator runs in the current round. In the second round it runs only if it asks for
    /// reinvocation, and the object has changed since its first run.
    pub fn should_run(&self, mutator: Mutator, object: &Value) -> bool {
        !self.is_second_round
            || self
                .last_seen_objects
                .get(&mutator)
                .is_some_and(|result| result != object)
    }

    /// Replaces the object with the `result` of a mutator; `None` leaves it unchanged.
    /// `is_reinvoked` says whether the mutator has `reinvocationPolicy: IfNeeded`.
    pub fn record(
        &mut self,
        mutator: Mutator,
        is_reinvoked: bool,
        object: &mut Value,
        result: Option<Value>,
    ) {
        if let Some(result) = result {
            self.is_changed |= result != *object;
            *object = result;
        }
        if is_reinvoked && !self.is_second_round {
            self.last_seen_objects.insert(mutator, object.clone());
        }
    }
}
