//! Conditions in the status of Gateway API's objects. Entries of other controllers stay as they
//! are.

use api::component::condition;
use api::json::fields::items;
use api_typed::gateway_api::GatewayKind;
use gateway_core::fragment::Source;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::framework::merge_patch::diff;
use crate::framework::plan::{EventInfo, InvolvedObject, PlannedWrite, merge_patch_at_revision};
use crate::network::gateway::CONTROLLER_NAME;
use crate::network::gateway::publisher::source;

/// Type of the condition that says whether an object is valid.
pub const ACCEPTED: &str = "Accepted";
/// Type of the condition that says whether an object is served.
pub const PROGRAMMED: &str = "Programmed";
/// Type of the condition that says whether all references of an object are valid.
pub const RESOLVED_REFS: &str = "ResolvedRefs";
/// Type of the condition that says whether a listener conflicts with another.
pub const CONFLICTED: &str = "Conflicted";
/// Type of the condition of a route with both valid and invalid rules.
pub const PARTIALLY_INVALID: &str = "PartiallyInvalid";
/// Type of the condition of TLS listeners whose hostnames intersect.
pub const OVERLAPPING_TLS: &str = "OverlappingTLSConfig";
/// Type of the condition of a Gateway that accepts invalid client certificates.
pub const INSECURE_VALIDATION: &str = "InsecureFrontendValidationMode";
const OWN_TYPES: [&str; 7] = [
    ACCEPTED,
    PROGRAMMED,
    RESOLVED_REFS,
    CONFLICTED,
    PARTIALLY_INVALID,
    OVERLAPPING_TLS,
    INSECURE_VALIDATION,
];

/// Reason and message of a condition that reports a problem.
#[derive(Clone)]
pub struct Problem {
    /// Reason, as the specification names it.
    pub reason: &'static str,
    /// Message that names the problem and its fix.
    pub message: String,
}

/// Condition without its times.
#[derive(Clone)]
pub struct Condition {
    kind: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

/// Object of any kind of Gateway API.
pub struct Subject<'a> {
    /// Kind, namespace and name, also for events.
    pub object: InvolvedObject,
    /// Source of its fragment.
    pub source: Source,
    /// Metadata.
    pub meta: &'a ObjectMeta,
    /// Current status.
    pub status: &'a Value,
    patch: fn(&ObjectMeta, Option<&'static str>, Value) -> PlannedWrite,
}

/// New status of an object.
pub struct StatusUpdate<'a> {
    subject: &'a Subject<'a>,
    status: Value,
    now: Timestamp,
    /// Event for the first problem that the status did not have before.
    warning: Option<EventInfo>,
}

// === impl Problem ===

impl Problem {
    /// Creates a problem.
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}

// === impl Condition ===

impl Condition {
    /// Returns a condition that is true, with its type as reason, unless there is a problem.
    pub fn unless(kind: &'static str, problem: Option<&Problem>) -> Self {
        match problem {
            Some(problem) => Self::new(kind, false, problem),
            None => Self {
                kind,
                is_true: true,
                reason: kind,
                message: String::new(),
            },
        }
    }

    /// Returns a condition with the reason and message of a problem.
    pub fn new(kind: &'static str, is_true: bool, problem: &Problem) -> Self {
        Self {
            kind,
            is_true,
            reason: problem.reason,
            message: problem.message.clone(),
        }
    }

    /// Whether the owner of the object must change something.
    fn is_warning(&self) -> bool {
        matches!(
            (self.kind, self.is_true),
            (ACCEPTED | RESOLVED_REFS, false) | (PARTIALLY_INVALID, true)
        )
    }
}

// === impl Subject ===

impl<'a> Subject<'a> {
    /// Returns the view of an object.
    pub fn new<K: GatewayKind>(object: &'a K) -> Self {
        Self {
            object: InvolvedObject::new(object),
            source: source(object),
            meta: object.metadata(),
            status: object.status(),
            patch: merge_patch_at_revision::<K>,
        }
    }
}

// === impl StatusUpdate ===

impl<'a> StatusUpdate<'a> {
    /// Begins with the current status.
    pub fn new(subject: &'a Subject<'a>, now: Timestamp) -> Self {
        Self {
            subject,
            status: subject.status.clone(),
            now,
            warning: None,
        }
    }

    /// Sets a field.
    pub fn set(&mut self, field: &str, value: Value) {
        let is_empty = value.as_array().is_some_and(Vec::is_empty);
        if !(is_empty && self.status[field].is_null()) {
            self.status[field] = value;
        }
    }

    /// Sets the conditions of the object itself.
    pub fn set_conditions(&mut self, conditions: &[Condition]) {
        let subject = self.subject;
        let merged = self.merge(&subject.status["conditions"], conditions);
        self.set("conditions", merged);
    }

    /// Sets Orlop's entries in the list `field`, whose entries have a reference in the field
    /// `reference_field`.
    pub fn set_entries(
        &mut self,
        field: &str,
        reference_field: &str,
        entries: Vec<(Value, Vec<Condition>)>,
    ) {
        let subject = self.subject;
        let previous = items(&subject.status[field]);
        let is_own = |entry: &Value| entry["controllerName"] == CONTROLLER_NAME;
        let mut new_entries = Vec::new();
        for (reference, conditions) in entries {
            let old = previous
                .iter()
                .find(|entry| is_own(entry) && entry[reference_field] == reference);
            let conditions = self.merge(
                old.map_or(&Value::Null, |old| &old["conditions"]),
                &conditions,
            );
            new_entries.push(json!({
                reference_field: reference,
                "controllerName": CONTROLLER_NAME,
                "conditions": conditions,
            }));
        }

        // Entries keep their positions: two controllers that each put theirs last would never stop
        // writing.
        let mut new_entries = new_entries.into_iter();
        let replaced = previous.iter().filter_map(|entry| {
            if is_own(entry) {
                new_entries.next()
            } else {
                Some(entry.clone())
            }
        });
        let mut merged: Vec<Value> = replaced.collect();
        merged.extend(new_entries);
        self.set(field, merged.into());
    }

    /// Returns the list `previous` with these conditions instead of Orlop's earlier ones.
    pub fn merge(&mut self, previous: &Value, conditions: &[Condition]) -> Value {
        let mut merged = items(previous).to_vec();
        let is_obsolete =
            |kind: &str| OWN_TYPES.contains(&kind) && conditions.iter().all(|new| new.kind != kind);
        merged.retain(|old| !old["type"].as_str().is_some_and(is_obsolete));

        for condition in conditions {
            let Condition {
                kind,
                reason,
                message,
                ..
            } = condition;
            let status = if condition.is_true { "True" } else { "False" };
            let old = condition::find(&merged, kind).filter(|old| old["status"] == status);
            if condition.is_warning() && old.is_none_or(|old| old["message"] != *message) {
                self.warning.get_or_insert_with(|| {
                    EventInfo::warning(&self.subject.object, reason, message)
                });
            }

            let new = json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "observedGeneration": self.subject.meta.generation.unwrap_or_default(),
            });
            condition::set(&mut merged, new, &api::time::format(self.now));
        }
        merged.into()
    }

    /// Returns the write, unless the status is unchanged.
    pub fn into_write(self) -> Option<PlannedWrite> {
        let patch = diff(self.subject.status, &self.status)?;
        let write =
            (self.subject.patch)(self.subject.meta, Some("status"), json!({"status": patch}));
        Some(PlannedWrite {
            succeeded: self.warning,
            ..write.ignore_missing_or_existing()
        })
    }
}
