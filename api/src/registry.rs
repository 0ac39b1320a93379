//! Registry of all API resources: names, scope, verbs, subresources and schema.
//!
//! Each built-in kind is a constant in [`crate::kinds`]. CRDs add entries at run time.

use std::sync::Arc;
use std::{borrow::Cow, cmp::Ordering, sync::LazyLock};

use crate::kind::{self, Kind, ServedVersion};
use crate::schema::{self, CowStr, Schemas, TypeId};

mod builtin;
mod crd_version;

pub use crate::kind::{ResourceScope, ResourceVerb};
pub use crd_version::{CrdVersion, PrinterColumn, ScalePaths};

/// Subresource, such as `status`.
#[derive(Clone, Debug)]
pub struct Subresource {
    /// Path segment.
    pub name: CowStr,
    /// API group of its kind.
    pub group: CowStr,
    /// API version of its kind.
    pub version: CowStr,
    /// Kind of request and response bodies.
    pub kind: CowStr,
    /// Supported verbs.
    pub verbs: Vec<ResourceVerb>,
    /// Schema of its kind. `None` for kinds that are never sent as a body, such as `PodExecOptions`.
    pub schema: Option<TypeId>,
    /// What handles the requests, and rules for writes.
    pub behavior: &'static kind::Subresource,
}

/// API resource in one version.
#[derive(Clone, Debug)]
pub struct Resource {
    /// API group, empty for the core group.
    pub group: CowStr,
    /// API version.
    pub version: CowStr,
    /// Kind of an object.
    pub kind: CowStr,
    /// Kind of a list.
    pub list_kind: CowStr,
    /// Plural name, used in URL paths.
    pub plural: CowStr,
    /// Singular name.
    pub singular: CowStr,
    /// Short names for kubectl.
    pub short_names: Vec<CowStr>,
    /// Categories for kubectl, such as `all`.
    pub categories: Vec<CowStr>,
    /// Whether objects belong to a namespace.
    pub scope: ResourceScope,
    /// Supported verbs.
    pub verbs: Vec<ResourceVerb>,
    /// Subresources.
    pub subresources: Vec<Subresource>,
    /// Schema of an object.
    pub schema: TypeId,
    /// Storage group and version, if different from `group` and `version`.
    pub stored_as: Option<(CowStr, CowStr)>,
    /// Everything that is special about the kind. All custom resources share [`Kind::CUSTOM`].
    pub behavior: &'static Kind,
    /// Warning for all requests, if the resource is deprecated.
    pub deprecation: Option<CowStr>,
    /// CRD version, if this is a custom resource.
    pub crd_version: Option<Arc<CrdVersion>>,
}

/// API group with its versions, for discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiGroup {
    /// Name, empty for the core group.
    pub name: CowStr,
    /// Versions, preferred version first.
    pub versions: Vec<CowStr>,
}

/// All API resources, with indexes.
#[derive(Clone, Debug, Default)]
pub struct ResourceRegistry {
    resources: Vec<Resource>,
    /// Indexes in `resources`, sorted by group, version and plural, in the [`index_order`].
    by_plural: Vec<usize>,
    /// Indexes in `resources`, sorted by group, version and kind, in the [`index_order`].
    by_kind: Vec<usize>,
    groups: Vec<ApiGroup>,
}

// === impl Resource ===

impl Resource {
    /// Creates a cluster-scoped resource without a schema and subresources, with the verbs of `behavior`.
    pub fn new(
        (group, version): (&'static str, &'static str),
        kind: &'static str,
        plural: &'static str,
        behavior: &'static Kind,
    ) -> Resource {
        Resource {
            group: group.into(),
            version: version.into(),
            kind: kind.into(),
            list_kind: format!("{kind}List").into(),
            plural: plural.into(),
            singular: kind.to_ascii_lowercase().into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            scope: ResourceScope::Cluster,
            verbs: behavior.verbs.to_vec(),
            subresources: Vec::new(),
            schema: TypeId::UNKNOWN,
            stored_as: None,
            behavior,
            deprecation: None,
            crd_version: None,
        }
    }

