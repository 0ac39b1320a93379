//! Events of an object, and the fields that `events` and `status` show, too.

use client::core::object::RestMapping;
use client::params::ListParams;
use jiff::Timestamp;
use serde_json::Value;

use super::text::{PrefixWriter, age_of};
use crate::client_config::{CliSession, text_at};
use crate::resource_builder::ResourceInfo;

/// Returns the resource `events`.
pub fn resource() -> RestMapping {
    RestMapping::new("", "v1", "Event", "events", true)
}

/// Returns the events of an object, oldest first.
pub async fn of(session: &CliSession, info: &ResourceInfo) -> Vec<Value> {
    let mut selector = format!("involvedObject.name={}", info.target.key.name);
    selector.push_str(&format!(",involvedObject.kind={}", info.api.resource.kind));
    if let Some(namespace) = info.target.key.namespace_opt() {
        selector.push_str(&format!(",involvedObject.namespace={namespace}"));
    }
    let uid = text_at(&info.value, "/metadata/uid");
    // Events of nodes have the node's name as UID, as in Kubernetes.
    if !uid.is_empty() && info.api.resource.kind != "Node" {
        selector.push_str(&format!(",involvedObject.uid={uid}"));
    }
    let params = ListParams::all().fields(selector);
    let mut events = super::list(
        session,
        &resource(),
        info.target.key.namespace_opt(),
        params,
    )
    .await;
    events.sort_by_key(|event| last_seen(event).to_owned());
    events
}

/// Returns the time of the last occurrence.
pub fn last_seen(event: &Value) -> &str {
    first_time(
        event,
        &["/series/lastObservedTime", "/lastTimestamp", "/eventTime"],
    )
}

/// Returns the time of the first occurrence.
pub fn first_seen(event: &Value) -> &str {
    first_time(event, &["/firstTimestamp", "/eventTime"])
}

/// Returns the first of the times that is set, or else the time of creation.
fn first_time<'a>(event: &'a Value, pointers: &[&str]) -> &'a str {
    let time = pointers
        .iter()
        .map(|pointer| text_at(event, pointer))
        .find(|time| !time.is_empty());
    time.unwrap_or_else(|| text_at(event, "/metadata/creationTimestamp"))
}

/// Returns the number of occurrences.
pub fn count(event: &Value) -> i64 {
    let count = event
        .pointer("/series/count")
        .or_else(|| event.get("count"));
    count.and_then(Value::as_i64).unwrap_or(1)
}

/// Returns the component that reported the event.
pub fn source(event: &Value) -> &str {
    match text_at(event, "/source/component") {
        "" => text_at(event, "/reportingComponent"),
        component => component,
    }
}

/// Returns the age of an event, such as `5s`, or `5s (x3 over 2m)` if it occurred several times.
pub fn age(event: &Value, now: Timestamp) -> String {
    let last = age_of(last_seen(event), now);
    match count(event) {
        ..=1 => last,
        count => format!("{last} (x{count} over {})", age_of(first_seen(event), now)),
    }
}

/// Writes the table of events.
pub fn write(text: &mut PrefixWriter, events: &[Value], now: Timestamp) {
    if events.is_empty() {
        return text.field(0, "Events", "<none>");
    }
    text.line(0, "Events:");
    text.line(1, "Type\tReason\tAge\tFrom\tMessage");
    text.line(1, "----\t------\t----\t----\t-------");
    for event in events {
        let message = text_at(event, "/message").trim().replace('\n', " ");
        let age = age(event, now);
        let cells = [
            text_at(event, "/type"),
            text_at(event, "/reason"),
            &age,
            source(event),
        ];
        text.line(1, format!("{}\t{message}", cells.join("\t")));
    }
}
