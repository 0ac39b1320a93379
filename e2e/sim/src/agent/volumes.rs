//! Simulated volume manager: reports the volumes of a node as in use, and mounts them when they are attached.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use api::component::storage::unique_volume_name;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::storage::pod_claim_keys;
use client_core::error::ClientError;
use client_core::writes::PatchType;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::{MountVolumesError, PodEvent};
use nodeagent_core::pod;
use serde_json::{Value, json};

use super::SimKubelet;
use crate::csi_driver::DRIVER;
use crate::event_loop::{MS, SECOND};

/// Volume of a pod, which has at most one. It survives a restart of the agent.
#[derive(Clone)]
pub(super) struct PodVolume {
    /// Name of the PersistentVolume.
    name: String,
    is_mounted: bool,
}

/// Mounts the volume of a pod with a claim.
pub(super) async fn mount(agent: Rc<SimKubelet>, target: Arc<Pod>) {
    let uid = target.uid();
    let deadline = agent.sim().now() + 10 * SECOND;
    for claim in pod_claim_keys(&target) {
        if let Some(name) = volume_of(&agent, &claim).await {
            agent
                .volumes
                .borrow_mut()
                .entry(uid.to_owned())
                .or_insert(PodVolume {
                    name,
                    is_mounted: false,
                });
        }
    }
    let is_mounted = || {
        agent
            .volumes
            .borrow()
            .get(uid)
            .is_some_and(|volume| volume.is_mounted)
    };
    while !is_mounted() && agent.sim().now() < deadline {
        agent.sim().sleep(200 * MS).await;
    }
    let cause = Arc::new(std::io::Error::other("the volume is not attached"));
    let outcome = if is_mounted() {
        Ok(())
    } else {
        Err(MountVolumesError {
            volume: String::new(),
            cause,
        })
    };
    agent.send_event(uid, PodEvent::VolumesMounted(outcome));
}

/// Reads a claim and its volume with the permissions of the node. A claim that is being deleted is not used.
async fn volume_of(agent: &SimKubelet, claim: &ObjectKey) -> Option<String> {
    let path = format!(
        "/api/v1/namespaces/{}/persistentvolumeclaims/{}",
        claim.namespace, claim.name
    );
    let claim = agent.client.get(&path).await.ok()?;
    let name = claim["spec"]["volumeName"].as_str()?;
    agent
        .client
        .get(&format!("/api/v1/persistentvolumes/{name}"))
        .await
        .ok()?;
    claim["metadata"]["deletionTimestamp"]
        .is_null()
        .then(|| name.to_owned())
}

/// Unmounts the volumes of pods that have ended, updates `volumesInUse`, and mounts attached volumes.
pub(super) async fn run(agent: Rc<SimKubelet>) {
    let mut is_reported = false;
    loop {
        agent.sim().sleep(500 * MS).await;
        let has_work = unmount_unused(&agent)
            || agent
                .volumes
                .borrow()
                .values()
                .any(|volume| !volume.is_mounted);
        if has_work || !is_reported {
            is_reported = report_and_mount(&agent).await.is_ok();
        }
    }
}

/// Returns whether a pod has given up its volume.
fn unmount_unused(agent: &SimKubelet) -> bool {
    let mut volumes = agent.volumes.borrow_mut();
    let is_active = |uid: &String| {
        let workers = agent.pod_workers.borrow();
        workers
            .get(uid)
            .is_some_and(|worker| !pod::is_terminal(worker.state_machine.borrow().pod()))
            || agent
                .runtime
                .running()
                .iter()
                .any(|(running, _)| running == uid)
    };
    let unused: Vec<(String, PodVolume)> =
        volumes.extract_if(.., |uid, _| !is_active(uid)).collect();
    for (_, volume) in &unused {
        if !volumes
            .values()
            .any(|other| other.name == volume.name && other.is_mounted)
        {
            agent
                .cluster
                .checkers
                .volumes
                .unmount(&volume.name, &agent.name);
        }
    }
    !unused.is_empty()
}

/// A volume may be mounted if one revision of the node lists it both as in use and as attached.
async fn report_and_mount(agent: &SimKubelet) -> Result<(), ClientError> {
    let path = format!("/api/v1/nodes/{}", agent.name);
    let node = agent.client.get(&path).await?;
    let in_use: BTreeSet<String> = agent
        .volumes
        .borrow()
        .values()
        .map(|it| unique_volume_name(DRIVER, &it.name))
        .collect();
    let list = |field: &str| node["status"][field].as_array().into_iter().flatten();
    if !list("volumesInUse").filter_map(Value::as_str).eq(&in_use) {
        let metadata = json!({"resourceVersion": node["metadata"]["resourceVersion"]});
        let body = json!({"metadata": metadata, "status": {"volumesInUse": in_use}});
        agent
            .client
            .patch(
                &format!("{path}/status"),
                PatchType::Merge.content_type(),
                &body,
            )
            .await?;
    }
    for volume in agent
        .volumes
        .borrow_mut()
        .values_mut()
        .filter(|volume| !volume.is_mounted)
    {
        let name = unique_volume_name(DRIVER, &volume.name);
        if in_use.contains(&name)
            && list("volumesAttached").any(|attached| attached["name"] == name)
        {
            volume.is_mounted = true;
            agent
                .sim()
                .trace(format_args!("{} mounts {}", agent.name, volume.name));
            agent
                .cluster
                .checkers
                .volumes
                .mount(&volume.name, &agent.name);
        }
    }
    Ok(())
}
