//! What PersistentVolumes and PersistentVolumeClaims share.

use crate::component::storage::BETA_STORAGE_CLASS;
use crate::kinds::prelude::*;

/// Returns the short names of access modes, in a fixed order.
pub fn modes(value: &Value) -> Value {
    const NAMES: [(&str, &str); 4] = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let modes = items(value);
    let present = NAMES
        .iter()
        .filter(|(name, _)| modes.iter().any(|mode| mode == name));
    cell::joined(present.map(|(_, short)| *short)).into()
}

pub fn class(object: &Value) -> String {
    match text(&object["metadata"]["annotations"][BETA_STORAGE_CLASS]) {
        "" => text(&object["spec"]["storageClassName"]).to_owned(),
        class => class.to_owned(),
    }
}

pub fn phase(object: &Value) -> Value {
    if object["metadata"]["deletionTimestamp"].is_string() {
        "Terminating".into()
    } else {
        text(&object["status"]["phase"]).into()
    }
}
