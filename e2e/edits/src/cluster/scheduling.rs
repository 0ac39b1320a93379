//! The scheduler of production, with two nodes and a provisioner of local volumes.

use anyhow::{Context as _, Result};
use api::component::storage::PROVISIONED_BY;
use api_typed::local_volume::DRIVER;
use client_core::writes::ApiWrite;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use rand_chacha::ChaCha8Rng;
use scheduler_core::state_machine::{RequestResult, Scheduler, SchedulerAction, SchedulerEvent};
use serde_json::{Value, json};

use super::NAMESPACE;
use super::controllers::client_error;
use super::store::{Store, name};

const HOSTNAME: &str = "kubernetes.io/hostname";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const CLASS: &str = "local";

/// Creates the namespace, the nodes and the StorageClass.
pub fn add_objects(store: &mut Store) -> Result<()> {
    store.put::<Namespace>(json!({"metadata": {"name": NAMESPACE}}))?;
    for name in ["a", "b"] {
        let status = json!({
            "allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        store.put::<Node>(
            json!({"metadata": {"name": name, "labels": {HOSTNAME: name}}, "status": status}),
        )?;
    }
    store.put::<StorageClass>(json!({
        "metadata": {"name": CLASS},
        "provisioner": "example.com/local",
        "volumeBindingMode": "WaitForFirstConsumer",
    }))
}

/// Schedules one pod. Returns whether there was anything to do.
pub fn step(scheduler: &mut Scheduler, store: &mut Store, rng: &mut ChaCha8Rng) -> Result<bool> {
    let now = store.clock();
    scheduler.handle_timeout(now.moment);
    let mut has_worked = scheduler.schedule_one(now, rng);

    while let Some(action) = scheduler.poll_action() {
        has_worked = true;
        let mut send = |write: ApiWrite| anyhow::Ok(store.write(write)?.map_err(client_error));
        let result = match action {
            SchedulerAction::Bind(request) => {
                let result = send(request.write())?;
                RequestResult::Bind(request, result)
            }
            SchedulerAction::PatchVolume(request) => {
                let result = send(request.write())?;
                RequestResult::Volume(request, result)
            }
            // No pod has a priority or devices, and the condition of an unschedulable pod only changes messages.
            _ => continue,
        };
        scheduler.handle_event(SchedulerEvent::Finished(result), now.moment);
    }
    Ok(has_worked)
}

/// Gives a claim the default class, and a volume when the scheduler has selected its node.
pub fn provision(store: &mut Store, claim: &str) -> Result<()> {
    let mut claim = Value::clone(
        store
            .get("persistentvolumeclaims", claim)
            .context("a claim was deleted")?,
    );
    if claim["spec"]["storageClassName"].is_null() {
        claim["spec"]["storageClassName"] = CLASS.into();
        return store.put::<PersistentVolumeClaim>(claim);
    }
    let node = &claim["metadata"]["annotations"][SELECTED_NODE];
    if node.is_null() || claim["spec"]["volumeName"].is_string() {
        return Ok(());
    }

    let name = name(&claim)?.to_owned();
    let on_node =
        json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]});
    let spec = json!({
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {"namespace": NAMESPACE, "name": name, "uid": claim["metadata"]["uid"]},
        "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"node": node}},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        "storageClassName": CLASS,
    });
    store.put::<PersistentVolume>(
        json!({"metadata": {"name": name, "annotations": {PROVISIONED_BY: DRIVER}}, "spec": spec}),
    )?;

    claim["metadata"]["annotations"]["pv.kubernetes.io/bind-completed"] = "yes".into();
    claim["spec"]["volumeName"] = name.into();
    claim["status"] = json!({"phase": "Bound"});
    store.put::<PersistentVolumeClaim>(claim)
}
