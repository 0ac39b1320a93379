//! Compact metadata, for caches that need nothing else of an object.
//!
//! Garbage collection and namespace deletion watch every object of the cluster, but they only need its identity,
//! owners and finalizers. Most objects have neither owners nor finalizers, so they need little memory.

use std::borrow::Cow;

use api_typed::json::FromJson;
use api_typed::object::ObjectKey;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use serde::Deserialize;

use crate::reflector::{AnyIndexer, CacheObject};
use crate::uid::Uid;

/// Identity, resource version, owners and finalizers of an object.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "MetadataObject")]
pub struct CompactMeta {
    key: ObjectKey,
    uid: Uid,
    version: CompactVersion,
    gc_meta: Option<Box<GcMeta>>,
}

/// Owners, finalizers and deletion of an object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GcMeta {
    /// When the deletion was requested.
    pub deletion_timestamp: Option<Time>,
    /// Finalizers.
    pub finalizers: Vec<String>,
    /// Owner references.
    pub owners: Vec<OwnerReference>,
}

/// Resource version. API servers always send a number.
#[derive(Clone, Debug, PartialEq)]
enum CompactVersion {
    Number(u64),
    Text(Box<str>),
}

/// Received object, complete or as a `PartialObjectMetadata`.
#[derive(Deserialize)]
struct MetadataObject {
    #[serde(default)]
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    deletion_timestamp: Option<Time>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

// === impl CompactMeta ===

impl CompactMeta {
    /// Returns the namespace (empty for cluster-scoped objects) and the name.
    pub fn key(&self) -> &ObjectKey {
        &self.key
    }

    /// Returns the UID.
    pub fn uid(&self) -> &Uid {
        &self.uid
    }

    /// Returns the resource version as a number; 0 if it is not a number.
    pub fn revision(&self) -> u64 {
        match self.version {
            CompactVersion::Number(number) => number,
            CompactVersion::Text(_) => 0,
        }
    }

    /// Returns owners, finalizers and deletion; `None` if the object has none of them.
    pub fn gc_meta(&self) -> Option<&GcMeta> {
        self.gc_meta.as_deref()
    }

    /// Returns the available metadata.
    pub fn metadata(&self) -> ObjectMeta {
        let text = |text: String| Some(text).filter(|text| !text.is_empty());
        let GcMeta {
            deletion_timestamp,
            finalizers,
            owners,
        } = self.gc_meta().cloned().unwrap_or_default();
        ObjectMeta {
            name: text(self.key.name.to_string()),
            namespace: text(self.key.namespace.to_string()),
            uid: text(self.uid.to_string()),
            resource_version: text(self.version().into_owned()),
            deletion_timestamp,
            finalizers: Some(finalizers).filter(|finalizers| !finalizers.is_empty()),
            owner_references: Some(owners).filter(|owners| !owners.is_empty()),
            ..ObjectMeta::default()
        }
    }
}

impl FromJson for CompactMeta {
    fn from_json(json: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(json)
    }
}

impl CacheObject for CompactMeta {
    fn identity(&self) -> ObjectKey {
        self.key.clone()
    }

    fn version(&self) -> Cow<'_, str> {
        match &self.version {
            CompactVersion::Number(number) => Cow::Owned(number.to_string()),
            CompactVersion::Text(text) => Cow::Borrowed(text),
        }
    }

    fn is_same_object(&self, other: &dyn CacheObject) -> bool {
        self.uid == other.typed::<Self>().uid
    }

    fn share_with_cache(&mut self, key: &ObjectKey, _: &AnyIndexer) {
        self.key = key.clone();
    }
}

impl From<MetadataObject> for CompactMeta {
    fn from(document: MetadataObject) -> Self {
        let metadata = document.metadata;
        let gc_meta = GcMeta {
            deletion_timestamp: metadata.deletion_timestamp,
            finalizers: metadata.finalizers.unwrap_or_default(),
            owners: metadata.owner_references.unwrap_or_default(),
        };
        Self {
            key: ObjectKey::new(
                metadata.namespace.unwrap_or_default(),
                metadata.name.unwrap_or_default(),
            ),
            uid: Uid::from(metadata.uid.as_deref().unwrap_or_default()),
            version: CompactVersion::from(metadata.resource_version.unwrap_or_default()),
            gc_meta: (gc_meta != GcMeta::default()).then(|| Box::new(gc_meta)),
        }
    }
}

// === impl CompactVersion ===

impl From<String> for CompactVersion {
    fn from(text: String) -> Self {
        match text.parse::<u64>() {
            Ok(number) if number.to_string() == text => Self::Number(number),
            _ => Self::Text(text.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use api_typed::object::PartialObjectMetadata;

    use super::*;

    /// Checks that all metadata except the labels is preserved.
    fn check(json: &str, has_gc_meta: bool) {
        let compact: CompactMeta = serde_json::from_str(json).expect("metadata");
        let mut full: PartialObjectMetadata = serde_json::from_str(json).expect("an object");
        assert_eq!(
            compact.version(),
            full.metadata.resource_version.clone().unwrap_or_default()
        );
        full.metadata.labels = None;
        assert_eq!(compact.metadata(), full.metadata);
        assert_eq!(compact.gc_meta().is_some(), has_gc_meta);
    }

    #[test]
    fn relevant_metadata_is_preserved() {
        check(
            r#"{"kind":"K","metadata":{"name":"a","namespace":"n","uid":"6f1e0f3a-8a3b-4c59-9f0e-2f9d8f4b7c11","resourceVersion":"7","labels":{"a":"b"}},"spec":{"x":1}}"#,
            false,
        );
        check(
            r#"{"metadata":{"name":"a","uid":"u","resourceVersion":"007","deletionTimestamp":"2026-01-02T03:04:05Z","finalizers":["f"],"ownerReferences":[{"apiVersion":"v1","kind":"K","name":"o","uid":"w"}]}}"#,
            true,
        );
        check("{}", false);
    }

    #[test]
    fn compact_metadata_is_small() {
        assert!(std::mem::size_of::<CompactMeta>() <= 80);
    }
}
