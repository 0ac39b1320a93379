//! Makes the types that `kube-derive` generates usable like the types of built-in kinds.
//!
//! The types have only the fields that components read, so they must never be written back with
//! PUT. Their schemas come from the installed CRDs.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// Implements the traits that caches and plans need.
macro_rules! impl_custom_resources {
    ($($type:ty),+) => {$(
        $crate::object::impl_object!($type);

        impl $crate::json::FromJson for $type {
            fn from_json(json: &str) -> Result<Self, serde_json::Error> {
                $crate::custom_resource::decode(json)
            }
        }

        impl $crate::json::ToJson for $type {
            fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
                serde_json::to_vec(self)
            }
        }
    )+};
}

pub(crate) use impl_custom_resources;

/// Decodes an object. The generated types require `spec`, but some CRDs do not: a missing one counts as empty.
/// Otherwise a cache would keep the previous state of an object whose `spec` was removed.
pub(crate) fn decode<T: DeserializeOwned>(json: &str) -> Result<T, serde_json::Error> {
    serde_json::from_str(json).or_else(|_| {
        let mut object: Map<String, Value> = serde_json::from_str(json)?;
        for field in ["metadata", "spec"] {
            object.entry(field).or_insert_with(|| json!({}));
        }
        serde_json::from_str(&Value::Object(object).to_string())
    })
}
