//! Metadata of Images and Builds. Crates that know no Kubernetes objects use this crate, so it has its own type.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// `ObjectMeta` of Kubernetes. An empty string is an absent field.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "oci::is_default")])]
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// Name of the object.
    pub name: String,
    /// Prefix of the name that the server generates.
    pub generate_name: String,
    /// Namespace of the object.
    pub namespace: String,
    /// Identity of the object.
    pub uid: String,
    /// Version of the object. Empty if it is not stored.
    pub resource_version: String,
    /// When the object was created.
    pub creation_timestamp: Option<Timestamp>,
    /// Labels.
    #[serde(deserialize_with = "oci::nullable")]
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    #[serde(deserialize_with = "oci::nullable")]
    pub annotations: BTreeMap<String, String>,
    /// All other fields, so that a write does not remove them.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_labels_and_annotations_are_empty() {
        let metadata: Metadata =
            serde_json::from_str(r#"{"labels": null, "annotations": null}"#).unwrap();
        assert_eq!(metadata, Metadata::default());
    }
}
