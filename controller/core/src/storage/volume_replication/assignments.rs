//! Copies the stored records to the Nodes that they name, and cleans up on other Nodes.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::load_balancer::internal_ips;
use api_typed::local_volume::encode;
use api_typed::object::Object as _;
use api_typed::replication::{
    ASSIGNMENT_PREFIX, Assignment, ClaimReference, File, LEAVING, REPORT_PREFIX, Record, Report,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::{Map, Value, json};

use super::nodes::Nodes;
use super::volume::Volume;
use crate::framework::cache::Key;
use crate::framework::plan::{
    LiveRead, LiveReadResult, LiveReadResults, PlannedWrite, merge_patch_at_revision,
};
use crate::framework::write::ObjectRef;
use crate::storage::binding::claim_of;

/// Maximum number of images in an assignment.
const MAX_IMAGES: usize = 6;
/// Maximum length of the name of such an image.
const MAX_IMAGE_LENGTH: usize = 200;

/// Merge patches for the annotations of Nodes, by the name of the node.
#[derive(Default)]
struct AnnotationPatches(BTreeMap<String, Map<String, Value>>);

impl AnnotationPatches {
    /// Sets an annotation, unless the node already has this value. `Value::Null` removes it.
    fn set(&mut self, node: &Node, key: String, value: Value) {
        if node.annotation(&key) != value.as_str() {
            self.0
                .entry(node.name().to_owned())
                .or_default()
                .insert(key, value);
        }
    }
}

/// Returns the assignments and reports of a node, each with the name of its volume.
pub(super) fn annotations(node: &Node) -> impl Iterator<Item = (&str, &String)> {
    node.metadata
        .annotations
        .iter()
        .flatten()
        .filter_map(|(key, value)| {
            let volume = key
                .strip_prefix(ASSIGNMENT_PREFIX)
                .or_else(|| key.strip_prefix(REPORT_PREFIX))?;
            Some((volume, value))
        })
}

/// Returns the patches of Nodes, or the live reads that must come first. `assigned` are the nodes
/// with annotations.
pub(super) fn writes(
    volumes: &[Volume],
    assigned: &BTreeSet<Key>,
    nodes: &mut Nodes,
    results: &LiveReadResults,
) -> Result<Vec<PlannedWrite>, Vec<LiveRead>> {
    let mut patches = AnnotationPatches::default();
    copy_records(volumes, nodes, &mut patches);
    let live_reads = clean_up_nodes(volumes, assigned, nodes, results, &mut patches);
    if !live_reads.is_empty() {
        return Err(live_reads.into_iter().collect());
    }

    let mut writes = Vec::new();
    for (name, annotations) in patches.0 {
        if let Some(node) = nodes.get(&name) {
            let body = json!({"metadata": {"annotations": annotations}});
            writes.push(merge_patch_at_revision::<Node>(&node.metadata, None, body));
        }
    }
    Ok(writes)
}

/// Assigns each stored record to the nodes that it names.
fn copy_records(volumes: &[Volume], nodes: &Nodes, patches: &mut AnnotationPatches) {
    // A record whose epoch is about to change may be older than the assignments, so skip its whole
    // group. A node that saw the takeover of only one volume would keep copying the other volumes,
    // and their replicas would no longer show the same point in time.
    let changing = volumes.iter().filter(|volume| {
        volume
            .stored
            .as_ref()
            .is_some_and(|stored| stored.epoch != volume.record.epoch)
    });
    let changing: BTreeSet<&str> = changing
        .map(|volume| volume.record.group.as_str())
        .collect();

    let is_copied = |volume: &Volume| {
        volume.record.target().and_then(|to| volume.file(nodes, to)) == Some(File::Replica)
    };
    let copying = volumes
        .iter()
        .filter(|volume| !is_copied(volume) && !volume.is_ending(nodes));
    let copying: BTreeSet<&str> = copying.map(|volume| volume.record.group.as_str()).collect();

    for volume in volumes
        .iter()
        .filter(|volume| !changing.contains(volume.record.group.as_str()))
    {
        let Some(record) = volume.stored.as_ref().filter(|record| record.is_assigned()) else {
            continue;
        };
        for node in record.nodes().filter_map(|name| nodes.get(name)) {
            if must_keep_replica(volume, node, &copying, nodes) {
                continue;
            }
            let assignment = assignment(volume, record, node.name(), nodes);
            patches.set(
                node,
                format!("{ASSIGNMENT_PREFIX}{}", volume.object.name()),
                encode(&assignment),
            );
        }
    }
}

/// Removes replicas and annotations from the nodes that a volume's record no longer names.
/// Returns the live reads that must first confirm that a volume is gone.
fn clean_up_nodes(
    volumes: &[Volume],
    assigned: &BTreeSet<Key>,
    nodes: &mut Nodes,
    results: &LiveReadResults,
    patches: &mut AnnotationPatches,
) -> BTreeSet<LiveRead> {
    let by_name: BTreeMap<&str, &Volume> = volumes
        .iter()
        .map(|volume| (volume.object.name(), volume))
        .collect();
    let mut live_reads = BTreeSet::new();
    for key in assigned {
        let Some(node) = nodes.get(&key.name) else {
            continue;
        };
        if !nodes.is_cordoned(node.name()) {
            patches.set(node, LEAVING.to_owned(), Value::Null);
        }

        for (name, _) in annotations(node) {
            let volume = by_name.get(name);
            let names_node = |record: &Record| record.nodes().any(|name| name == node.name());
            if let Some(volume) = volume
                && (names_node(&volume.record) || volume.stored.as_ref().is_some_and(names_node))
            {
                continue;
            }

            let Some(cleanup) = cleanup_assignment(node, name) else {
                patches.set(node, format!("{ASSIGNMENT_PREFIX}{name}"), Value::Null);
                patches.set(node, format!("{REPORT_PREFIX}{name}"), Value::Null);
                continue;
            };

            // The node deletes its replica, so the volume must be intact or certainly gone.
            let key = Key::cluster(name);
            let is_cached = nodes.cache.get::<PersistentVolume>(&key).is_some();
            let read = LiveRead::Get(ObjectRef::of::<PersistentVolume>(key));
            let result = results.get(&read);
            if Assignment::of(node, name).as_ref() == Some(&cleanup) {
                continue;
            } else if result == Some(&LiveReadResult::Absent)
                || volume.is_some_and(|volume| volume.is_intact(nodes))
            {
                patches.set(node, format!("{ASSIGNMENT_PREFIX}{name}"), encode(&cleanup));
            } else if !is_cached && result.is_none() {
                live_reads.insert(read);
            } else {
                nodes.needs_requeue |= !is_cached;
            }
        }
    }
    live_reads
}

/// Returns whether a former node must keep its replica for now, because the replica may be the only
/// copy. This includes a node that is not ready: it would delete the replica at an unknown time,
/// when the primary may be lost. `copying` holds the groups whose new replica is incomplete.
fn must_keep_replica(
    volume: &Volume,
    node: &Node,
    copying: &BTreeSet<&str>,
    nodes: &Nodes,
) -> bool {
    let record = &volume.record;
    let name = node.name();
    let assigned = Assignment::of(node, volume.object.name());
    let has_replica = assigned.is_some_and(|assignment| assignment.record.target() == Some(name));
    let is_complete =
        Report::of(node, volume.object.name()).is_some_and(|report| report.file == File::Replica);
    let is_safe = nodes.is_ready(name)
        && !(is_complete && copying.contains(record.group.as_str()))
        && nodes.is_ready(&record.primary)
        && volume
            .report(nodes, &record.primary)
            .is_none_or(|report| report.file != File::Missing && report.unusable.is_none());
    record.former.contains(name) && has_replica && !is_safe && !volume.is_ending(nodes)
}

fn assignment(volume: &Volume, record: &Record, node: &str, nodes: &Nodes) -> Assignment {
    // A successor does what a replica does, so its agent need not know the difference.
    if record.successor.as_deref() == Some(node) {
        let as_replica = Record {
            replica: Some(node.to_owned()),
            successor: None,
            is_standby: false,
            ..record.clone()
        };
        return assignment(volume, &as_replica, node, nodes);
    }

    let is_replica = record.replica.as_deref() == Some(node);
    let peer = if is_replica {
        Some(&record.primary)
    } else if record.primary == node {
        record.replica.as_ref()
    } else {
        None
    };

    Assignment {
        record: Record {
            obstacle: None,
            is_tied: false,
            unreplicated_claim: None,
            last_failover: None,
            verification: None,
            unprotected_since: None,
            ..record.clone()
        },
        peer_address: peer.and_then(|peer| internal_ips(nodes.get(peer)?).next()),
        successor_address: record
            .successor
            .as_ref()
            .and_then(|successor| internal_ips(nodes.get(successor)?).next()),
        images: if is_replica {
            pod_images(volume)
        } else {
            BTreeSet::new()
        },
        max_bytes: volume.max_bytes(nodes),
        requests: volume.pending_requests(nodes),
        claim: claim_of(&nodes.cache, volume.object).map(|claim| ClaimReference {
            namespace: claim.key().namespace.to_string(),
            name: claim.name().to_owned(),
            uid: claim.uid().to_owned(),
        }),
    }
}

/// Returns the images of a volume's pods, which the node of the replica needs after a takeover.
fn pod_images(volume: &Volume) -> BTreeSet<String> {
    let specs = volume.pods.iter().filter_map(|pod| pod.spec.as_ref());
    let containers = specs.flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    });
    let images: BTreeSet<&String> = containers
        .filter_map(|container| container.image.as_ref())
        .collect();

    images
        .into_iter()
        .filter(|image| image.len() <= MAX_IMAGE_LENGTH)
        .take(MAX_IMAGES)
        .cloned()
        .collect()
}

/// Returns the assignment that makes a node delete its replica of a volume, or `None` if there is
/// nothing to delete. The file of a primary is left to the reclaim policy.
fn cleanup_assignment(node: &Node, volume: &str) -> Option<Assignment> {
    let record = Assignment::of(node, volume)?.record;
    let is_former = record.former.contains(node.name());
    let is_clean = Report::of(node, volume)
        .is_some_and(|report| report.epoch == record.epoch && report.file == File::Missing);
    if record.source() == node.name() || (is_former && is_clean) {
        return None;
    }

    let epoch = if is_former {
        record.epoch
    } else {
        record.epoch.saturating_add(1)
    };
    let former = BTreeSet::from([node.name().to_owned()]);
    Some(Assignment {
        record: Record {
            epoch,
            former,
            ..Record::default()
        },
        ..Assignment::default()
    })
}
