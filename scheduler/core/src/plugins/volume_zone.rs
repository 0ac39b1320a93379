//! VolumeZone: keeps pods in the zones and regions that the labels of their volumes name.

use api::component::storage::BETA_TOPOLOGY_LABELS;
use api_typed::object::Object;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;

static OTHER_ZONE: Rule = Rule::new(
    "VolumeZone",
    "node(s) had no available volume zone",
    ClusterEvents::NODE_LABELS.with(ClusterEvents::STORAGE),
);

/// The plugin.
pub(crate) struct VolumeZone;

/// Topology label of a volume.
pub(crate) struct Constraint<'a> {
    /// The label, and the one that counts on a node without it.
    keys: [&'static str; 2],
    /// Allowed values, separated by `__`.
    values: &'a str,
}

impl Plugin for VolumeZone {
    type Cached = ();
    type State<'a> = Vec<Constraint<'a>>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Vec<Constraint<'a>> {
        let storage = &cycle.cluster.storage;
        let mut constraints = Vec::new();
        for volume in cycle.pod.claims.iter().filter_map(|used| storage.volume_of(storage.claim(&used.key)?))
        {
            for keys in
                BETA_TOPOLOGY_LABELS.into_iter().flat_map(|(beta, stable)| [[beta, stable], [stable, stable]])
            {
                constraints.extend(volume.object.label(keys[0]).map(|values| Constraint { keys, values }));
            }
        }
        constraints
    }

    fn filter(
        constraints: &Vec<Constraint<'_>>,
        _: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let labels = &candidate.node.info.labels;
        let is_satisfied = |constraint: &Constraint| {
            let value = constraint.keys.iter().find_map(|key| labels.get(*key));
            value.is_some_and(|value| constraint.values.split("__").any(|allowed| allowed == value))
        };
        // The nodes of a cluster with one zone may have none of these labels.
        let has_topology = || {
            BETA_TOPOLOGY_LABELS
                .iter()
                .any(|(beta, stable)| labels.contains_key(*beta) || labels.contains_key(*stable))
        };
        if !constraints.iter().all(is_satisfied) && has_topology() {
            reject(&OTHER_ZONE.violated());
        }
    }
}
