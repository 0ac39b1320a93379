//! Chooses nodes for the volumes of lost nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api_typed::local_volume::{Space, node_of};
use api_typed::node::{is_node_ready, taints};
use api_typed::object::Object as _;
use api_typed::storage;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};

/// Annotation of a PersistentVolume while it is restored: the node that was chosen. All volumes get
/// it before the first is assigned, so that a repeated command keeps them together.
pub const RESTORING_TO: &str = "backup.orlop.dev/restoring-to";

/// Returns a ready node for each volume of a lost node, by the names of the volumes.
///
/// The volumes of a namespace that shared a node stay together, because a present or future pod may
/// need all of them. Volumes that were on different nodes stay apart if there is room, because they
/// may be replicas of each other.
pub fn choose(
    volumes: &[PersistentVolume],
    nodes: &[Node],
    is_lost: &dyn Fn(&str) -> bool,
) -> BTreeMap<String, String> {
    // Group the volumes by node and namespace. Each group is placed as a whole.
    let mut groups = BTreeMap::<_, Vec<&PersistentVolume>>::new();
    for volume in volumes {
        let Some(node) = node_of(volume) else {
            continue;
        };
        let namespace = storage::claim_key(volume).map(|key| key.namespace);
        groups
            .entry((node.to_owned(), namespace))
            .or_default()
            .push(volume);
    }
    let mut occupied: BTreeSet<_> = groups.keys().cloned().collect();

    // Place the largest groups first, while the nodes have the most room.
    let mut lost: Vec<_> = groups
        .into_iter()
        .filter(|((node, _), _)| is_lost(node))
        .collect();
    lost.sort_by_key(|(_, group)| Reverse(total_capacity(group)));

    let mut ready_nodes = Vec::new();
    for node in nodes.iter().filter(|node| is_node_ready(node)) {
        let available_bytes = Space::of(node).map_or(0, |space| space.available_bytes);
        ready_nodes.push((node, i128::from(available_bytes)));
    }

    let mut chosen = BTreeMap::new();
    for ((_, namespace), group) in lost {
        let best = ready_nodes.iter_mut().max_by_key(|(node, room)| {
            let was_chosen = group
                .iter()
                .any(|volume| volume.annotation(RESTORING_TO) == Some(node.name()));
            let is_apart = !occupied.contains(&(node.name().to_owned(), namespace.clone()));
            // The criteria are in the order of their importance.
            (
                was_chosen,
                taints(node).is_empty(),
                *room >= total_capacity(&group),
                is_apart,
                *room,
            )
        });
        let Some((node, room)) = best else { break };

        *room -= total_capacity(&group);
        occupied.insert((node.name().to_owned(), namespace));
        for volume in group {
            chosen.insert(volume.name().to_owned(), node.name().to_owned());
        }
    }
    chosen
}

/// Returns the space that volumes take when they are full.
fn total_capacity(volumes: &[&PersistentVolume]) -> i128 {
    volumes
        .iter()
        .map(|volume| i128::from(storage::capacity_bytes(volume)))
        .sum()
}

#[cfg(test)]
mod tests {
    use api_typed::local_volume::{DRIVER, SPACE};
    use serde_json::{from_value, json};

    use super::*;

    /// Returns the new nodes of volumes `NAME NAMESPACE NODE BYTES CHOSEN`. The node x has 100
    /// bytes, and y 90.
    fn check(volumes: &[&str]) -> String {
        let volume = |text: &&str| -> PersistentVolume {
            let words = Vec::from_iter(text.split(' '));
            let annotations =
                json!({"pv.kubernetes.io/provisioned-by": DRIVER, RESTORING_TO: words[4]});
            let csi = json!({"driver": DRIVER, "volumeHandle": words[0], "volumeAttributes": {"node": words[2]}});
            let claim = json!({"namespace": words[1], "name": words[0]});
            let spec = json!({"csi": csi, "capacity": {"storage": words[3]}, "claimRef": claim});
            from_value(
                json!({"metadata": {"name": words[0], "annotations": annotations}, "spec": spec}),
            )
            .unwrap()
        };
        let nodes = [("x", 100), ("y", 90)].map(|(name, bytes)| -> Node {
            let space = json!({"capacityBytes": bytes, "availableBytes": bytes}).to_string();
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            from_value(json!({"metadata": {"name": name, "annotations": {SPACE: space}}, "status": status}))
                .unwrap()
        });

        let volumes = Vec::from_iter(volumes.iter().map(volume));
        choose(&volumes, &nodes, &|node| node.starts_with("lost"))
            .into_values()
            .collect()
    }

    #[test]
    fn volumes_stay_together_and_apart_as_they_were_if_there_is_room() {
        assert_eq!(
            check(&["a shop lost 30 -", "b shop lost 30 -", "c blog lost 50 -"]),
            "xxy"
        );
        assert_eq!(check(&["a shop lost-1 2 -", "b shop lost-2 1 -"]), "xy");
        assert_eq!(check(&["a shop x 1 -", "b shop lost 1 -"]), "y");
        assert_eq!(check(&["a shop x 1 -", "b shop lost 95 -"]), "x");
        assert_eq!(check(&["a shop lost 1 y", "b shop lost 1 -"]), "yy");
    }
}
