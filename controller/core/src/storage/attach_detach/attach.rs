//! Creates the VolumeAttachments of one volume. Unless its access modes allow several nodes, the
//! next attachment is only created when the previous one is gone.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::Object as _;
use api_typed::storage::{claim_key, unique_name, volume_access_modes};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::json;

use super::{RequiredVolume, required_volumes};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::Context;
use crate::framework::plan::{EventInfo, LiveRead, LiveReadResult, Plan, PlannedWrite, create};
use crate::framework::time::add_seconds;
use crate::framework::write::RestMapping;

/// Interval at which a volume that is attached elsewhere is checked again. Usually a watch reports
/// the detach earlier.
const RETRY_SECONDS: i64 = 60;

/// Plans the attachments of a volume. If pods on several nodes compete for it, the oldest pod wins.
pub(super) fn reconcile(cache: &Cache, key: &Key, cx: &Context) -> Plan {
    let claims = cache
        .referring_to::<PersistentVolume>(key)
        .filter_map(|volume| claim_key(volume));
    let pods = claims.flat_map(|claim| cache.referring_to::<Pod>(&claim));
    let mut needs: Vec<RequiredVolume> =
        pods.flat_map(|pod| required_volumes(*cache, pod)).collect();
    needs.retain(|need| unique_name(need.volume).as_deref() == Some(&*key.name));
    needs.sort_by_key(|need| need.pod.creation_timestamp());

    let mut plan = Plan::default();
    let mut creations = BTreeMap::new();
    for need in needs
        .iter()
        .filter(|need| cache.named::<Node>("", need.node).is_some())
    {
        if let Some(attachment) =
            cache.named::<VolumeAttachment>("", &need.attachment_on(need.node))
        {
            let error = attachment
                .status
                .as_ref()
                .and_then(|status| status.attach_error.as_ref()?.message.as_ref());
            if let Some(error) = error {
                plan.events
                    .push(failure_event(need, "AttachVolume.Attach failed", error));
            }
            continue;
        }

        if !allows_several_nodes(need.volume) {
            // List the attachments live: the cache can miss an attachment that the previous leader
            // created, or whose creation timed out.
            let list = LiveRead::List(RestMapping::of::<VolumeAttachment>(), String::new());
            let Some(LiveReadResult::Listed(listed)) = cx.live_reads.get(&list) else {
                return Plan::with_live_reads(vec![list]);
            };

            let existing = listed
                .iter()
                .filter_map(|meta| meta.name.as_deref())
                .collect();
            let mut nodes = attached_nodes(cache, need, &existing);
            nodes.extend(creations.keys());
            if nodes.iter().any(|node| *node != need.node) {
                plan.events.push(failure_event(
                    need,
                    "Waiting for detach",
                    &describe_users(need, &needs, &nodes),
                ));
                plan.requeue_at(add_seconds(cx.now, RETRY_SECONDS));
                continue;
            }
        }
        creations.insert(need.node, create_attachment(need));
    }

    plan.push_parallel(creations.into_values().collect());
    plan
}

fn allows_several_nodes(volume: &PersistentVolume) -> bool {
    volume_access_modes(volume)
        .iter()
        .any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Returns the nodes to which a volume is or may be attached, given the names of all existing
/// attachments.
fn attached_nodes<'a>(
    cache: &Cache<'a>,
    need: &RequiredVolume,
    existing: &BTreeSet<&str>,
) -> BTreeSet<&'a str> {
    let mut nodes: BTreeSet<&str> = cache
        .all::<VolumeAttachment>()
        .map(|attachment| &*attachment.spec.node_name)
        .collect();

    // An attachment that is not cached can belong to any node.
    if existing
        .iter()
        .any(|name| cache.named::<VolumeAttachment>("", name).is_none())
    {
        nodes.extend(cache.all::<Node>().map(|node| node.name()));
    }

    nodes.retain(|node| existing.contains(&*need.attachment_on(node)));
    nodes
}

fn create_attachment(need: &RequiredVolume) -> PlannedWrite {
    let object = json!({
        "metadata": {"name": need.attachment_on(need.node)},
        "spec": {
            "attacher": need.driver,
            "nodeName": need.node,
            "source": {"persistentVolumeName": need.volume.name()},
        },
    });
    create::<VolumeAttachment>(None, object).on_failure(failure_event(
        need,
        "AttachVolume.Attach failed",
        "",
    ))
}

/// Says which pods use a volume on other nodes. Pods of other namespaces are not named.
fn describe_users(
    waiting: &RequiredVolume,
    needs: &[RequiredVolume],
    nodes: &BTreeSet<&str>,
) -> String {
    let users = needs
        .iter()
        .filter(|need| need.node != waiting.node && nodes.contains(need.node));
    let (same_namespace, other_namespaces): (Vec<&Pod>, Vec<&Pod>) = users
        .map(|need| need.pod)
        .partition(|pod| pod.namespace() == waiting.pod.namespace());

    if !same_namespace.is_empty() {
        let names: Vec<&str> = same_namespace.iter().map(|pod| pod.name()).collect();
        return format!("Volume is already used by pod(s) {}", names.join(", "));
    }
    if !other_namespaces.is_empty() {
        let count = other_namespaces.len();
        return format!("Volume is already used by {count} pod(s) in different namespaces");
    }
    "Volume is already exclusively attached to one node, waiting on detach before it can be \
     attached to another node"
        .to_owned()
}

fn failure_event(need: &RequiredVolume, what: &str, why: &str) -> EventInfo {
    let message = format!("{what} for volume {:?}: {why}", need.volume.name());
    EventInfo::warning(need.pod, "FailedAttachVolume", message)
}
