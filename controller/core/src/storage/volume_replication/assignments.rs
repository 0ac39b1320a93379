//! Copies the stored records to the Nodes that they name, and cleans up on other Nodes.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::load_balancer::internal_ips;
use api_typed::local_volume::encode;
use api_typed::object::Object as _;
use api_typed::replication::{ASSIGNMENT_PREFIX, Assignment, File, REPORT_PREFIX, Record, Report};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::{Map, Value, json};

use super::nodes::Nodes;
use super::volume::Volume;
use crate::framework::cache::Key;
use crate::framework::plan::{
    LiveRead, LiveReadResult, LiveReadResults, PlannedWrite, merge_patch_at_revision,
};
use crate::framework::write::ObjectRef;

/// Maximum number of images in an assignment.
const MAX_IMAGES: usize = 6;
/// Maximum length of the name of such an image.
const MAX_IMAGE_LENGTH: usize = 200;

/// Returns the assignments and reports of a node, each with the name of its volume.
pub(super) fn annotations(node: &Node) -> impl Iterator<Item = (&str, &String)> {
    node.metadata
        .annotations
        .iter()
        .flatten()
        .filter_map(|(key, value)| {
            Some((
                key.strip_prefix(ASSIGNMENT_PREFIX)
                    .or_else(|| key.strip_prefix(REPORT_PREFIX))?,
                value,
            ))
        })
}

/// Returns the patches of Nodes, or the live reads that must come first. `assigned` are the nodes with annotations.
pub(super) fn writes(
    volumes: &[Volume],
    assigned: &BTreeSet<Key>,
    nodes: &mut Nodes,
    results: &LiveReadResults,
) -> Result<Vec<PlannedWrite>, Vec<LiveRead>> {
    let mut patches: BTreeMap<String, Map<String, Value>> = BTreeMap::new();
    let mut set = |node: &Node, key: String, value: Value| {
        if node.annotation(&key) != value.as_str() {
            patches
                .entry(node.name().to_owned())
                .or_default()
                .insert(key, value);
        }
    };

    // A record whose epoch is about to change may be older than the assignments. Its whole group waits: a node that saw
    // the takeover of only one volume would still copy the others, and they would no longer have the same cut.
    let changing = volumes.iter().filter(|it| {
        it.stored
            .as_ref()
            .is_some_and(|stored| stored.epoch != it.record.epoch)
    });
    let changing: BTreeSet<&str> = changing
        .map(|volume| volume.record.group.as_str())
        .collect();
    let is_copied =
        |it: &Volume| it.record.target().and_then(|to| it.file(nodes, to)) == Some(File::Replica);
    let copying = volumes
        .iter()
        .filter(|it| !is_copied(it) && !it.is_ending(nodes));
    let copying: BTreeSet<&str> = copying.map(|volume| volume.record.group.as_str()).collect();
    for volume in volumes
        .iter()
        .filter(|it| !changing.contains(it.record.group.as_str()))
    {
        let Some(record) = volume.stored.as_ref().filter(|it| it.is_assigned()) else {
            continue;
        };
        for node in record.nodes().filter_map(|name| nodes.get(name)) {
            if must_keep_replica(volume, node, &copying, nodes) {
                continue;
            }
            let assignment = assignment(volume, record, node.name(), nodes);
            set(
                node,
                format!("{ASSIGNMENT_PREFIX}{}", volume.object.name()),
                encode(&assignment),
            );
        }
    }

    let by_name: BTreeMap<&str, &Volume> =
        volumes.iter().map(|it| (it.object.name(), it)).collect();
    let mut live_reads = BTreeSet::new();
    for node in Vec::from_iter(assigned.iter().filter_map(|key| nodes.get(&key.name))) {
        for (name, _) in annotations(node) {
            let volume = by_name.get(name);
            let mut records = volume
                .into_iter()
                .flat_map(|it| it.stored.iter().chain([&it.record]));
            if records.any(|record| record.nodes().any(|named| named == node.name())) {
                continue;
            }

            let Some(cleanup) = cleanup(node, name) else {
                set(node, format!("{ASSIGNMENT_PREFIX}{name}"), Value::Null);
                set(node, format!("{REPORT_PREFIX}{name}"), Value::Null);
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
                || volume.is_some_and(|it| it.is_intact(nodes))
            {
                set(node, format!("{ASSIGNMENT_PREFIX}{name}"), encode(&cleanup));
            } else if !is_cached && result.is_none() {
                live_reads.insert(read);
            } else {
                nodes.is_waiting |= !is_cached;
            }
        }
    }
    if !live_reads.is_empty() {
        return Err(live_reads.into_iter().collect());
    }

    let writes = patches.into_iter().filter_map(|(name, annotations)| {
        let body = json!({"metadata": {"annotations": annotations}});
        Some(merge_patch_at_revision::<Node>(
            &nodes.get(&name)?.metadata,
            None,
            body,
        ))
    });
    Ok(writes.collect())
}

/// Returns whether the former node of a replica must not yet be told to delete it, because it may be the only copy. A node
/// that is not ready would act on its assignment at an unknown time, at which the primary may be lost. `copying` are the
/// groups that lack a complete replica of a volume.
fn must_keep_replica(
    volume: &Volume,
    node: &Node,
    copying: &BTreeSet<&str>,
    nodes: &Nodes,
) -> bool {
    let record = &volume.record;
    let name = node.name();
    let assigned = Assignment::of(node, volume.object.name());
    let has_replica = assigned.is_some_and(|it| it.record.target() == Some(name));
    let is_complete =
        Report::of(node, volume.object.name()).is_some_and(|it| it.file == File::Replica);
    let is_safe = nodes.is_ready(name)
        && !(is_complete && copying.contains(record.group.as_str()))
        && nodes.is_ready(&record.primary)
        && volume.file(nodes, &record.primary) != Some(File::Missing);
    record.former.contains(name) && has_replica && !is_safe && !volume.is_ending(nodes)
}

fn assignment(volume: &Volume, record: &Record, node: &str, nodes: &Nodes) -> Assignment {
    let is_replica = record.replica.as_deref() == Some(node);
    let peer = if is_replica {
        Some(&record.primary)
    } else {
        record.replica.as_ref().filter(|_| record.primary == node)
    };

    let specs = volume
        .pods
        .iter()
        .filter(|_| is_replica)
        .filter_map(|pod| pod.spec.as_ref());
    let containers = specs.flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    });
    let images: BTreeSet<&String> = containers
        .filter_map(|container| container.image.as_ref())
        .collect();
    Assignment {
        record: Record {
            obstacle: None,
            unreplicated_claim: None,
            last_failover: None,
            ..record.clone()
        },
        peer_address: peer.and_then(|peer| internal_ips(nodes.get(peer)?).next()),
        images: images
            .into_iter()
            .filter(|it| it.len() <= MAX_IMAGE_LENGTH)
            .take(MAX_IMAGES)
            .cloned()
            .collect(),
        max_bytes: volume.max_bytes(nodes),
    }
}

/// Returns the assignment that makes a node delete its replica of a volume whose record does not name it. `None` if it
/// has none. The file of a primary stays: the reclaim policy decides about it.
fn cleanup(node: &Node, volume: &str) -> Option<Assignment> {
    let record = Assignment::of(node, volume)?.record;
    let is_former = record.former.contains(node.name());
    let is_clean = Report::of(node, volume)
        .is_some_and(|it| it.epoch == record.epoch && it.file == File::Missing);
    if record.source() == node.name() || is_former && is_clean {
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
