//! Subresources of a kind, and the actions that handle requests for them.

use serde_json::Value;

use super::{Access, ResourceVerb};
use crate::checks::ErrorList;

/// Verbs of subresources that are part of the stored object.
const READ_WRITE: &[ResourceVerb] = &[ResourceVerb::Get, ResourceVerb::Patch, ResourceVerb::Update];

/// Verbs of subresources that forward HTTP requests.
pub(crate) const PROXY_VERBS: &[ResourceVerb] = &[
    ResourceVerb::Create,
    ResourceVerb::Delete,
    ResourceVerb::Get,
    ResourceVerb::Patch,
    ResourceVerb::Update,
];

/// Subresource of a kind, such as `status`.
#[derive(Debug)]
pub struct Subresource {
    /// Path segment.
    pub name: &'static str,
    /// Group, version and kind of request and response bodies. `None` if they are the object itself.
    pub body: Option<(&'static str, &'static str, &'static str)>,
    /// Supported verbs.
    pub verbs: &'static [ResourceVerb],
    /// What handles the requests.
    pub action: Action,
    /// Default roles that may use it, if they may use the kind.
    pub access: Access,
    /// Paths of fields that a write does not change. Its field manager does not own them.
    pub fixed_fields: &'static [&'static str],
    /// Restores what a write cannot change, given the previous object and the current time.
    pub prepare_for_update: fn(&mut Value, &Value, &str),
    /// Checks the object after a write, given the previous object.
    pub validate_update: fn(&Value, &Value, &mut ErrorList),
    /// Whether the checks of a status need the spec. Otherwise a patch of the status does not parse it.
    pub reads_spec: bool,
}

/// What handles requests for a subresource, or for a kind whose objects are not stored.
///
/// The API server matches it once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads and writes the status of an object.
    Status,
    /// Reads and writes another part of an object.
    ObjectPart,
    /// Reads and writes the number of replicas.
    Scale,
    /// Binds a pod to a node.
    Binding,
    /// Deletes a pod if its disruption budgets allow it.
    Eviction,
    /// Issues a token for a service account.
    Token,
    /// Removes finalizers of a namespace.
    Finalize,
    /// Streams the log of a container.
    Log,
    /// Runs a command in a container.
    Exec,
    /// Connects to the streams of a container.
    Attach,
    /// Forwards connections to ports of a pod.
    PortForward,
    /// Forwards an HTTP request to a pod.
    PodProxy,
    /// Forwards an HTTP request to an endpoint of a service.
    ServiceProxy,
    /// Forwards an HTTP request to a node.
    NodeProxy,
    /// Reports the health of the control plane.
    ComponentStatus,
    /// Reports the resource usage of nodes.
    NodeMetrics,
    /// Reports the resource usage of pods.
    PodMetrics,
    /// Explains why an object does not work.
    Explanation,
    /// Reports the usage of the last day.
    History,
    /// Simulates a change.
    Simulation,
    /// Returns the user of the request.
    SelfSubjectReview,
    /// Checks a token.
    TokenReview,
    /// Returns the permissions of the user.
    SelfSubjectRulesReview,
    /// Checks a permission of the user.
    SelfSubjectAccessReview,
    /// Checks a permission of any user in one namespace.
    LocalSubjectAccessReview,
    /// Checks a permission of any user.
    SubjectAccessReview,
}

/// Fields that a write of the status does not change.
const FIXED_BY_STATUS: &[&str] = &[
    "spec",
    "metadata.ownerReferences",
    "metadata.finalizers",
    "metadata.deletionTimestamp",
];

/// `status` of an object.
pub(crate) const STATUS: Subresource = Subresource {
    action: Action::Status,
    access: Access::VIEW,
    fixed_fields: FIXED_BY_STATUS,
    ..Subresource::part("status")
};

/// `status` of a workload in the group `apps`: a write does not change the labels either.
pub(crate) const WORKLOAD_STATUS: Subresource = Subresource {
    fixed_fields: &[
        "spec",
        "metadata.ownerReferences",
        "metadata.finalizers",
        "metadata.deletionTimestamp",
        "metadata.labels",
    ],
    ..STATUS
};

/// `status` of a kind whose metadata a write of the status cannot change (`ResetObjectMetaForStatus` in Kubernetes).
pub(crate) const STATUS_ONLY: Subresource = Subresource {
    fixed_fields: &[
        "spec",
        "metadata.ownerReferences",
        "metadata.finalizers",
        "metadata.deletionTimestamp",
        "metadata.labels",
        "metadata.annotations",
    ],
    ..STATUS
};

/// `scale` of a workload: the number of replicas.
pub(crate) const SCALE: Subresource = Subresource {
    body: Some(("autoscaling", "v1", "Scale")),
    action: Action::Scale,
    access: Access::EDIT,
    ..Subresource::part("scale")
};

// === impl Subresource ===

impl Subresource {
    /// Part of the stored object that can be read and written.
    pub(crate) const fn part(name: &'static str) -> Subresource {
        Subresource {
            name,
            body: None,
            verbs: READ_WRITE,
            action: Action::ObjectPart,
            access: Access::RESTRICTED,
            fixed_fields: &[],
            prepare_for_update: |_, _, _| {},
            validate_update: |_, _, _| {},
            reads_spec: false,
        }
    }

    /// Operation on an object, with bodies of another kind in version `v1`.
    pub(crate) const fn operation(
        name: &'static str,
        (group, kind): (&'static str, &'static str),
        verbs: &'static [ResourceVerb],
        action: Action,
    ) -> Subresource {
        Subresource {
            body: Some((group, "v1", kind)),
            verbs,
            action,
            access: Access::SENSITIVE,
            ..Subresource::part(name)
        }
    }
}

// === impl Action ===

impl Action {
    /// Whether the request becomes a stream to a node, whose content type the backend selects.
    pub fn is_stream(self) -> bool {
        self == Action::Log || self.is_connection()
    }

    /// Whether the request opens a connection to a container, pod, service or node.
    pub fn is_connection(self) -> bool {
        matches!(self, Action::Exec | Action::Attach | Action::PortForward) || self.is_proxy()
    }

    /// Whether the request is forwarded to another HTTP server.
    pub fn is_proxy(self) -> bool {
        matches!(
            self,
            Action::PodProxy | Action::ServiceProxy | Action::NodeProxy
        )
    }
}
