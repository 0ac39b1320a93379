//! Definition of an API kind: one constant that says everything special about it.
//!
//! The constants are in [`crate::kinds`]. What a constant does not set behaves as for a plain object with a spec.

use jiff::Timestamp;
use serde_json::Value;

use crate::checks::ErrorList;
use crate::columns::Column;
use crate::json::JsonObject;
use crate::names;
use crate::quota_usage::QuotaUsage;

mod access;
mod subresource;
mod verb;

pub use access::{Access, DefaultRole};
pub use subresource::{Action, Subresource};
pub(crate) use subresource::{PROXY_VERBS, SCALE, STATUS, STATUS_ONLY, WORKLOAD_STATUS};
pub use verb::{ALL_VERBS, ResourceVerb};

/// An API kind.
#[derive(Debug)]
pub struct Kind {
    /// Group, version and names.
    pub names: Names,
    /// Whether objects live in a namespace.
    pub scope: ResourceScope,
    /// Supported verbs.
    pub verbs: &'static [ResourceVerb],
    /// Subresources, such as `status`.
    pub subresources: &'static [Subresource],
    /// Other versions in which the same objects are served.
    pub other_versions: &'static [ServedVersion],
    /// Default roles that may use the objects.
    pub access: Access,
    /// Values that must be unique across objects, if a write assigns any.
    pub allocation: Option<Allocation>,
    /// What a deletion waits for, besides finalizers.
    pub deletion: Deletion,
    /// What handles the requests, if objects are not stored.
    pub computed_by: Option<Action>,
    /// Whether no controller acts on objects yet. Creating one returns a warning.
    pub no_controller: bool,
    /// Warning for all requests, if the kind is deprecated.
    pub deprecation: Option<&'static str>,

    /// Sets the defaults that the schema cannot declare.
    pub set_defaults: fn(&mut JsonObject),
    /// Completes a new object, after its metadata was set. Its status has the zero values of the schema.
    pub prepare_for_create: fn(&mut JsonObject, &CreateContext<'_>),
    /// Restores the fields that an update cannot change, given the previous object. Metadata and status are already
    /// restored.
    pub prepare_for_update: fn(&mut JsonObject, &JsonObject),
    /// Sets times in the spec, given the previous object (null if there is none) and the current time.
    pub set_timestamps: fn(&mut JsonObject, &Value, &str),
    /// Returns why a name is invalid.
    pub check_name: fn(&str) -> Vec<String>,
    /// Checks a new or changed object.
    pub validate: fn(&Value, &mut ErrorList),
    /// Checks what only applies to new objects.
    pub validate_create: fn(&Value, &mut ErrorList),
    /// Checks a changed object against the previous one, such as immutable fields.
    pub validate_update: fn(&Value, &Value, &mut ErrorList),
    /// Returns warnings about a new object, besides those about its pod template.
    pub warnings_on_create: fn(&Value) -> Vec<String>,
    /// Whether an update without changes of the spec is accepted even if the spec has become invalid.
    pub accepts_unchanged_spec: bool,
    /// Whether new objects keep the status of the request.
    pub keeps_status: bool,
    /// What increments `metadata.generation`.
    pub generation: Generation,

    /// Whether a PUT creates an object that does not exist.
    pub create_on_update: bool,
    /// Whether a PUT requires a `resourceVersion`.
    pub requires_resource_version: bool,
    /// Whether any finalizer may lack a `/`, not only the standard ones.
    pub allows_unqualified_finalizers: bool,
    /// Whether objects are removed some time after their last change.
    pub expires: bool,
    /// Whether a deletion returns the object instead of a Status.
    pub returns_deleted: bool,
    /// Whether the dependents of a deleted object become orphans, if the request has no propagation policy.
    pub orphans_dependents: bool,
    /// Warning for a deletion without a propagation policy.
    pub propagation_warning: Option<&'static str>,

    /// Returns what `kubectl get` prints of an object at a time. All objects, including `null`, have the same columns.
    pub columns: fn(&Value, Timestamp) -> Vec<Column>,
    /// Conditions of a table row, by which clients can hide it.
    pub row_conditions: fn(&Value) -> Vec<Value>,
    /// How ResourceQuotas count objects.
    pub quota: QuotaUsage,
    /// Fields for field selectors, besides name and namespace.
    pub selectable_fields: &'static [SelectableField],
    /// Path of the pod template. Empty if objects have none.
    pub pod_template: &'static [&'static str],
}

/// Whether objects of a resource live in a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceScope {
    /// Names are unique in the cluster.
    Cluster,
    /// Names are unique in a namespace.
    Namespaced,
}

/// Group, version and names of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Names {
    /// API group, empty for the core group.
    pub group: &'static str,
    /// Version in which objects are stored.
    pub version: &'static str,
    /// Kind of an object.
    pub kind: &'static str,
    /// Plural name, used in URL paths.
    pub plural: &'static str,
    /// Short names for kubectl.
    pub short: &'static [&'static str],
    /// Categories for kubectl, such as `all`.
    pub categories: &'static [&'static str],
}

