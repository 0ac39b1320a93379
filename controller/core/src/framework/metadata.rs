//! Accessors for object metadata.

pub use api::generate_name;
pub use api_typed::object::{controller_of as controller_ref, controller_reference, is_controlled_by};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

/// Typed object with standard metadata that can be read and written.
pub trait Object: api_typed::object::TypedObject {}
impl<K: api_typed::object::TypedObject> Object for K {}

/// Returns the name, or an empty string.
pub fn name(object: &impl Metadata<Ty = ObjectMeta>) -> &str {
    object.metadata().name.as_deref().unwrap_or_default()
}

/// Returns the namespace; empty for a cluster-scoped object.
pub fn namespace(object: &impl Metadata<Ty = ObjectMeta>) -> &str {
    object.metadata().namespace.as_deref().unwrap_or_default()
}

/// Returns the uid, or an empty string.
pub fn uid(object: &impl Metadata<Ty = ObjectMeta>) -> &str {
    object.metadata().uid.as_deref().unwrap_or_default()
}

/// Returns whether the object is being deleted.
pub fn is_terminating(object: &impl Metadata<Ty = ObjectMeta>) -> bool {
    object.metadata().deletion_timestamp.is_some()
}

/// Returns whether the object has a finalizer.
pub fn has_finalizer(object: &impl Metadata<Ty = ObjectMeta>, finalizer: &str) -> bool {
    object.metadata().finalizers.iter().flatten().any(|each| each == finalizer)
}

/// Returns the value of an annotation.
pub fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the value of a label.
pub fn label<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.labels.as_ref()?.get(key).map(String::as_str)
}

/// Returns the creation time. An object without one counts as oldest.
pub fn creation_timestamp(object: &impl Metadata<Ty = ObjectMeta>) -> Timestamp {
    object.metadata().creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

/// Converts a timestamp to API precision: whole seconds.
pub fn to_api_time(now: Timestamp) -> Time {
    Time(Timestamp::from_second(now.as_second()).unwrap_or(now))
}

/// Returns `time` plus `seconds`, saturating at the maximum timestamp.
pub fn after(time: Timestamp, seconds: i64) -> Timestamp {
    time.saturating_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}

/// Returns the resourceVersion as a number. It orders all revisions of a resource.
pub fn revision(meta: &ObjectMeta) -> Option<u64> {
    meta.resource_version.as_ref()?.parse().ok()
}
