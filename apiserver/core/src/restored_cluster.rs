//! The first state of a cluster that is restored from a backup, and which hosts it serves (ADR
//! 072).
//!
//! The *original* is the cluster from which the backup was taken; it may still be running. Each
//! restore gives the cluster a new ID that sorts after the ID of its source, so comparing IDs tells
//! which cluster is the later one. A *test restore* also switches off what would act in place of
//! the original: Jobs, load balancers, alerts and backups.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use admin_types::leader_records::{BACKUPS, KEY, NAMESPACE};
use admin_types::restored_cluster::{
    NOT_REPORTED, RECORD, RestoreMode, RestoredCluster, UNFINISHED, id_config_map,
};
use api::component::condition;
use api::json::fields::{items, text};
use api::registry::ResourceRegistry;
use api_typed::replication::{self, MOVE_REQUEST, REPORT_PREFIX, Record};
use api_typed::volume_integrity::RESUME_REQUEST;
use jiff::Timestamp;
use rand::RngCore;
use serde_json::{Value, json};
use store_core::force_new_cluster::REVISION_BUMP;
use store_core::state::StateMachine;
use store_core::{Op, Snapshot, Txn};

use crate::cluster_state::orlop_registry::{GROUP, IMAGES};
use crate::{IdGenerator, object, overlay_hosts, storage_keys, system_objects};

/// Name of the Secret with the receivers of alerts, and of the ConfigMap with their status.
const ALERTS: &str = "orlop-alerts";
/// Conditions of a Job that starts no more pods.
const JOB_END_CONDITIONS: [&str; 4] = ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"];
/// Number of hexadecimal digits at the start of an ID that order the restores.
const ORDER_DIGITS: usize = 8;

/// How the cluster of a client relates to the cluster of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The client belongs to this cluster, or is neither a node nor a server.
    Own,
    /// A node of the original, or of an earlier restore.
    EarlierNode,
    /// Any other node or server. It is never served, so a node that was taken over does not go
    /// back.
    Other,
}

// === impl Origin ===

impl Origin {
    /// Returns the origin of a node or server, from the IDs of its cluster and of this server's
    /// cluster.
    pub fn of_host(
        host_cluster: Option<&str>,
        server_cluster: Option<&str>,
        is_node: bool,
    ) -> Origin {
        match host_cluster.cmp(&server_cluster) {
            Ordering::Equal => Origin::Own,
            Ordering::Less if is_node => Origin::EarlierNode,
            _ => Origin::Other,
        }
    }
}

/// Whether an administrator has told this cluster to take over the nodes of its backup.
pub fn takes_over(snapshot: &Snapshot, cluster: &RestoredCluster) -> bool {
    let Some(map) = object::find(snapshot, "", "configmaps", NAMESPACE, RECORD) else {
        return false;
    };

    // The record of another cluster does not count, and a test restore never takes over.
    let expected = RestoredCluster {
        id: cluster.id.clone(),
        mode: RestoreMode::TakeOver,
    };
    let record = serde_json::from_str::<RestoredCluster>(text(&map["data"][KEY]));
    !cluster.mode.is_test() && record.is_ok_and(|record| record == expected)
}

/// Returns the identity and the first state of a cluster that is restored from the `backup` of
/// `source`.
pub fn restore(
    backup: &Snapshot,
    source: Option<&RestoredCluster>,
    mode: RestoreMode,
    now: Timestamp,
    rng: &mut dyn RngCore,
) -> (RestoredCluster, Snapshot) {
    let mut ids = IdGenerator::new(rng);
    let cluster = RestoredCluster {
        id: new_id(source, now, &ids.uid()),
        mode,
    };
    // Each restore raises the revision by `REVISION_BUMP`, so the revision counts the restores.
    let restore_count = backup.revision() / REVISION_BUMP + 1;

    let mut ops = overlay_hosts::forget_endpoints(backup);
    ops.extend(put_config_map(
        RECORD,
        json!({KEY: json!(cluster).to_string()}),
        &ids.uid(),
        now,
    ));
    ops.extend(put_config_map(
        &id_config_map(restore_count),
        json!({}),
        &cluster.id,
        now,
    ));

    // What the original has observed says nothing about this cluster.
    ops.extend(edit_all(backup, "", "nodes", &|node| {
        mark_node_disconnected(node, now)
    }));
    ops.extend(edit_all(backup, "", "persistentvolumes", &stop_takeovers));
    ops.extend(edit_all(backup, GROUP, IMAGES, &|image| {
        image["status"]["conditions"] = json!([])
    }));
    ops.extend(edit_all(backup, "", "namespaces", &|namespace| {
        renew_preview(namespace, now)
    }));
    if mode.is_test() {
        ops.extend(disable_for_test(backup));
    }

    (cluster, apply(backup, ops))
}

/// Returns a state with the ConfigMap [`UNFINISHED`].
pub fn mark_unfinished(state: &Snapshot, now: Timestamp, rng: &mut dyn RngCore) -> Snapshot {
    let uid = IdGenerator::new(rng).uid();
    let marker = put_config_map(UNFINISHED, json!({}), &uid, now);
    apply(state, marker.into_iter().collect())
}

