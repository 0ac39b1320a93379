//! Removes the values of a Secret before it is sent to a browser.

use serde_json::Value;

/// Replacement of a value. It is not Base64, so the API server refuses it as the value of a key.
const HIDDEN: &str = "(hidden)";

/// Whether an object is a Secret.
pub fn is_secret(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Secret"
}

/// Returns an object as the page shows it: without managed fields, and without the values of a Secret.
pub fn displayed(object: &Value) -> Value {
    let mut object = object.clone();
    kubectl::printers::without_managed_fields(&mut object);
    if is_secret(&object) {
        // kubectl and other tools copy the whole manifest into an annotation.
        for map in ["/data", "/metadata/annotations"] {
            let values = object.pointer_mut(map).and_then(Value::as_object_mut).into_iter().flatten();
            values.for_each(|(_, value)| *value = HIDDEN.into());
        }
    }
    object
}

#[test]
fn only_the_keys_of_a_secret_remain() {
    let text = |kind| {
        let metadata = serde_json::json!({"annotations": {"original": "c2VjcmV0"}});
        let object = serde_json::json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "data": {"key": "c2VjcmV0"}});
        displayed(&object).to_string()
    };
    assert!(text("Secret").contains("key") && !text("Secret").contains("c2VjcmV0"));
    assert!(text("ConfigMap").contains("c2VjcmV0"));
}
