//! Keys, metadata, owners and resources of objects.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use api::url_encoding::encode_segment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::{Deserialize, Serialize};

use crate::json::{FromJson, ToJson};

/// Namespace and name, which identify an object within its resource. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Empty for cluster-scoped objects.
    pub namespace: Arc<str>,
    /// Name of the object.
    pub name: Arc<str>,
}

/// An object with metadata, typed or partial.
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
        self.metadata().resource_version.as_deref().unwrap_or_default()
    }

    /// Returns the value of a label.
    fn label(&self, key: &str) -> Option<&str> {
        self.metadata().labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the value of an annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata().annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// Whether the object is being deleted.
    fn is_terminating(&self) -> bool {
        self.metadata().deletion_timestamp.is_some()
    }

    /// Returns the owner reference of the controller.
    fn controller(&self) -> Option<&OwnerReference> {
        controller_of(self.metadata())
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

/// Type of `k8s-openapi` for objects that can be read, written and cached.
pub trait TypedObject:
    k8s_openapi::Resource<Scope: 'static>
    + k8s_openapi::Metadata<Ty = ObjectMeta>
    + serde::de::DeserializeOwned
    + Serialize
    + FromJson
    + ToJson
    + Send
    + Sync
    + 'static
{
}

/// Resource with its kind, as in the URLs of the API.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RestMapping {
    /// API group; empty for the core group.
    pub group: Cow<'static, str>,
    /// API version, for example `v1`.
    pub version: Cow<'static, str>,
    /// Kind, for example `Deployment`.
    pub kind: Cow<'static, str>,
    /// Plural name, for example `deployments`.
    pub plural: Cow<'static, str>,
    /// Whether the objects belong to namespaces.
    pub namespaced: bool,
}

/// Reference to an object of any resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectRef {
    /// Resource of the object.
    pub resource: RestMapping,
    /// Namespace and name.
    pub key: ObjectKey,
}

// === impl ObjectKey ===

