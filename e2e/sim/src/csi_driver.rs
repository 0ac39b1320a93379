//! Simulated controller of a CSI driver: its provisioner and its attacher. It remembers nothing, so a failed request has
//! the same effect as a crash.

use std::rc::Rc;

use api::component::storage::{PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER};
use api::json::fields::text;
use apiserver_core::User;
use client_core::error::ClientError;
use client_core::writes::PatchType;
use http::Method;
use serde_json::{Value, json};

use crate::api_client::ApiClient;
use crate::cluster::SimCluster;
use crate::event_loop::{MS, SECOND};
use crate::network::HostId;

/// Name of the driver.
pub const DRIVER: &str = "sim.orlop.dev";
/// Path of the PersistentVolumes.
pub const VOLUMES: &str = "/api/v1/persistentvolumes";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

/// Starts the driver in a process of its own.
pub fn start(cluster: &Rc<SimCluster>) {
    let user = User::from_certificate("csi-driver", &["system:masters".into()]);
    let sim = cluster.sim.clone();
    let client = ApiClient::new(cluster, HostId::Host(501), user);
    cluster.sim.spawn(sim.new_process(), async move {
        loop {
            sim.sleep(sim.between(200 * MS, 2 * SECOND)).await;
            // The next round repeats what has failed.
            let _ = sync(&client).await;
        }
    });
}

/// Returns a volume of the driver. Its handle is its name.
pub fn volume(name: &str, class: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "csi": {"driver": DRIVER, "volumeHandle": name}},
    })
}

async fn sync(client: &ApiClient) -> Result<(), ClientError> {
    for attachment in client.list(ATTACHMENTS).await? {
        sync_attachment(client, &attachment).await?;
    }
    for claim in client.list("/api/v1/persistentvolumeclaims").await? {
        if claim["metadata"]["annotations"][STORAGE_PROVISIONER] == DRIVER
            && claim["spec"]["volumeName"].is_null()
        {
            provision(client, &claim).await?;
        }
    }
    for volume in client.list(VOLUMES).await? {
        if volume["status"]["phase"] == "Released"
            && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        {
            let path = format!("{VOLUMES}/{}", text(&volume["metadata"]["name"]));
            client
                .send_object(Method::DELETE, &path, &json!({}))
                .await?;
        }
    }
    Ok(())
}

async fn sync_attachment(client: &ApiClient, attachment: &Value) -> Result<(), ClientError> {
    let metadata = &attachment["metadata"];
    let spec = &attachment["spec"];
    let volume = text(&spec["source"]["persistentVolumeName"]);
    let node = text(&spec["nodeName"]);
    let path = format!("{ATTACHMENTS}/{}", text(&metadata["name"]));
    let storage = &client.cluster.checkers.volumes;
    let set_finalizers = |finalizers: Value| json!({"metadata": {"uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"], "finalizers": finalizers}});
    if metadata["deletionTimestamp"].is_string() {
        storage.detach(volume, node);
        merge_patch(client, &path, &set_finalizers(Value::Null)).await?;
    } else if attachment["status"]["attached"] != true {
        merge_patch(
            client,
            &path,
            &set_finalizers(json!(["external-attacher/sim-orlop-dev"])),
        )
        .await?;
        storage.attach(volume, node);
        let body = json!({"metadata": {"uid": metadata["uid"]}, "status": {"attached": true}});
        merge_patch(client, &format!("{path}/status"), &body).await?;
    }
    Ok(())
}

/// Creates the volume of a claim. Sometimes asks the scheduler for another node instead.
async fn provision(client: &ApiClient, claim: &Value) -> Result<(), ClientError> {
    let metadata = &claim["metadata"];
    let namespace = text(&metadata["namespace"]);
    let name = text(&metadata["name"]);
    if metadata["annotations"][SELECTED_NODE].is_string() && client.cluster.sim.chance(0.2) {
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}");
        return merge_patch(
            client,
            &path,
            &json!({"metadata": {"annotations": {SELECTED_NODE: null}}}),
        )
        .await;
    }
    let mut volume = volume(
        &format!("pvc-{}", text(&metadata["uid"])),
        &claim["spec"]["storageClassName"],
    );
    volume["metadata"]["annotations"] = json!({PROVISIONED_BY: DRIVER});
    volume["spec"]["persistentVolumeReclaimPolicy"] = "Delete".into();
    volume["spec"]["claimRef"] =
        json!({"namespace": namespace, "name": name, "uid": metadata["uid"]});
    match client.send_object(Method::POST, VOLUMES, &volume).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

async fn merge_patch(client: &ApiClient, path: &str, body: &Value) -> Result<(), ClientError> {
    client
        .patch(path, PatchType::Merge.content_type(), body)
        .await
        .map(drop)
}
