//! The node's side of attaching: it reports the volumes that it uses, and uses only those that are
//! attached.
//!
//! The attach/detach controller removes a volume from `volumesAttached` only while it is not in
//! `volumesInUse`. So a volume that is in both lists of one version of the Node stays attached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::component::storage::attachment_name;
use api_typed::object::{Object, ObjectKey};
use client::core::writes::PatchType;
use client::params::Patch;
use client::{ClientError, ListScope, SharedInformer};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use nodeagent_core::volume::spec::VolumeSpec;
use serde_json::json;

use super::{MountError, VolumeManager};

/// Time after which a pod gets an event that it waits for an attachment. The pod still starts as
/// soon as the volume is attached.
const ATTACH_WAIT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl VolumeManager {
    /// Waits until a volume of the table is attached, and returns its publish context.
    pub(super) async fn wait_for_attachment(
        &self,
        volume: &VolumeSpec,
    ) -> Result<BTreeMap<String, String>, MountError> {
        let name = volume.unique_name();
        let mut node = self.report_volumes_in_use().await?;
        if !attached(&node).contains(&name) {
            let mut changes = self.node_informer().subscribe();
            let wait = async {
                while !self.cached_volumes(attached).contains(&name) {
                    if changes.next().await.is_none() {
                        break;
                    }
                }
            };
            // A timeout needs no handling, because the Node is read again in either case.
            let _ = tokio::time::timeout(ATTACH_WAIT, wait).await;
            node = self.report_volumes_in_use().await?;
        }

        let attachment = attachment_name(&volume.handle, &volume.driver, &self.config.node_name);
        let not_attached = || {
            MountError::Refused(format!(
                "volume is not attached yet; see VolumeAttachment {attachment}"
            ))
        };
        if !attached(&node).contains(&name) {
            return Err(not_attached());
        }

        let object: VolumeAttachment = self.client.get(None, &attachment).await?;
        let is_detaching = object.is_terminating();
        match object.status {
            Some(status) if status.attached && !is_detaching => {
                Ok(status.attachment_metadata.unwrap_or_default())
            }
            _ => Err(not_attached()),
        }
    }

    /// Keeps `volumesInUse` up to date, and announces new attachments.
    pub(super) async fn follow_attachments(&self) {
        let mut changes = self.node_informer().subscribe();
        let mut attached_volumes = self.cached_volumes(attached);
        let mut released = false;
        loop {
            let previously_attached =
                std::mem::replace(&mut attached_volumes, self.cached_volumes(attached));
            if !attached_volumes.is_subset(&previously_attached) {
                self.became_available.notify_one();
            }

            let used_volumes = self.state().table.volumes_in_use();
            if (released || self.cached_volumes(in_use) != used_volumes)
                && let Err(error) = self.report_volumes_in_use().await
            {
                tracing::debug!(%error, "cannot report the volumes in use, will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
                // The next attempt covers the changes that were queued during the sleep.
                while changes.try_next().is_some() {}
                continue;
            }

            released = tokio::select! {
                () = self.released.notified() => true,
                Some(_) = changes.next() => false,
            };
        }
    }

    fn node_informer(&self) -> SharedInformer<Node> {
        self.informers.get(ListScope::name(&self.config.node_name))
    }

    /// Returns a list of volumes of the cached Node.
    fn cached_volumes(&self, list: fn(&Node) -> BTreeSet<String>) -> BTreeSet<String> {
        let key = ObjectKey::cluster(self.config.node_name.as_str());
        self.node_informer()
            .find(&key)
            .map(|node| list(&node))
            .unwrap_or_default()
    }

    /// Updates `volumesInUse` of the Node from the mount table, and returns the resulting Node.
    async fn report_volumes_in_use(&self) -> Result<Node, ClientError> {
        let _update = self.node_update.lock().await;
        let name = &self.config.node_name;
        loop {
            let node: Node = self.client.get(None, name).await?;
            let used_volumes = self.state().table.volumes_in_use();
            if in_use(&node) == used_volumes {
                return Ok(node);
            }

            let volumes_in_use = if used_volumes.is_empty() {
                None
            } else {
                Some(used_volumes)
            };
            let status = json!({"volumesInUse": volumes_in_use});
            // With the resource version, a delayed request cannot overwrite a later one.
            let body =
                json!({"metadata": {"resourceVersion": node.resource_version()}, "status": status});
            let patch = Patch::new(PatchType::Merge, body).with_subresource("status");
            match self.client.patch(None, name, &patch).await {
                // The Node has changed since it was read, so read it again.
                Err(error) if error.is_conflict() => {}
                outcome => return outcome,
            }
        }
    }
}

/// Returns the unique names in `status.volumesAttached`.
fn attached(node: &Node) -> BTreeSet<String> {
    let volumes = node
        .status
        .iter()
        .flat_map(|status| status.volumes_attached.iter().flatten());
    volumes.map(|volume| volume.name.clone()).collect()
}

/// Returns the unique names in `status.volumesInUse`.
fn in_use(node: &Node) -> BTreeSet<String> {
    node.status
        .iter()
        .flat_map(|status| status.volumes_in_use.iter().flatten())
        .cloned()
        .collect()
}