impl ObjectKey {
    /// Returns the key of a namespaced object.
    pub fn new(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of a cluster-scoped object.
    pub fn cluster(name: impl Into<Arc<str>>) -> Self {
        Self::new("", name)
    }

    /// Returns the key of the object with this metadata.
    pub fn of_meta(meta: &ObjectMeta) -> Self {
        Self::new(meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
    }

    /// Returns the namespace; `None` for cluster-scoped objects.
    pub fn namespace_opt(&self) -> Option<&str> {
        (!self.namespace.is_empty()).then_some(&*self.namespace)
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace_opt() {
            Some(namespace) => write!(f, "{namespace}/{}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

// === impl Object ===

impl<K> Object for K
where
    K: k8s_openapi::Metadata<Ty = ObjectMeta> + Send + Sync + 'static,
{
    fn metadata(&self) -> &ObjectMeta {
        k8s_openapi::Metadata::metadata(self)
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        k8s_openapi::Metadata::metadata_mut(self)
    }
}

impl Object for PartialObjectMetadata {
    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

// === impl K ===

impl<K> TypedObject for K where
    K: k8s_openapi::Resource<Scope: 'static>
        + k8s_openapi::Metadata<Ty = ObjectMeta>
        + serde::de::DeserializeOwned
        + Serialize
        + FromJson
        + ToJson
        + Send
        + Sync
        + 'static
{
}

// === impl RestMapping ===

impl RestMapping {
    /// Returns the resource of a type.
    pub fn of<K: k8s_openapi::Resource<Scope: 'static>>() -> Self {
        Self {
            group: Cow::Borrowed(K::GROUP),
            version: Cow::Borrowed(K::VERSION),
            kind: Cow::Borrowed(K::KIND),
            plural: Cow::Borrowed(K::URL_PATH_SEGMENT),
            namespaced: std::any::TypeId::of::<K::Scope>()
                == std::any::TypeId::of::<k8s_openapi::NamespaceResourceScope>(),
        }
    }

    /// Returns whether this is the resource of a type, in any version.
    pub fn is<K: k8s_openapi::Resource>(&self) -> bool {
        self.group == K::GROUP && self.plural == K::URL_PATH_SEGMENT
    }

    /// Returns a resource that is known only at run time.
    pub fn new(
        group: impl Into<String>,
        version: impl Into<String>,
        kind: impl Into<String>,
        plural: impl Into<String>,
        namespaced: bool,
    ) -> Self {
        Self {
            group: Cow::Owned(group.into()),
            version: Cow::Owned(version.into()),
            kind: Cow::Owned(kind.into()),
            plural: Cow::Owned(plural.into()),
            namespaced,
        }
    }

    /// Returns group and version, for example `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the URL path of the collection in one namespace, or in all.
    pub fn collection_path(&self, namespace: Option<&str>) -> String {
        let mut path = String::with_capacity(96);
        if self.group.is_empty() {
            path.push_str("/api/");
        } else {
            path.push_str("/apis/");
            path.push_str(&self.group);
            path.push('/');
        }
        path.push_str(&self.version);
        if let Some(namespace) = namespace.filter(|namespace| self.namespaced && !namespace.is_empty()) {
            path.push_str("/namespaces/");
            path.extend(encode_segment(namespace));
        }
        path.push('/');
        path.push_str(&self.plural);
        path
    }

    /// Returns the URL path of an object or one of its subresources.
    pub fn object_path(&self, namespace: Option<&str>, name: &str, subresource: Option<&str>) -> String {
        let mut path = self.collection_path(namespace);
        path.push('/');
        path.extend(encode_segment(name));
        if let Some(subresource) = subresource {
            path.push('/');
            path.push_str(subresource);
        }
        path
    }
}

impl fmt::Display for RestMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.plural)?;
        if self.group.is_empty() { Ok(()) } else { write!(f, ".{}", self.group) }
    }
}

impl fmt::Debug for RestMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

// === impl ObjectRef ===

impl ObjectRef {
    /// Returns the reference to the object of a type with this key.
    pub fn of<K: TypedObject>(key: ObjectKey) -> Self {
        Self { resource: RestMapping::of::<K>(), key }
    }

    /// Returns the reference to `object`.
    pub fn to<K: TypedObject>(object: &K) -> Self {
        Self::of::<K>(Object::key(object))
    }

    /// Returns the URL path of the object or one of its subresources.
    pub fn path(&self, subresource: Option<&str>) -> String {
        self.resource.object_path(self.key.namespace_opt(), &self.key.name, subresource)
    }
}

/// Returns the owner reference of the controller.
pub fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.as_ref()?.iter().find(|owner| owner.controller == Some(true))
}

/// Whether the owner with this UID is the controller of the object with this metadata.
pub fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    controller_of(meta).is_some_and(|owner| owner.uid == uid)
}

/// Returns the owner reference for a new object that `owner` controls. It blocks the owner's foreground deletion.
pub fn controller_reference<K: TypedObject>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::API_VERSION.to_owned(),
        kind: K::KIND.to_owned(),
        name: Object::name(owner).to_owned(),
        uid: Object::uid(owner).to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::{Node, Pod};

    use super::*;

    #[test]
    fn url_paths_are_built_and_encoded() {
        assert_eq!(RestMapping::of::<Pod>().collection_path(None), "/api/v1/pods");
        assert_eq!(
            RestMapping::of::<Deployment>().object_path(Some("default"), "web", Some("status")),
            "/apis/apps/v1/namespaces/default/deployments/web/status"
        );
        assert_eq!(
            RestMapping::of::<Node>().object_path(Some("ignored"), "n 1/..", None),
            "/api/v1/nodes/n%201%2F.."
        );
    }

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
        assert!(is_controlled_by(&meta, "u1"));
        assert!(!is_controlled_by(&meta, "u2"));
        assert_eq!(controller_of(&meta).map(|owner| owner.api_version.as_str()), Some("apps/v1"));
    }
}
