//! Finalizers that keep a deleted storage object as long as it is in use.
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#storage-object-in-use-protection>

use api_typed::object::{Object as _, TypedObject};
use serde_json::json;

use crate::framework::plan::{LiveRead, Plan, merge_patch_at_revision};

/// Adds a missing finalizer, and removes it from a deleted object that is not in use. `is_in_use` may fail with the
/// live reads that its answer requires.
pub fn protect<K: TypedObject>(
    object: &K,
    finalizer: &str,
    is_in_use: impl FnOnce() -> Result<bool, Vec<LiveRead>>,
) -> Plan {
    let mut plan = Plan::default();
    let mut finalizers = object.metadata().finalizers.clone().unwrap_or_default();
    match (object.is_terminating(), object.has_finalizer(finalizer)) {
        (false, false) => finalizers.push(finalizer.to_owned()),
        (false, true) | (true, false) => return plan,
        (true, true) => match is_in_use() {
            Ok(false) => finalizers.retain(|each| each != finalizer),
            Ok(true) => return plan,
            Err(reads) => return Plan::with_live_reads(reads),
        },
    }
    let body = json!({"metadata": {"finalizers": finalizers}});
    plan.push_sequential(merge_patch_at_revision::<K>(object.metadata(), None, body));
    plan
}
