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

/// Returns the resources of the groups. They have no schema, because clients never send such objects.
pub(crate) fn registry() -> &'static ResourceRegistry {
    static REGISTRY: LazyLock<ResourceRegistry> = LazyLock::new(|| {
        let mut registry = ResourceRegistry::default();
        let entries = [
            (
                "NodeMetrics",
                "nodes",
                ResourceScope::Cluster,
                &NODE_METRICS,
            ),
            (
                "PodMetrics",
                "pods",
                ResourceScope::Namespaced,
                &POD_METRICS,
            ),
        ];
        let metrics = VERSIONS
            .into_iter()
            .flat_map(|version| entries.map(|entry| (GROUP, version, entry)));
        let histories = Scope::ALL.map(|subject| {
            let (kind, plural) = subject.names();
            let scope = if subject == Scope::Node {
                ResourceScope::Cluster
            } else {
                ResourceScope::Namespaced
            };
            (
                history::GROUP,
                history::VERSION,
                (kind, plural, scope, &HISTORY),
            )
        });
        let errors = [
            ("RouteErrors", ERRORS_RESOURCE),
            ("RouteFailures", FAILURES_RESOURCE),
            ("RouteProbes", PROBES_RESOURCE),
        ]
        .map(|(kind, plural)| {
            (
                history::GROUP,
                history::VERSION,
                (kind, plural, ResourceScope::Namespaced, &HISTORY),
            )
        });
        for (group, version, (kind, plural, scope, behavior)) in
            metrics.chain(histories).chain(errors)
        {
            // One name can have several histories, such as those of a Job and a Deployment.
            let get = (behavior.computed_by != Some(Action::History)).then_some(ResourceVerb::Get);
            let verbs = get.into_iter().chain([ResourceVerb::List]).collect();
            let resource = Resource::new((group, version), kind, plural, behavior);
            registry.insert(Resource {
                singular: "".into(),
                scope,
                verbs,
                ..resource
            });
        }
        registry
    });
    &REGISTRY
}
