//! Warning events about problems that neither the spec nor the status of an object shows.
//!
//! An event outlives its cause, so it is a notice, and only while it is recent.

use api_typed::object::Object;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;

use super::volumes::RECENT;
use crate::Context;
use crate::view::last_seen;

/// Reasons of the events that are not repeated while their cause lasts. They count until they expire.
const NOT_REPEATED: [&str; 4] = [
    "AddressInUse",
    "GatewayBlocked",
    "InvalidConfiguration",
    "PolicyTooLarge",
];
/// Time for which events are stored.
const RETENTION: SignedDuration = SignedDuration::from_hours(1);
/// Reasons of warnings, each with the reason of the event that ends it.
const ENDED_BY: [(&str, &str); 3] = [
    ("AddressInUse", "Announcing"),
    ("FailedDelete", "SuccessfulDelete"),
    ("TopologyAwareHintsDisabled", "TopologyAwareHintsEnabled"),
];

/// Returns a notice for the last warning with each of the reasons. Its message is the evidence.
pub fn recent(
    cx: &Context<'_>,
    id: &ObjectId,
    object: &dyn Object,
    reasons: &[&str],
) -> Vec<Finding> {
    // The answer names the permission if the events cannot be read.
    let mut events = cx.events_named_after(object).unwrap_or_default();
    events.sort_by_key(|event| last_seen(event));
    let notices = reasons.iter().filter_map(|&reason| {
        let end = ENDED_BY
            .iter()
            .find(|(warning, _)| *warning == reason)
            .map(|(_, end)| *end);
        let last = events.iter().rfind(|event| {
            event
                .reason
                .as_deref()
                .is_some_and(|event_reason| event_reason == reason || Some(event_reason) == end)
        })?;
        let age = cx.age(last_seen(last));
        let limit = if NOT_REPEATED.contains(&reason) {
            RETENTION
        } else {
            RECENT
        };
        (last.type_.as_deref() == Some("Warning") && age < limit).then(|| {
            let message = format!(
                "got the warning {reason} {} s ago, which may still apply",
                age.as_secs()
            );
            Finding::notice(reason, id.clone(), message)
                .evidence(last.message.clone().unwrap_or_default())
        })
    });
    notices.collect()
}

/// Adds the [`recent`] warnings, unless the findings already say what is broken.
pub fn add(
    cx: &Context<'_>,
    id: &ObjectId,
    object: &dyn Object,
    reasons: &[&str],
    findings: &mut Vec<Finding>,
) {
    if Verdict::of(findings) != Verdict::Broken {
        let mut notices = recent(cx, id, object, reasons);
        notices.retain(|notice| findings.iter().all(|known| known.reason != notice.reason));
        findings.extend(notices);
    }
}
