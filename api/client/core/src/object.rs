//! References to resources and objects, and their URL paths.

use std::borrow::Cow;

use api::url_encoding::encode_segment;
use api_typed::object::{ObjectKey, Resource, TypedObject};

/// Resource with its kind, as in the URLs of the API.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug, derive_more::Display)]
#[debug("{self}")]
#[display("{plural}{}{group}", if group.is_empty() { "" } else { "." })]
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

// === impl RestMapping ===

impl RestMapping {
    /// Returns the resource of a type.
    pub fn of<K: Resource<DynamicType = (), Scope: 'static>>() -> Self {
        Self {
            group: K::group(&()),
            version: K::version(&()),
            kind: K::kind(&()),
            plural: K::plural(&()),
            namespaced: std::any::TypeId::of::<K::Scope>()
                == std::any::TypeId::of::<k8s_openapi::NamespaceResourceScope>(),
        }
    }

    /// Returns whether this is the resource of a type, in any version.
    pub fn is<K: Resource<DynamicType = ()>>(&self) -> bool {
        self.group == K::group(&()) && self.plural == K::plural(&())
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
        let root = if self.group.is_empty() { "api" } else { "apis" };
        let mut path = format!("/{root}/{}", self.api_version());
        if let Some(namespace) =
            namespace.filter(|namespace| self.namespaced && !namespace.is_empty())
        {
            path.push_str("/namespaces/");
            path.extend(encode_segment(namespace));
        }
        path.push('/');
        path.push_str(&self.plural);
        path
    }

    /// Returns the URL path of an object or one of its subresources.
    pub fn object_path(
        &self,
        namespace: Option<&str>,
        name: &str,
        subresource: Option<&str>,
    ) -> String {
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

// === impl ObjectRef ===

impl ObjectRef {
    /// Returns the reference to the object of a type with this key.
    pub fn of<K: TypedObject>(key: ObjectKey) -> Self {
        Self {
            resource: RestMapping::of::<K>(),
            key,
        }
    }

    /// Returns the reference to `object`.
    pub fn to<K: TypedObject>(object: &K) -> Self {
        Self::of::<K>(object.key())
    }

    /// Returns the URL path of the object or one of its subresources.
    pub fn path(&self, subresource: Option<&str>) -> String {
        self.resource
            .object_path(self.key.namespace_opt(), &self.key.name, subresource)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::{Node, Pod};

    use super::*;

    #[test]
    fn url_paths_are_built_and_encoded() {
        assert_eq!(
            RestMapping::of::<Pod>().collection_path(None),
            "/api/v1/pods"
        );
        assert_eq!(
            RestMapping::of::<Deployment>().object_path(Some("default"), "web", Some("status")),
            "/apis/apps/v1/namespaces/default/deployments/web/status"
        );
        assert_eq!(
            RestMapping::of::<Node>().object_path(Some("ignored"), "n 1/..", None),
            "/api/v1/nodes/n%201%2F.."
        );
    }
}
