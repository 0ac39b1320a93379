//! Accessors for the fields of objects that several sections read.

use api::component::{condition, json};
use api::json::fields::items;
use api::selector::LabelSelector;
use jiff::Timestamp;
pub use kubectl::client_config::text_at;
use serde_json::Value;

/// Returns the name of an object.
pub fn name(object: &Value) -> &str {
    text_at(object, "/metadata/name")
}

/// Returns the namespace of an object; empty if it has none.
pub fn namespace(object: &Value) -> &str {
    text_at(object, "/metadata/namespace")
}

/// Returns the time at a JSON pointer.
pub fn time_at(object: &Value, pointer: &str) -> Option<Timestamp> {
    text_at(object, pointer).parse().ok()
}

/// Returns when an object was created.
pub fn created(object: &Value) -> Option<Timestamp> {
    time_at(object, "/metadata/creationTimestamp")
}

/// Returns when the spec of an object was last written, as far as its managed fields show.
pub fn spec_changed(object: &Value) -> Option<Timestamp> {
    let writers = items(&object["metadata"]["managedFields"]).iter();
    let times = writers.filter(|it| it["fieldsV1"]["f:spec"].is_object()).map(|it| time_at(it, "/time"));
    times.max().flatten().max(created(object))
}

/// Whether an object is being deleted.
pub fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// Returns a condition if it has this status.
pub fn condition_with<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    json::condition(object, kind).filter(|condition| condition["status"] == status)
}

/// Returns when the status of a condition last changed.
pub fn transition_time(object: &Value, kind: &str) -> Option<Timestamp> {
    condition::transition_time(json::condition(object, kind)?)?.parse().ok()
}

/// Returns the reason and the message of a condition.
pub fn condition_text(condition: &Value) -> String {
    let parts = [text_at(condition, "/reason"), text_at(condition, "/message")];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}

/// Returns the kind of an object's controller; empty if it has none.
pub fn controller_kind(object: &Value) -> &str {
    json::controller_of(object).map_or("", |owner| text_at(owner, "/kind"))
}

/// Whether `owner` is the controller of an object.
pub fn is_controlled_by(object: &Value, owner: &Value) -> bool {
    json::controller_of(object).is_some_and(|reference| reference["uid"] == owner["metadata"]["uid"])
}

/// Returns the pod selector of a workload.
pub fn selector(workload: &Value) -> LabelSelector {
    LabelSelector::from_object(&workload["spec"]["selector"]).unwrap_or_else(|_| LabelSelector::nothing())
}
