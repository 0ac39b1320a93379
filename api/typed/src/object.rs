//! Keys, metadata and owners of objects.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
pub use kube_core::Resource;
use serde::{Deserialize, Serialize};

use crate::json::{FromJson, ToJson};

/// Namespace and name, which identify an object within its resource. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug, derive_more::Display)]
#[debug("{self}")]
#[display("{namespace}{}{name}", if namespace.is_empty() { "" } else { "/" })]
pub struct ObjectKey {
    /// Empty for cluster-scoped objects.
    pub namespace: Arc<str>,
    /// Name of the object.
    pub name: Arc<str>,
}

/// Accessors for the metadata of an object. As in Kubernetes' `metav1.Object`, a missing string is empty.
#[diagnostic::on_unimplemented(
    note = "add built-in kinds to the list in `api/typed/src/builtin.rs`"
)]
pub trait Object: Send + Sync + 'static {
    /// Returns the metadata.
    fn metadata(&self) -> &ObjectMeta;
    /// Returns the metadata for changes.
    fn metadata_mut(&mut self) -> &mut ObjectMeta;

    /// Returns the namespace (empty for cluster-scoped objects) and the name.
    fn key(&self) -> ObjectKey {
        ObjectKey::of_meta(self.metadata())
    }

    /// Returns the name, or an empty string.
    fn name(&self) -> &str {
        self.metadata().name.as_deref().unwrap_or_default()
    }

    /// Returns the namespace, or an empty string.
    fn namespace(&self) -> &str {
        self.metadata().namespace.as_deref().unwrap_or_default()
    }

    /// Returns the UID, or an empty string.
    fn uid(&self) -> &str {
        self.metadata().uid.as_deref().unwrap_or_default()
    }

    /// Returns the resource version, or an empty string.
    fn resource_version(&self) -> &str {
        self.metadata()
            .resource_version
            .as_deref()
            .unwrap_or_default()
    }

    /// Returns the resource version as a number, which orders all revisions of a resource.
    fn revision(&self) -> Option<u64> {
        self.resource_version().parse().ok()
    }

    /// Returns the creation time. An object without one counts as the oldest.
    fn creation_timestamp(&self) -> Timestamp {
        self.metadata()
            .creation_timestamp
            .as_ref()
            .map_or(Timestamp::UNIX_EPOCH, |time| time.0)
    }

    /// Returns the value of a label.
    fn label(&self, key: &str) -> Option<&str> {
        self.metadata()
            .labels
            .as_ref()?
            .get(key)
            .map(String::as_str)
    }

    /// Returns the value of an annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata()
            .annotations
            .as_ref()?
            .get(key)
            .map(String::as_str)
    }

    /// Whether the object is being deleted.
    fn is_terminating(&self) -> bool {
        self.metadata().deletion_timestamp.is_some()
    }

    /// Returns the finalizers.
    fn finalizers(&self) -> &[String] {
        self.metadata().finalizers.as_deref().unwrap_or_default()
    }

    /// Whether the object has a finalizer.
    fn has_finalizer(&self, finalizer: &str) -> bool {
        self.finalizers().iter().any(|each| each == finalizer)
    }

    /// Returns the owner reference of the controller.
    fn controller(&self) -> Option<&OwnerReference> {
        self.metadata()
            .owner_references
            .as_ref()?
            .iter()
            .find(|owner| owner.controller == Some(true))
    }

    /// Whether the owner with this UID is the controller.
    fn is_controlled_by(&self, uid: &str) -> bool {
        self.controller().is_some_and(|owner| owner.uid == uid)
    }
}

/// Metadata of an object of any kind. Garbage collection and namespace deletion need nothing else.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartialObjectMetadata {
    /// API version of the object, or `meta.k8s.io/v1`.
    pub api_version: String,
    /// Kind of the object, or `PartialObjectMetadata`.
    pub kind: String,
    /// Metadata of the object.
    pub metadata: ObjectMeta,
}

/// Type from `k8s-openapi` or `kube-derive`, for objects that can be read, written and cached.
pub trait TypedObject:
    Resource<DynamicType = (), Scope: 'static>
    + Object
    + serde::de::DeserializeOwned
    + Serialize
    + FromJson
    + ToJson
{
}

// === impl ObjectKey ===

impl ObjectKey {
    /// Returns the key of a namespaced object.
    pub fn new(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Returns the key of a cluster-scoped object.
    pub fn cluster(name: impl Into<Arc<str>>) -> Self {
        Self::new("", name)
    }

    /// Returns the key of the object with this metadata.
    pub fn of_meta(meta: &ObjectMeta) -> Self {
        Self::new(meta.namespace(), meta.name())
    }

    /// Returns the namespace; `None` for cluster-scoped objects.
    pub fn namespace_opt(&self) -> Option<&str> {
        (!self.namespace.is_empty()).then_some(&*self.namespace)
    }
}

// === impl Object ===

/// Implements [`Object`] for a type with the field `metadata`.
macro_rules! impl_object {
    ($type:ty) => {
        impl $crate::object::Object for $type {
            fn metadata(&self) -> &k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(
                &mut self,
            ) -> &mut k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

pub(crate) use impl_object;

impl Object for ObjectMeta {
    fn metadata(&self) -> &ObjectMeta {
        self
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        self
    }
}

// === impl PartialObjectMetadata ===

impl_object!(PartialObjectMetadata);

impl FromJson for PartialObjectMetadata {
    fn from_json(json: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(json)
    }
}

// === impl TypedObject ===

impl<K> TypedObject for K where
    K: Resource<DynamicType = (), Scope: 'static>
        + Object
        + serde::de::DeserializeOwned
        + Serialize
        + FromJson
        + ToJson
{
}

/// Returns the owner reference for a new object that `owner` controls. It blocks the owner's foreground deletion.
pub fn controller_reference<K: TypedObject>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: owner.name().to_owned(),
        uid: owner.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;

    use super::*;

    #[test]
    fn controller_reference_identifies_the_owner() {
        let owner = Deployment {
            metadata: ObjectMeta {
                name: Some("web".into()),
                uid: Some("u1".into()),
                ..ObjectMeta::default()
            },
            ..Deployment::default()
        };
        let meta = ObjectMeta {
            owner_references: Some(vec![controller_reference(&owner)]),
            ..ObjectMeta::default()
        };
        assert!(meta.is_controlled_by("u1"));
        assert!(!meta.is_controlled_by("u2"));
        assert_eq!(
            meta.controller().map(|owner| owner.api_version.as_str()),
            Some("apps/v1")
        );
    }
}
