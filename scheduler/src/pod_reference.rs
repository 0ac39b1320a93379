//! Reference to a pod, for its events.

use api_typed::object::ObjectKey;
use k8s_openapi::api::core::v1::ObjectReference;

/// Returns the reference to the pod with this key and UID.
pub(crate) fn reference(key: &ObjectKey, uid: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: Some(key.namespace.to_string()),
        name: Some(key.name.to_string()),
        uid: Some(uid.to_owned()),
        ..ObjectReference::default()
    }
}
