//! The condition of a source, which says whether its certificates are ready.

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

/// State of a certificate, or of the worst one of a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    pub reason: Reason,
    pub message: String,
}

/// Returns the write that sets or removes the condition of a source. `None` if nothing changes.
pub(crate) fn write(
    source: &Source,
    condition: Option<&Condition>,
    now: Timestamp,
) -> Option<ApiWrite> {
    let existing = match &source.conditions {
        Conditions::Status(all) => condition::find(all, CONDITION),
        Conditions::Annotation(condition) => condition.as_ref(),
    };
    let wanted = condition.map(|condition| condition.to_json(source, existing, now));
    if wanted.as_ref() == existing {
        return None;
    }
    let (subresource, body) = match &source.conditions {
        Conditions::Status(all) => {
            let others = all.iter().filter(|each| each["type"] != CONDITION).cloned();
            (
                Some("status"),
                json!({"status": {"conditions": others.chain(wanted).collect::<Value>()}}),
            )
        }
        Conditions::Annotation(_) => (
            None,
            json!({"metadata": {"annotations": {CONDITION: wanted.as_ref().map(Value::to_string)}}}),
        ),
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
        let status = if self.reason <= Reason::RenewalFailed {
            "True"
        } else {
            "False"
        };
        let new = json!({
            "type": CONDITION,
            "status": status,
            "reason": format!("{:?}", self.reason),
            "message": self.message,
            "observedGeneration": source.generation.unwrap_or_default(),
        });
        condition::replacing(new, existing, &api::time::format(now))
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