    /// Returns the `apiVersion`, such as `apps/v1`, or `v1` for the core group.
    pub fn api_version(&self) -> Cow<'_, str> {
        api_version(&self.group, &self.version)
    }

    /// Returns the resource name for error messages, such as `deployments.apps`, or `pods` for the core group.
    pub fn qualified_plural(&self) -> Cow<'_, str> {
        if self.group.is_empty() {
            Cow::Borrowed(&self.plural)
        } else {
            Cow::Owned(format!("{}.{}", self.plural, self.group))
        }
    }

    /// Returns the subresource with a name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources
            .iter()
            .find(|subresource| subresource.name == name)
    }

    /// Whether the resource has a status subresource.
    pub fn has_status(&self) -> bool {
        self.subresource("status").is_some()
    }

    /// Whether objects belong to a namespace.
    pub fn namespaced(&self) -> bool {
        self.scope == ResourceScope::Namespaced
    }

    /// Returns the API group in which objects are stored.
    pub fn storage_group(&self) -> &str {
        self.stored_as
            .as_ref()
            .map_or(&self.group, |(group, _)| group)
    }

    /// Whether objects are stored. False for kinds such as SubjectAccessReview.
    pub fn is_stored(&self) -> bool {
        self.behavior.computed_by.is_none()
    }

    /// Returns the conversion of a built-in resource that is not stored in its own version.
    pub fn served_version(&self) -> Option<&'static ServedVersion> {
        let mut versions = self.behavior.other_versions.iter();
        versions.find(|other| (other.group, other.version) == (&*self.group, &*self.version))
    }

    /// Returns the schemas that contain its type.
    pub fn schemas(&self) -> &Schemas {
        self.crd_version
            .as_ref()
            .map_or_else(|| schema::builtin(), |version| version.schemas())
    }

    /// Whether this is the built-in resource of that group and plural.
    pub fn is(&self, group: &str, plural: &str) -> bool {
        self.group == group && self.plural == plural
    }
}

/// Returns an `apiVersion`, such as `apps/v1`, or `v1` for the core group.
pub fn api_version<'a>(group: &str, version: &'a str) -> Cow<'a, str> {
    if group.is_empty() {
        Cow::Borrowed(version)
    } else {
        Cow::Owned(format!("{group}/{version}"))
    }
}

/// Compares versions by preference: stable, beta, alpha, each from new to old. Other names come last, in alphabetical
/// order.
pub fn compare_kube_versions(a: &str, b: &str) -> Ordering {
    match (version_rank(a), version_rank(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}

/// Parses a version such as `v1`, `v1beta2` or `v1alpha1` to (stability, major, minor).
fn version_rank(version: &str) -> Option<(u8, u64, u64)> {
    let rest = version.strip_prefix('v')?;
    let end = rest
        .find(|letter: char| !letter.is_ascii_digit())
        .unwrap_or(rest.len());
    let (major, rest) = rest.split_at(end);
    let (stability, minor) = match rest {
        "" => (2, "0"),
        rest => match (rest.strip_prefix("beta"), rest.strip_prefix("alpha")) {
            (Some(minor), _) => (1, minor),
            (_, Some(minor)) => (0, minor),
            _ => return None,
        },
    };
    Some((stability, major.parse().ok()?, minor.parse().ok()?))
}

/// Splits an `apiVersion` into group and version.
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

// === impl ResourceRegistry ===

impl ResourceRegistry {
    /// Returns the registry of built-in resources.
    pub fn builtin() -> &'static ResourceRegistry {
        static BUILTIN: LazyLock<ResourceRegistry> = LazyLock::new(|| {
            let mut registry = ResourceRegistry::default();
            for resource in builtin::resources() {
                registry.insert(resource);
            }
            registry
        });
        &BUILTIN
    }

    /// Adds a resource, or replaces the one with the same group, version and plural.
    pub fn insert(&mut self, resource: Resource) {
        match self
            .groups
            .iter_mut()
            .find(|group| group.name == resource.group)
        {
            Some(group) if group.versions.contains(&resource.version) => {}
            Some(group) => group.versions.push(resource.version.clone()),
            None => self.groups.push(ApiGroup {
                name: resource.group.clone(),
                versions: vec![resource.version.clone()],
            }),
        }
        match self.find_index(
            &self.by_plural,
            by_plural,
            (&resource.group, &resource.version, &resource.plural),
        ) {
            Some(at) => self.resources[at] = resource,
            None => self.resources.push(resource),
        }
        let resources = &self.resources;
        for (index, key) in [
            (&mut self.by_plural, by_plural as IndexKeyFn),
            (&mut self.by_kind, by_kind),
        ] {
            *index = (0..resources.len()).collect();
            index.sort_by(|a, b| index_order(key(&resources[*a]), key(&resources[*b])));
        }
    }

    fn find_index(
        &self,
        index: &[usize],
        key: IndexKeyFn,
        searched: (&str, &str, &str),
    ) -> Option<usize> {
        let position = index
            .binary_search_by(|at| index_order(key(&self.resources[*at]), searched))
            .ok()?;
        index.get(position).copied()
    }

    /// Returns the resource with a group, version and plural.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        let at = self.find_index(&self.by_plural, by_plural, (group, version, plural))?;
        self.resources.get(at)
    }

    /// Returns the resource with a group, version and kind.
    pub fn by_kind(&self, group: &str, version: &str, kind: &str) -> Option<&Resource> {
        let at = self.find_index(&self.by_kind, by_kind, (group, version, kind))?;
        self.resources.get(at)
    }

    /// Returns the resource with an object's `apiVersion` and `kind`.
    pub fn by_type(&self, api_version: &str, kind: &str) -> Option<&Resource> {
        let (group, version) = split_api_version(api_version);
        self.by_kind(group, version, kind)
    }

    /// Returns the resource for the storage version of a resource.
    pub fn storage_of<'a>(&'a self, resource: &'a Resource) -> &'a Resource {
        match &resource.stored_as {
            Some((group, version)) => self
                .resource(group, version, &resource.plural)
                .unwrap_or(resource),
            None => resource,
        }
    }

    /// Returns all resources, in the order of registration.
    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.resources.iter()
    }

    /// Returns the resources of a group and version.
    pub fn of_version<'a>(
        &'a self,
        group: &'a str,
        version: &'a str,
    ) -> impl Iterator<Item = &'a Resource> + 'a {
        self.resources
            .iter()
            .filter(move |resource| resource.group == group && resource.version == version)
    }

    /// Returns the API groups in discovery order, core group first.
    pub fn groups(&self) -> &[ApiGroup] {
        &self.groups
    }

    /// Returns the API group with a name.
    pub fn group(&self, name: &str) -> Option<&ApiGroup> {
        self.groups.iter().find(|group| group.name == name)
    }
}

