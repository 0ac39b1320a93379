//! Identity of an object of any kind.

use api_typed::object::{Object, Resource};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::{Deserialize, Serialize};

use crate::shell::quote;

/// API group of the parts of a cluster that are no API objects, such as `server/a`.
const PART_GROUP: &str = "orlop.dev";
/// Kinds of these parts.
const PART_KINDS: [&str; 7] = [
    "Alerting",
    "Backup",
    "Cluster",
    "Component",
    "Key",
    "Server",
    "Upgrade",
];

/// Kind, namespace and name of an object, which need not exist. It is displayed as `deployment/web`.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[serde(default)]
#[display("{}/{name}", kind.to_lowercase())]
pub struct ObjectId {
    /// API group; empty for the core group.
    pub group: String,
    /// Kind, such as `Deployment`.
    pub kind: String,
    /// Namespace; empty for cluster-scoped objects.
    pub namespace: String,
    /// Name.
    pub name: String,
}

// === impl ObjectId ===

impl ObjectId {
    /// Returns the identity of an object whose kind has no type.
    pub fn new(group: &str, kind: &str, namespace: &str, name: &str) -> Self {
        Self {
            group: group.into(),
            kind: kind.into(),
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Returns the identity of an object.
    pub fn of<K: Resource<DynamicType = ()> + Object>(object: &K) -> Self {
        Self::named::<K>(Object::namespace(object), Object::name(object))
    }

    /// Returns the identity of the object with a name. `namespace` is empty for cluster-scoped kinds.
    pub fn named<K: Resource<DynamicType = ()>>(namespace: &str, name: &str) -> Self {
        Self::new(&K::group(&()), &K::kind(&()), namespace, name)
    }

    /// Returns the identity of a part of the cluster that is no API object.
    pub fn part(kind: &str, name: &str) -> Self {
        Self::new(PART_GROUP, kind, "", name)
    }

    /// Returns the part that a user means with a resource, such as `server` or `servers.orlop.dev`, and a name.
    pub fn parse_part(resource: &str, name: &str) -> Option<Self> {
        let resource = resource
            .strip_suffix(PART_GROUP)
            .and_then(|prefix| prefix.strip_suffix('.'))
            .unwrap_or(resource);
        let singular = resource.strip_suffix('s').unwrap_or(resource);
        PART_KINDS
            .iter()
            .find(|kind| kind.eq_ignore_ascii_case(singular))
            .map(|kind| Self::part(kind, name))
    }

    /// Returns the identity of an owner in the namespace of its dependent.
    pub fn of_owner(namespace: &str, owner: &OwnerReference) -> Self {
        let (group, _) = api::registry::split_api_version(&owner.api_version);
        Self::new(group, &owner.kind, namespace, &owner.name)
    }

    /// Whether the object is of a kind.
    pub fn is<K: Resource<DynamicType = ()>>(&self) -> bool {
        self.kind == K::kind(&()) && self.group == K::group(&())
    }

    /// Returns the arguments with which a command names the object: `deployment/web -n shop`.
    ///
    /// They are quoted for a shell: the names of roles, and those in references, can be any text.
    pub fn arguments(&self) -> String {
        // A kind must not become a flag, and a custom one must not be taken for a built-in one of the same name.
        let kind = self.kind.trim_start_matches('-').to_lowercase();
        let is_custom = self.group.contains('.') && !self.group.ends_with(".k8s.io");
        let resource = if is_custom {
            format!("{kind}.{}", self.group)
        } else {
            kind
        };
        let object = quote(&format!("{resource}/{}", self.name));
        if self.namespace.is_empty() {
            object
        } else {
            format!("{object} -n {}", quote(&self.namespace))
        }
    }
}

#[test]
fn arguments_name_one_object_and_nothing_else() {
    let arguments = |group, kind, name| ObjectId::new(group, kind, "shop", name).arguments();
    assert_eq!(
        arguments("apps", "Deployment", "web"),
        "deployment/web -n shop"
    );
    assert_eq!(
        arguments("", "Role", "a --all;$(id)"),
        "'role/a --all;$(id)' -n shop"
    );
    assert_eq!(arguments("", "--server=evil", "a"), "server=evil/a -n shop");
    assert_eq!(
        arguments("example.com", "Service", "web"),
        "service.example.com/web -n shop"
    );
}
