//! Resources of `metrics.k8s.io`: resource usage of nodes and pods.

use std::sync::LazyLock;

use api::kind::{Action, Kind};
use api::registry::{Resource, ResourceRegistry, ResourceScope, ResourceVerb};
use api::schema::TypeId;

/// API group of the resource metrics.
pub(crate) const GROUP: &str = "metrics.k8s.io";
/// Served versions, the preferred one first. They have the same fields.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

// Metrics are computed from the statistics of the nodes.
const NODE_METRICS: Kind = Kind { computed_by: Some(Action::NodeMetrics), ..Kind::COMPUTED };
const POD_METRICS: Kind = Kind { computed_by: Some(Action::PodMetrics), ..Kind::COMPUTED };

/// Returns the resources of the group. They have no schema, because clients never send such objects.
pub(crate) fn registry() -> &'static ResourceRegistry {
    static REGISTRY: LazyLock<ResourceRegistry> = LazyLock::new(|| {
        let mut registry = ResourceRegistry::default();
        let entries = [
            ("NodeMetrics", "nodes", ResourceScope::Cluster, &NODE_METRICS),
            ("PodMetrics", "pods", ResourceScope::Namespaced, &POD_METRICS),
        ];
        let entries = VERSIONS.into_iter().flat_map(|version| entries.map(|entry| (version, entry)));
        for (version, (kind, plural, scope, behavior)) in entries {
            registry.insert(Resource {
                group: GROUP.into(),
                version: version.into(),
                kind: kind.into(),
                list_kind: format!("{kind}List").into(),
                plural: plural.into(),
                singular: "".into(),
                short_names: Vec::new(),
                categories: Vec::new(),
                scope,
                verbs: vec![ResourceVerb::Get, ResourceVerb::List],
                subresources: Vec::new(),
                schema: TypeId::UNKNOWN,
                stored_as: None,
                behavior,
                deprecation: None,
                crd_version: None,
            });
        }
        registry
    });
    &REGISTRY
}