/// Returns the sort key of an index.
type IndexKeyFn = fn(&Resource) -> (&str, &str, &str);

/// Compares two keys of an index. The length of the name decides most comparisons, and is the fastest to compare.
fn index_order(a: (&str, &str, &str), b: (&str, &str, &str)) -> Ordering {
    (a.2.len(), a.2, a.0, a.1).cmp(&(b.2.len(), b.2, b.0, b.1))
}

fn by_plural(resource: &Resource) -> (&str, &str, &str) {
    (&resource.group, &resource.version, &resource.plural)
}

fn by_kind(resource: &Resource) -> (&str, &str, &str) {
    (&resource.group, &resource.version, &resource.kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_resources_by_plural_and_kind() {
        let registry = ResourceRegistry::builtin();
        let deployments = registry
            .resource("apps", "v1", "deployments")
            .expect("deployments");
        assert_eq!(deployments.kind, "Deployment");
        assert_eq!(deployments.api_version(), "apps/v1");
        assert_eq!(deployments.qualified_plural(), "deployments.apps");
        assert!(deployments.has_status());
        assert_eq!(
            registry.by_type("v1", "Pod").map(|pod| &*pod.plural),
            Some("pods")
        );
        assert!(registry.resource("apps", "v1", "pods").is_none());
    }

    #[test]
    fn events_are_stored_in_core_group() {
        let events = ResourceRegistry::builtin()
            .resource("events.k8s.io", "v1", "events")
            .expect("events");
        assert_eq!(events.storage_group(), "");
    }

    #[test]
    fn adds_resources_at_run_time() {
        let mut registry = ResourceRegistry::builtin().clone();
        let pods = registry.resource("", "v1", "pods").expect("pods").clone();
        let count = registry.resources().count();
        let versions = registry.groups().len();
        let widgets = Resource {
            group: "example.com".into(),
            kind: "Widget".into(),
            plural: "widgets".into(),
            ..pods
        };
        registry.insert(widgets.clone());
        registry.insert(widgets);
        assert_eq!(
            (registry.resources().count(), registry.groups().len()),
            (count + 1, versions + 1)
        );
        assert!(registry.by_kind("example.com", "v1", "Widget").is_some());
        assert!(registry.resource("", "v1", "pods").is_some());
    }

    #[test]
    fn prefers_stable_and_newer_versions() {
        let mut versions = [
            "v1alpha1",
            "foo10",
            "v1",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "v10",
            "foo1",
            "v2",
            "v11beta2",
        ];
        versions.sort_by(|a, b| compare_kube_versions(a, b));
        let expected = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "v1alpha1",
            "foo1",
            "foo10",
        ];
        assert_eq!(versions, expected);
    }

    #[test]
    fn core_group_comes_first() {
        assert_eq!(ResourceRegistry::builtin().groups()[0].name, "");
    }
}
