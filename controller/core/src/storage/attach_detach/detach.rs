//! Maintains `volumesAttached` of one node, and deletes the VolumeAttachments that it does not need any more.
//!
//! A node mounts a volume only after it has listed it in `volumesInUse` and then found it in `volumesAttached`. So a
//! volume is first removed from `volumesAttached`, and detached when a live read finds it in neither list.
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

use super::{Need, needs_of, requires_attach};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::Context;
use crate::framework::plan::{EventInfo, LiveRead, LiveReadResult, Plan, delete, status_patch};
use crate::framework::time::after;
use crate::framework::write::ObjectRef;

/// Time for which a node that is not ready, or was deleted, may still have mounted a volume that no pod needs.
const MAX_WAIT_FOR_UNMOUNT_SECONDS: i64 = 360;

/// Taint with which an administrator declares that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// What a node says about its volumes, which have their unique names here.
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
    /// Whether its deletion was requested. A request that has timed out may still be executed, so the attachment is
    /// not used again, even if a new pod needs the volume.
    is_requested: bool,
}

pub(super) fn reconcile(
    cache: &Cache,
    node_name: &str,
    pending: &mut PendingDetaches,
    cx: &Context,
) -> Plan {
    let mut plan = Plan::default();
    let needs: Vec<Need> = cache
        .on_node::<Pod>(node_name)
        .flat_map(|pod| needs_of(*cache, pod))
        .collect();
    let needed: BTreeSet<String> = needs
        .iter()
        .map(|need| need.attachment_on(node_name))
        .collect();
    let state = |it: &VolumeAttachment| {
        pending.get(it.uid()).copied().unwrap_or(PendingDetach {
            since: cx.now,
            is_requested: false,
        })
    };
    // Attachments with other names were not created by this controller.
    let attachments = cache.on_node::<VolumeAttachment>(node_name).map(|it| &**it);
    let (usable, unneeded): (Vec<&VolumeAttachment>, Vec<_>) = attachments
        .filter(|it| it.name().starts_with("csi-") && !it.is_terminating())
        .partition(|it| needed.contains(it.name()) && !state(it).is_requested);
    *pending = unneeded
        .iter()
        .map(|it| (it.uid().to_owned(), state(it)))
        .collect();

    let is_overdue = |it: &&&VolumeAttachment| {
        pending
            .get(it.uid())
            .is_some_and(|it| plan.is_due(after(it.since, MAX_WAIT_FOR_UNMOUNT_SECONDS), cx.now))
    };
    let overdue: BTreeSet<&str> = unneeded
        .iter()
        .filter(is_overdue)
        .map(|it| it.name())
        .collect();
    let requested: BTreeSet<String> = pending
        .iter()
        .filter(|(_, it)| it.is_requested)
        .map(|(uid, _)| uid.clone())
        .collect();
    let can_detach = |attachment: &VolumeAttachment, node: Option<&Node>| {
        let is_overdue = overdue.contains(attachment.name());
        let Some(volumes) = node.map(NodeVolumes::of) else {
            return is_overdue;
        };
        requested.contains(attachment.uid())
            || !volumes
                .in_use
                .iter()
                .any(|volume| is_attachment_of(attachment, volume))
            || volumes.is_out_of_service
            || (is_overdue && !volumes.is_ready)
            || !requires_attach(cache, &attachment.spec.attacher)
    };
    let node = cache.named::<Node>("", node_name).map(|node| &**node);
    let (detachable, mounted): (Vec<_>, Vec<_>) =
        unneeded.into_iter().partition(|it| can_detach(it, node));
    if let Some(node) = node {
        report_attached(node, &needs, &usable, &mounted, &mut plan);
    }
    if !plan.is_empty() || detachable.is_empty() {
        return Plan {
            has_next_stage: true,
            ..plan
        };
    }

    let read = LiveRead::GetObject(ObjectRef::of::<Node>(Key::cluster(node_name)));
    let live = match cx.live_reads.get(&read) {
        Some(LiveReadResult::Absent) => None,
        Some(LiveReadResult::Document(node))
            if let Ok(node) = Node::from_json(&node.to_string()) =>
        {
            Some(node)
        }
        _ => return Plan::with_live_reads(vec![read]),
    };
    let listed = live
        .as_ref()
        .map(|node| NodeVolumes::of(node).attached)
        .unwrap_or_default();
    let (safe, postponed): (Vec<_>, Vec<_>) = detachable.into_iter().partition(|it| {
        can_detach(it, live.as_ref()) && !listed.iter().any(|volume| is_attachment_of(it, volume))
    });
    if !postponed.is_empty() {
        plan.requeue_at(after(cx.now, 1));
    }
    for attachment in &safe {
        pending
            .entry(attachment.uid().to_owned())
            .and_modify(|it| it.is_requested = true);
    }
    plan.push_parallel(
        safe.into_iter()
            .map(|it| delete::<VolumeAttachment>(&it.metadata))
            .collect(),
    );
    plan
}

/// Plans the update of `volumesAttached`: the `usable` attachments that are attached, and those that are still `mounted`.
fn report_attached(
    node: &Node,
    needs: &[Need],
    usable: &[&VolumeAttachment],
    mounted: &[&VolumeAttachment],
    plan: &mut Plan,
) {
    let listed = NodeVolumes::of(node).attached;
    let is_mounted = |volume: &&&str| mounted.iter().any(|it| is_attachment_of(it, volume));
    let mut attached: BTreeSet<String> = listed
        .iter()
        .filter(is_mounted)
        .map(|it| (*it).to_owned())
        .collect();
    let ready = usable
        .iter()
        .filter(|it| it.status.as_ref().is_some_and(|status| status.attached));
    let ready: BTreeSet<&str> = ready.map(|it| it.name()).collect();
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
        let body = json!({"status": {"volumesAttached": (!volumes.is_empty()).then_some(volumes)}});
        plan.push_sequential(status_patch::<Node>(&node.metadata, body));
    }
}

/// Compares by name, because the PersistentVolume of the attachment may be deleted.
fn is_attachment_of(attachment: &VolumeAttachment, unique_name: &str) -> bool {
    split_unique_volume_name(unique_name).is_some_and(|(driver, handle)| {
        attachment_name(handle, driver, &attachment.spec.node_name) == attachment.name()
    })
}

// === impl NodeVolumes ===

impl<'a> NodeVolumes<'a> {
    pub(super) fn of(node: &'a Node) -> Self {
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
