//! Removes the values of a Secret before it is sent to a browser.

use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::Secret;
use kubectl::error::{Result, message};
use serde_json::Value;

/// Replacement of a value.
const HIDDEN: &str = "(hidden)";

/// Whether an object is a Secret.
pub fn is_secret(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == Secret::KIND
}

/// Returns an object as the page shows it: without managed fields, and without the values of a Secret.
pub fn displayed(object: &Value) -> Value {
    let mut object = object.clone();
    kubectl::printers::without_managed_fields(&mut object);
    if is_secret(&object) {
        // kubectl and other tools copy the whole manifest into an annotation.
        for map in ["/data", "/metadata/annotations"] {
            let values = object
                .pointer_mut(map)
                .and_then(Value::as_object_mut)
                .into_iter()
                .flatten();
            values.for_each(|(_, value)| *value = HIDDEN.into());
        }
    }
    object
}

/// Refuses a manifest or patch of a Secret that would store the replacement of a value.
pub fn check_values(written: &Value) -> Result<()> {
    let maps = ["/data", "/stringData", "/metadata/annotations"]
        .map(|map| written.pointer(map)?.as_object());
    match maps
        .into_iter()
        .flatten()
        .flatten()
        .find(|(_, value)| *value == HIDDEN)
    {
        Some((key, _)) => message(format!(
            "the key {key} would be set to the text {HIDDEN}; enter its real value"
        )),
        None => Ok(()),
    }
}

#[test]
fn a_hidden_value_is_never_written() {
    let check = |value| check_values(&serde_json::json!({"stringData": {"key": value}}));
    assert!(check(HIDDEN).is_err() && check("secret").is_ok());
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
