//! Reports on an Ingress or Gateway whether its certificates are ready.
//!
//! A Gateway gets a condition in its status. An Ingress has no conditions, so it gets the same JSON
//! in an annotation.

use api::component::condition;
use client_core::event_correlator::{EventInfo, EventType};
use client_core::writes::{ApiWrite, PatchType};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::{Value, json};

use crate::source::{CONDITION, Conditions, Source};

/// Reason of a condition, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    Issued,
    RenewalFailed,
    Pending,
    RateLimited,
    OrderFailed,
    HostnameConflict,
    SecretNotOwned,
    InvalidRequest,
}

/// State of a certificate. A source with several certificates reports the worst state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    pub reason: Reason,
    pub message: String,
}

/// Returns the write that sets or removes the condition of a source. `None` if nothing changes.
pub(crate) fn update(
    source: &Source,
    condition: Option<&Condition>,
    now: Timestamp,
) -> Option<ApiWrite> {
    let existing = match &source.conditions {
        Conditions::Status(conditions) => condition::find(conditions, CONDITION),
        Conditions::Annotation(condition) => condition.as_ref(),
    };
    let wanted = condition.map(|condition| condition.to_json(source, existing, now));
    if wanted.as_ref() == existing {
        return None;
    }

    let (subresource, body) = match &source.conditions {
        Conditions::Status(conditions) => {
            // A merge patch replaces the whole list, so it must repeat the other conditions.
            let mut conditions = conditions.clone();
            conditions.retain(|condition| condition["type"] != CONDITION);
            if let Some(wanted) = wanted {
                conditions.push(wanted);
            }
            (
                Some("status"),
                json!({"status": {"conditions": conditions}}),
            )
        }
        Conditions::Annotation(_) => {
            // The value null removes the annotation.
            let text = wanted.as_ref().map(Value::to_string);
            (
                None,
                json!({"metadata": {"annotations": {CONDITION: text}}}),
            )
        }
    };

    let target = source.target.clone();
    let precondition = source.version.clone();
    Some(ApiWrite::Patch {
        target,
        subresource,
        precondition,
        kind: PatchType::Merge,
        body,
    })
}

// === impl Condition ===

impl Condition {
    fn to_json(&self, source: &Source, existing: Option<&Value>, now: Timestamp) -> Value {
        // After a failed renewal, the current certificate is still valid.
        let status = if self.reason <= Reason::RenewalFailed {
            "True"
        } else {
            "False"
        };
        let new_condition = json!({
            "type": CONDITION,
            "status": status,
            "reason": format!("{:?}", self.reason),
            "message": self.message,
            "observedGeneration": source.generation.unwrap_or_default(),
        });
        condition::replacing(new_condition, existing, &api::time::format(now))
    }

    /// Returns the event that reports this condition.
    pub fn event(&self, source: &Source) -> EventInfo {
        let resource = &source.target.resource;
        let key = &source.target.key;
        let is_normal = matches!(self.reason, Reason::Issued | Reason::Pending);
        EventInfo {
            regarding: ObjectReference {
                api_version: Some(resource.api_version()),
                kind: Some(resource.kind.to_string()),
                namespace: Some(key.namespace.to_string()),
                name: Some(key.name.to_string()),
                uid: source.version.uid.clone(),
                ..ObjectReference::default()
            },
            kind: if is_normal {
                EventType::Normal
            } else {
                EventType::Warning
            },
            reason: format!("Certificate{:?}", self.reason),
            action: String::new(),
            message: self.message.clone(),
        }
    }
}
