//! Maintains `volumesAttached` of one node, and deletes the VolumeAttachments that it does not need
//! any more.
//!
//! A node mounts a volume only after it has listed it in `volumesInUse` and then found it in
//! `volumesAttached`. So a volume is first removed from `volumesAttached`, and detached when a live
//! read finds it in neither list.
//! <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/#non-graceful-node-shutdown>

use std::collections::{BTreeMap, BTreeSet};

use api::component::storage::{attachment_name, split_unique_volume_name, unique_volume_name};
use api_typed::json::FromJson;
use api_typed::node::{is_node_ready, taints};
use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::json;

use super::{RequiredVolume, required_volumes, requires_attach};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::Context;
use crate::framework::plan::{EventInfo, LiveRead, LiveReadResult, Plan, delete, status_patch};
use crate::framework::time::add_seconds;
use crate::framework::write::ObjectRef;

/// Time for which a node that is not ready, or was deleted, may still have mounted a volume that no
/// pod needs.
const MAX_WAIT_FOR_UNMOUNT_SECONDS: i64 = 360;

/// Taint with which an administrator declares that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// State of a node that decides about detaching. Volumes are identified by their unique names.
#[derive(PartialEq)]
pub(super) struct NodeVolumes<'a> {
    attached: BTreeSet<&'a str>,
    in_use: &'a [String],
    is_ready: bool,
    is_out_of_service: bool,
}

/// Attachments of a node that are to be deleted, by uid.
pub(super) type PendingDetaches = BTreeMap<String, PendingDetach>;

/// Attachment that is to be deleted.
#[derive(Clone, Copy)]
pub(super) struct PendingDetach {
    /// Time since which no pod needs it.
    pub(super) since: Timestamp,
    /// Whether its deletion was requested. A request that has timed out may still be executed, so
    /// the attachment is not used again, even if a new pod needs the volume.
    is_requested: bool,
}

/// Attachment that no pod needs, as one reconcile sees it.
struct DetachCandidate<'a> {
    attachment: &'a VolumeAttachment,
    /// See [`PendingDetach::is_requested`].
    is_requested: bool,
    /// Whether the node has had [`MAX_WAIT_FOR_UNMOUNT_SECONDS`] to unmount the volume.
    is_overdue: bool,
}

/// Plans the detaches of a node, and updates `pending` to the attachments that no pod needs.
pub(super) fn reconcile(
    cache: &Cache,
    node_name: &str,
    pending: &mut PendingDetaches,
    cx: &Context,
) -> Plan {
    let mut plan = Plan::default();
    let needs: Vec<RequiredVolume> = cache
        .on_node::<Pod>(node_name)
        .flat_map(|pod| required_volumes(*cache, pod))
        .collect();
    let needed: BTreeSet<String> = needs
        .iter()
        .map(|need| need.attachment_on(node_name))
        .collect();

    let detach_state = |attachment: &VolumeAttachment| {
        pending
            .get(attachment.uid())
            .copied()
            .unwrap_or(PendingDetach {
                since: cx.now,
                is_requested: false,
            })
    };
    // Attachments with other names were not created by this controller.
    let attachments = cache
        .on_node::<VolumeAttachment>(node_name)
        .map(AsRef::as_ref);
    let (usable, unneeded): (Vec<&VolumeAttachment>, Vec<_>) = attachments
        .filter(|attachment| attachment.name().starts_with("csi-") && !attachment.is_terminating())
        .partition(|attachment| {
            needed.contains(attachment.name()) && !detach_state(attachment).is_requested
        });
    *pending = unneeded
        .iter()
        .map(|attachment| (attachment.uid().to_owned(), detach_state(attachment)))
        .collect();

    // First remove the volumes that can be detached from `volumesAttached`.
    let node = cache.named::<Node>("", node_name).map(AsRef::as_ref);
    let mut detachable = Vec::new();
    let mut mounted = Vec::new();
    for attachment in unneeded {
        let detach = pending[attachment.uid()];
        let deadline = add_seconds(detach.since, MAX_WAIT_FOR_UNMOUNT_SECONDS);
        let candidate = DetachCandidate {
            attachment,
            is_requested: detach.is_requested,
            is_overdue: plan.is_due(deadline, cx.now),
        };
        if candidate.can_detach(cache, node) {
            detachable.push(candidate);
        } else {
            mounted.push(attachment);
        }
    }
    if let Some(node) = node {
        report_attached(node, &needs, &usable, &mounted, &mut plan);
    }
    if !plan.is_empty() || detachable.is_empty() {
        return Plan {
            has_next_stage: true,
            ..plan
        };
    }

    // The cache may be stale, so confirm with the live Node that it cannot mount these volumes.
    let read = LiveRead::GetObject(ObjectRef::of::<Node>(Key::cluster(node_name)));
    let live_node = match cx.live_reads.get(&read) {
        Some(LiveReadResult::Absent) => None,
        Some(LiveReadResult::Document(node))
            if let Ok(node) = Node::from_json(&node.to_string()) =>
        {
            Some(node)
        }
        _ => return Plan::with_live_reads(vec![read]),
    };

    let listed = live_node
        .as_ref()
        .map(|node| NodeVolumes::from_node(node).attached)
        .unwrap_or_default();
    let mut deletions = Vec::new();

    for candidate in detachable {
        let attachment = candidate.attachment;
        let is_listed = listed
            .iter()
            .any(|volume| is_attachment_of(attachment, volume));
        if is_listed || !candidate.can_detach(cache, live_node.as_ref()) {
            plan.requeue_at(add_seconds(cx.now, 1));
            continue;
        }

        if let Some(detach) = pending.get_mut(attachment.uid()) {
            detach.is_requested = true;
        }
        deletions.push(delete::<VolumeAttachment>(&attachment.metadata));
    }
    plan.push_parallel(deletions);
    plan
}