fn apply(snapshot: &Snapshot, ops: Vec<Op>) -> Snapshot {
    let mut state = StateMachine::fork(snapshot);
    // A transaction without conditions cannot fail.
    let _ = state.commit(&Txn {
        compares: Vec::new(),
        ops,
    });
    state.snapshot().clone()
}

/// Returns an ID that begins with the time. It is greater than the ID of `source`, even if the
/// clock is wrong.
fn new_id(source: Option<&RestoredCluster>, now: Timestamp, uid: &str) -> String {
    // Error ignored: a source ID that does not begin with a time sets no lower bound.
    let source_order =
        source.and_then(|source| i64::from_str_radix(source.id.get(..ORDER_DIGITS)?, 16).ok());
    let order = now
        .as_second()
        .max(source_order.map_or(0, |order| order + 1))
        .min(u32::MAX.into());
    format!("{order:0ORDER_DIGITS$x}{}", &uid[ORDER_DIGITS..])
}

/// Returns the operations that keep a test restore from acting like its original.
fn disable_for_test(backup: &Snapshot) -> Vec<Op> {
    let mut ops = edit_all(backup, "batch", "cronjobs", &|cron_job| {
        cron_job["spec"]["suspend"] = true.into()
    });
    ops.extend(edit_all(backup, "batch", "jobs", &suspend_unless_ended));

    // A node would announce an address of the pool before the controller has withdrawn it.
    ops.extend(edit_all(backup, "", "services", &|service| {
        service["status"]["loadBalancer"] = json!({})
    }));

    for (plural, name) in [
        ("secrets", ALERTS),
        ("configmaps", ALERTS),
        ("configmaps", BACKUPS),
    ] {
        ops.push(Op::Delete {
            key: storage_keys::core_object(plural, NAMESPACE, name),
        });
    }
    ops
}

/// Gives a preview its whole lifetime, because the backup lacks its later deployments.
fn renew_preview(namespace: &mut Value, now: Timestamp) {
    if namespace["metadata"]["annotations"][api_typed::preview::TTL].is_string() {
        namespace["metadata"]["annotations"][api_typed::preview::RENEWED] = now.to_string().into();
    }
}

fn suspend_unless_ended(job: &mut Value) {
    let is_end = |condition: &Value| {
        condition["status"] == "True" && JOB_END_CONDITIONS.contains(&text(&condition["type"]))
    };
    if !items(&job["status"]["conditions"]).iter().any(is_end) {
        job["spec"]["suspend"] = true.into();
    }
}

/// Sets the readiness of a Node to unknown. Only its first internal address is kept, because other
/// nodes would probe the addresses of the original's host.
fn mark_node_disconnected(node: &mut Value, now: Timestamp) {
    let message = "the node has not reported since the cluster was restored";
    let ready =
        json!({"type": "Ready", "status": "Unknown", "reason": NOT_REPORTED, "message": message});
    condition::set_in_status(&mut node["status"], ready, &api::time::format(now));

    // Drop the reports about replicas: a new host that joins under this name has none of them.
    if let Some(Value::Object(annotations)) = node.pointer_mut("/metadata/annotations") {
        annotations.retain(|key, _| !key.starts_with(REPORT_PREFIX));
    }

    if let Some(Value::Array(addresses)) = node["status"].get_mut("addresses") {
        let mut internal_count = 0;
        addresses.retain(|address| {
            if address["type"] != "InternalIP" {
                return true;
            }
            internal_count += 1;
            internal_count == 1
        });
    }
}

/// Keeps a replica from taking over because of a request or a promise from the time of the backup.
fn stop_takeovers(volume: &mut Value) {
    let Some(Value::Object(annotations)) = volume.pointer_mut("/metadata/annotations") else {
        return;
    };
    annotations.remove(MOVE_REQUEST);
    annotations.remove(RESUME_REQUEST);
    if let Some(value) = annotations.get_mut(replication::RECORD)
        && let Ok(record) = serde_json::from_str::<Record>(text(value))
    {
        let record = Record {
            is_standby: false,
            ..record
        };
        *value = json!(record).to_string().into();
    }
}

/// Returns the operations that change all objects of a resource.
fn edit_all(
    snapshot: &Snapshot,
    group: &str,
    plural: &str,
    change: &dyn Fn(&mut Value),
) -> Vec<Op> {
    let mut ops = Vec::new();
    for (key, entry) in snapshot.prefix(storage_keys::prefix(group, plural).as_bytes()) {
        // No component acts on an object that cannot be decoded.
        let Some(mut object) = object::parse(&entry.value()) else {
            continue;
        };
        change(&mut object);
        ops.push(Op::Put {
            key: key.clone(),
            value: object::encode(&mut object),
            expires_at_ms: None,
        });
    }
    ops
}

fn put_config_map(name: &str, data: Value, uid: &str, now: Timestamp) -> Option<Op> {
    let resource = ResourceRegistry::builtin().by_type("v1", "ConfigMap")?;
    let map = json!({"metadata": {"namespace": NAMESPACE, "name": name}, "data": data});
    Some(system_objects::put_object(resource, map, uid, now))
}
