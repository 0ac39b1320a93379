//! Adoption and release: determines which objects a controller manages, by owner reference and
//! selector.
//!
//! An *orphan* is an object without a controller reference. An owner *adopts* the orphans that
//! match its selector, and *releases* its own objects when they no longer match.

use std::sync::Arc;

use api_typed::component::label_selector;
use api_typed::object::{Object as _, TypedObject, controller_reference};
use api_typed::{finalizer, pod};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::json;

use crate::framework::plan::{PlannedWrite, patch_with_uid};
use crate::framework::pod::affects_endpoints;
use crate::framework::watches::Change;
use crate::framework::write::PatchType;

/// Result of [`claim`].
pub struct ClaimedObjects<K> {
    /// Objects that the controller manages after the patches.
    pub owned: Vec<Arc<K>>,
    /// Patches that adopt orphans, after a live check of the owner, or release objects.
    pub patches: Vec<PlannedWrite>,
}

/// Further rules of [`claim_with`].
pub struct ClaimOptions<'a, K> {
    /// Condition that an object must satisfy in addition to the selector.
    pub is_member: &'a dyn Fn(&K) -> bool,
    /// Finalizer to add to adopted objects.
    pub finalizer: Option<&'static str>,
}

/// Claims `candidates`, which are owned objects and orphans in the owner's namespace.
///
/// An owner that is being deleted neither adopts nor releases objects. Before an adoption, a live
/// read checks that the owner exists: after a deletion with `--cascade=orphan`, a stale cache must
/// not adopt the orphans again.
pub fn claim<O: TypedObject, K: TypedObject>(
    owner: &O,
    selector: &LabelSelector,
    candidates: impl IntoIterator<Item = Arc<K>>,
) -> ClaimedObjects<K> {
    claim_with(
        owner,
        selector,
        candidates,
        &ClaimOptions {
            is_member: &|_| true,
            finalizer: None,
        },
    )
}

/// Like [`claim`], with further rules.
pub fn claim_with<O: TypedObject, K: TypedObject>(
    owner: &O,
    selector: &LabelSelector,
    candidates: impl IntoIterator<Item = Arc<K>>,
    options: &ClaimOptions<K>,
) -> ClaimedObjects<K> {
    let mut claimed = ClaimedObjects {
        owned: Vec::new(),
        patches: Vec::new(),
    };
    let selector = label_selector(Some(selector));

    for object in candidates {
        let meta = object.metadata();
        let is_selected = selector.matches(&meta.labels) && (options.is_member)(&object);
        match meta.controller() {
            Some(controller) if controller.uid != owner.uid() => {}
            Some(_) if is_selected => claimed.owned.push(object),
            Some(_) if owner.is_terminating() => {}
            Some(_) => claimed.patches.push(release::<O, K>(owner, &object)),
            None if owner.is_terminating() || !is_selected || object.is_terminating() => {}
            None => {
                claimed
                    .patches
                    .push(adopt(owner, &object, options.finalizer));
                claimed.owned.push(object);
            }
        }
    }
    claimed
}

/// Returns whether a change of a pod can affect the controller that owns it.
pub fn affects_owner(change: &Change<Pod>) -> bool {
    let (Some(old), Some(new)) = (change.old, change.new) else {
        return true;
    };
    affects_endpoints(old, new)
        || pod::phase(old) != pod::phase(new)
        || pod::ready_since(old) != pod::ready_since(new)
        || old.metadata.owner_references != new.metadata.owner_references
        || old.metadata.annotations != new.metadata.annotations
}

fn adopt<O: TypedObject, K: TypedObject>(
    owner: &O,
    object: &Arc<K>,
    finalizer: Option<&str>,
) -> PlannedWrite {
    let mut body = match finalizer {
        Some(name) => finalizer::strategic_patch(name, true),
        None => json!({}),
    };
    body["metadata"]["ownerReferences"] = json!([controller_reference(owner)]);
    patch_with_uid::<K>(object.metadata(), None, PatchType::Strategic, body).guarded_by(owner)
}

fn release<O: TypedObject, K: TypedObject>(owner: &O, object: &Arc<K>) -> PlannedWrite {
    let body = json!({"metadata": {"ownerReferences": [{"$patch": "delete", "uid": owner.uid()}]}});
    patch_with_uid::<K>(object.metadata(), None, PatchType::Strategic, body)
        .ignore_missing_or_existing()
}