/// Sets `volumesAttached` to the `usable` attachments that are attached, plus the `mounted`
/// attachments that it already lists.
fn report_attached(
    node: &Node,
    needs: &[RequiredVolume],
    usable: &[&VolumeAttachment],
    mounted: &[&VolumeAttachment],
    plan: &mut Plan,
) {
    let listed = NodeVolumes::from_node(node).attached;
    let is_mounted = |volume: &&&str| {
        mounted
            .iter()
            .any(|attachment| is_attachment_of(attachment, volume))
    };
    let mut attached: BTreeSet<String> = listed
        .iter()
        .filter(is_mounted)
        .map(|volume| (*volume).to_owned())
        .collect();

    let ready = usable.iter().filter(|attachment| {
        attachment
            .status
            .as_ref()
            .is_some_and(|status| status.attached)
    });
    let ready: BTreeSet<&str> = ready.map(|attachment| attachment.name()).collect();
    for need in needs
        .iter()
        .filter(|need| ready.contains(&*need.attachment_on(need.node)))
    {
        let volume = unique_volume_name(need.driver, need.handle);
        if !listed.contains(&*volume) {
            let message = format!(
                "AttachVolume.Attach succeeded for volume {:?}",
                need.volume.name()
            );
            plan.events.push(EventInfo::normal(
                need.pod,
                "SuccessfulAttachVolume",
                message,
            ));
        }
        attached.insert(volume);
    }

    if !attached.iter().eq(listed) {
        let volumes: Vec<_> = attached
            .iter()
            .map(|name| json!({"name": name, "devicePath": ""}))
            .collect();
        let volumes = if volumes.is_empty() {
            None
        } else {
            Some(volumes)
        };
        let body = json!({"status": {"volumesAttached": volumes}});
        plan.push_sequential(status_patch::<Node>(&node.metadata, body));
    }
}

/// Returns whether an attachment belongs to a volume. Compares the names, because the
/// PersistentVolume may already be deleted.
fn is_attachment_of(attachment: &VolumeAttachment, unique_name: &str) -> bool {
    split_unique_volume_name(unique_name).is_some_and(|(driver, handle)| {
        attachment_name(handle, driver, &attachment.spec.node_name) == attachment.name()
    })
}

// === impl DetachCandidate ===

impl DetachCandidate<'_> {
    /// Returns whether the volume may be detached. `node` is `None` if the Node was deleted.
    fn can_detach(&self, cache: &Cache, node: Option<&Node>) -> bool {
        let Some(volumes) = node.map(NodeVolumes::from_node) else {
            return self.is_overdue;
        };

        let is_in_use = volumes
            .in_use
            .iter()
            .any(|volume| is_attachment_of(self.attachment, volume));
        self.is_requested
            || !is_in_use
            || volumes.is_out_of_service
            || (self.is_overdue && !volumes.is_ready)
            || !requires_attach(cache, &self.attachment.spec.attacher)
    }
}

// === impl NodeVolumes ===

impl<'a> NodeVolumes<'a> {
    pub(super) fn from_node(node: &'a Node) -> Self {
        let status = node.status.as_ref();
        let attached = status
            .and_then(|status| status.volumes_attached.as_deref())
            .unwrap_or_default();
        Self {
            attached: attached.iter().map(|volume| volume.name.as_str()).collect(),
            in_use: status
                .and_then(|status| status.volumes_in_use.as_deref())
                .unwrap_or_default(),
            is_ready: is_node_ready(node),
            is_out_of_service: taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE),
        }
    }
}
