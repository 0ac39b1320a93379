//! Finalizers that keep a deleted storage object as long as it is in use.
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#storage-object-in-use-protection>

use api_typed::object::TypedObject;

use crate::framework::plan::{LiveRead, Plan, set_finalizer};

/// Adds a missing finalizer, and removes the finalizer from a deleted object that is not in use. If
/// `is_in_use` cannot answer from the cache, it returns `Err` with the live reads that it needs,
/// and the object is reconciled again with their results.
pub fn protect<K: TypedObject>(
    object: &K,
    finalizer: &str,
    is_in_use: impl FnOnce() -> Result<bool, Vec<LiveRead>>,
) -> Plan {
    let needs_finalizer = if !object.is_terminating() {
        true
    } else if !object.has_finalizer(finalizer) {
        false
    } else {
        match is_in_use() {
            Ok(is_in_use) => is_in_use,
            Err(reads) => return Plan::with_live_reads(reads),
        }
    };

    match set_finalizer(object, finalizer, needs_finalizer) {
        Some(write) => Plan::with_write(write),
        None => Plan::default(),
    }
}