/// Another version of a kind, in which objects are served but not stored.
#[derive(Debug)]
pub struct ServedVersion {
    /// API group.
    pub group: &'static str,
    /// API version.
    pub version: &'static str,
    /// Converts an object to the version in which it is stored, except for its `apiVersion`.
    pub to_stored: fn(&mut JsonObject),
    /// Converts an object from the version in which it is stored, except for its `apiVersion`.
    pub from_stored: fn(&mut JsonObject),
}

/// Server-generated values for a new object.
#[derive(Clone, Debug)]
pub struct CreateContext<'a> {
    /// UID of the object.
    pub uid: &'a str,
    /// Current time, formatted by [`crate::time::format`].
    pub time: &'a str,
}

/// Changes that increment `metadata.generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generation {
    /// Objects have no generation.
    Absent,
    /// Changes of all fields except metadata and status.
    Content,
    /// Changes of content or annotations.
    ContentAndAnnotations,
    /// Changes of content or labels.
    ContentAndLabels,
    /// Changes of content. A new object has no generation.
    ContentFromZero,
    /// No change: the generation is always 1.
    Constant,
}

/// Values that must be unique across objects. The API server assigns and releases them in the transaction of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocation {
    /// Addresses and node ports of a Service.
    ServiceAddresses,
    /// Name of a node that has joined.
    NodeName,
    /// Names of custom resources.
    CustomResourceNames,
}

/// What a deletion waits for, besides finalizers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// Nothing.
    Immediate,
    /// The grace period of a pod.
    GracePeriod,
    /// The deletion of everything in a namespace.
    NamespaceContent,
    /// The deletion of all objects of a CRD.
    CustomObjects,
}

/// Field that field selectors can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelectableField {
    /// Name in selectors.
    pub name: &'static str,
    /// Path in a stored object.
    pub path: &'static str,
    /// Path of the field that counts if this one is missing.
    pub fallback: Option<&'static str>,
    /// Value that a missing field counts as.
    pub default: &'static str,
}

// === impl Names ===

impl Names {
    /// Returns the names of a kind in version `v1`, without short names and categories.
    pub(crate) const fn new(
        group: &'static str,
        kind: &'static str,
        plural: &'static str,
    ) -> Names {
        Names {
            group,
            version: "v1",
            kind,
            plural,
            short: &[],
            categories: &[],
        }
    }
}

// === impl Kind ===

impl Kind {
    /// Plain namespaced object.
    pub const NAMESPACED: Kind = Kind {
        names: Names::new("", "", ""),
        scope: ResourceScope::Namespaced,
        verbs: ALL_VERBS,
        subresources: &[],
        other_versions: &[],
        access: Access::RESTRICTED,
        allocation: None,
        deletion: Deletion::Immediate,
        computed_by: None,
        no_controller: false,
        deprecation: None,
        set_defaults: |_| {},
        prepare_for_create: |_, _| {},
        prepare_for_update: |_, _| {},
        set_timestamps: |_, _, _| {},
        check_name: names::dns1123_subdomain,
        validate: |_, _| {},
        validate_create: |_, _| {},
        validate_update: |_, _, _| {},
        warnings_on_create: |_| Vec::new(),
        accepts_unchanged_spec: false,
        keeps_status: false,
        generation: Generation::Content,
        create_on_update: false,
        requires_resource_version: false,
        allows_unqualified_finalizers: false,
        expires: false,
        returns_deleted: false,
        orphans_dependents: false,
        propagation_warning: None,
        columns: Column::name_and_creation,
        row_conditions: |_| Vec::new(),
        quota: QuotaUsage::Count,
        selectable_fields: &[],
        pod_template: &[],
    };

    /// Plain cluster-scoped object.
    pub const CLUSTER: Kind = Kind {
        scope: ResourceScope::Cluster,
        ..Kind::NAMESPACED
    };

    /// Cluster-scoped object that is not stored: the response to its creation is the result.
    pub const COMPUTED: Kind = Kind {
        verbs: &[ResourceVerb::Create],
        generation: Generation::Absent,
        quota: QuotaUsage::Uncounted,
        ..Kind::CLUSTER
    };

    /// Custom resource. Its CRD says the rest.
    pub const CUSTOM: Kind = Kind {
        requires_resource_version: true,
        allows_unqualified_finalizers: true,
        ..Kind::NAMESPACED
    };

    /// Returns a cluster-scoped kind in the category `api-extensions`, whose objects extend the API server.
    pub(crate) const fn api_extension(names: Names) -> Kind {
        Kind {
            names: Names {
                categories: &["api-extensions"],
                ..names
            },
            allows_unqualified_finalizers: true,
            requires_resource_version: true,
            ..Kind::CLUSTER
        }
    }

    /// Whether both are the same kind.
    pub fn is(&self, other: &Kind) -> bool {
        (self.names.kind, self.names.group) == (other.names.kind, other.names.group)
    }
}

// === impl SelectableField ===

impl SelectableField {
    /// Field with its path as name, which counts as empty if it is missing.
    pub(crate) const fn new(path: &'static str) -> SelectableField {
        SelectableField {
            name: path,
            path,
            fallback: None,
            default: "",
        }
    }
}
