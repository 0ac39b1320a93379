//! Resources of `metrics.k8s.io` and `history.orlop.dev`: usage that the nodes measure.

use std::sync::LazyLock;

use api::history::{self, Scope};
use api::kind::{Action, Kind};
use api::registry::{Resource, ResourceRegistry, ResourceScope, ResourceVerb};
use gateway_core::error_counts::{ERRORS_RESOURCE, FAILURES_RESOURCE, PROBES_RESOURCE};

/// API group of the resource metrics.
pub(crate) const GROUP: &str = "metrics.k8s.io";
/// Served versions, the preferred one first. They have the same fields.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

// Metrics are computed from the statistics of the nodes.
const NODE_METRICS: Kind = Kind {
    computed_by: Some(Action::NodeMetrics),
    ..Kind::COMPUTED
};
const POD_METRICS: Kind = Kind {
    computed_by: Some(Action::PodMetrics),
    ..Kind::COMPUTED
};
const HISTORY: Kind = Kind {
    computed_by: Some(Action::History),
    ..Kind::COMPUTED
};

/// Returns the resources of the groups. They have no schema, because clients never send such
/// objects.
pub(crate) fn registry() -> &'static ResourceRegistry {
    static REGISTRY: LazyLock<ResourceRegistry> = LazyLock::new(build_registry);
    &REGISTRY
}

fn build_registry() -> ResourceRegistry {
    use ResourceScope::{Cluster, Namespaced};

    let mut registry = ResourceRegistry::default();
    for version in VERSIONS {
        for (kind, plural, scope, behavior) in [
            ("NodeMetrics", "nodes", Cluster, &NODE_METRICS),
            ("PodMetrics", "pods", Namespaced, &POD_METRICS),
        ] {
            registry.insert(Resource {
                singular: "".into(),
                scope,
                verbs: vec![ResourceVerb::Get, ResourceVerb::List],
                ..Resource::new((GROUP, version), kind, plural, behavior)
            });
        }
    }

    for subject in Scope::ALL {
        let (kind, plural) = subject.names();
        let scope = if subject == Scope::Node {
            Cluster
        } else {
            Namespaced
        };
        registry.insert(history_resource(kind, plural, scope));
    }

    for (kind, plural) in [
        ("RouteErrors", ERRORS_RESOURCE),
        ("RouteFailures", FAILURES_RESOURCE),
        ("RouteProbes", PROBES_RESOURCE),
    ] {
        registry.insert(history_resource(kind, plural, Namespaced));
    }
    registry
}

fn history_resource(kind: &'static str, plural: &'static str, scope: ResourceScope) -> Resource {
    Resource {
        singular: "".into(),
        scope,
        // There is no `get`, because names are not unique: a Job and a Deployment can share a name.
        verbs: vec![ResourceVerb::List],
        ..Resource::new((history::GROUP, history::VERSION), kind, plural, &HISTORY)
    }
}
