//! VolumeZone: keeps pods in the zones and regions that the labels of their volumes name.

use api::component::storage::BETA_TOPOLOGY_LABELS;
use api_typed::object::Object;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;
use crate::selector::Labels;

static OTHER_ZONE: Rule = Rule::new(
    "VolumeZone",
    "node(s) had no available volume zone",
    ClusterEvents::NODE_LABELS.with(ClusterEvents::STORAGE),
);

/// Filter for pods whose volumes have zone or region labels.
pub(crate) struct VolumeZone;

/// Topology label of a volume.
pub(crate) struct Constraint<'a> {
    /// Key of the label on the volume, which can be a deprecated beta key.
    key: &'static str,
    /// Stable equivalent of `key`, which counts on nodes that lack `key`.
    stable_key: &'static str,
    /// Allowed values, separated by `__`.
    values: &'a str,
}

impl Plugin for VolumeZone {
    type Cached = ();
    type State<'a> = Vec<Constraint<'a>>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Vec<Constraint<'a>> {
        let storage = &cycle.cluster.storage;
        let mut constraints = Vec::new();
        for claim_use in &cycle.pod.claims {
            let claim = storage.claim(&claim_use.key);
            let Some(volume) = claim.and_then(|claim| storage.volume_of(claim)) else {
                continue;
            };

            for (beta_key, stable_key) in BETA_TOPOLOGY_LABELS {
                for key in [beta_key, stable_key] {
                    if let Some(values) = volume.object.label(key) {
                        constraints.push(Constraint {
                            key,
                            stable_key,
                            values,
                        });
                    }
                }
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
        let is_satisfied = constraints
            .iter()
            .all(|constraint| constraint.matches(labels));

        // Nodes without any topology label are accepted, because a cluster with one zone may not
        // set these labels.
        if !is_satisfied && has_topology_label(labels) {
            reject(&OTHER_ZONE.violated());
        }
    }
}

impl Constraint<'_> {
    fn matches(&self, labels: &Labels) -> bool {
        let Some(value) = labels.get(self.key).or_else(|| labels.get(self.stable_key)) else {
            return false;
        };
        self.values.split("__").any(|allowed| allowed == value)
    }
}

fn has_topology_label(labels: &Labels) -> bool {
    BETA_TOPOLOGY_LABELS
        .iter()
        .any(|(beta, stable)| labels.contains_key(*beta) || labels.contains_key(*stable))
}
