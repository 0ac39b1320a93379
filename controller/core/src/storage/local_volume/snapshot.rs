//! Takes and deletes the snapshots that VolumeSnapshotContents describe:
//! `docs/adr/025-local-snapshots.md`.
//!
//! The snapshots of the volumes of one pod form a *group*. They are requested together, so that
//! they show the same moment.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::local_volume::{Request, SNAPSHOT_PREFIX, SnapshotRequest, node_of};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use api_typed::snapshot::{
    CONTENT_FINALIZER, DEFAULT_FREEZE_TIMEOUT_SECONDS, VolumeSnapshotClass, VolumeSnapshotContent,
};
use api_typed::storage::{self, is_block};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::json;

use super::node_work::NodeWork;
use crate::framework::cache::Cache;
use crate::framework::plan::{EventInfo, set_finalizer};
use crate::framework::time::add_seconds;
use crate::storage::snapshot_state::{fail_content, is_listing, is_released, patch_content_status};

/// Time to wait for snapshots of the other volumes of a pod. Creation times are rounded down to
/// whole seconds, so this includes all that are created within two seconds.
const GROUP_DELAY_SECONDS: i64 = 3;

/// Returns the node that has, or must take, the snapshot of a content.
pub(super) fn content_node<'a>(
    cache: &Cache<'a>,
    content: &'a VolumeSnapshotContent,
) -> Option<&'a str> {
    if let Some(handle) = content.handle() {
        return if content.is_local() {
            Some(handle.node)
        } else {
            None
        };
    }

    let volume_name = content.spec.source.volume_handle.as_deref()?;
    node_of(cache.named::<PersistentVolume>("", volume_name)?)
}

/// Plans the next steps for the snapshots of a node. Returns the volumes that must be kept for a
/// snapshot.
pub(super) fn reconcile(cache: &Cache, work: &mut NodeWork) -> BTreeSet<String> {
    let mut sources: BTreeSet<String> = work
        .requested_snapshots()
        .map(|request| request.source.clone())
        .collect();
    if is_listing(cache) {
        work.plan.requeue_at(add_seconds(work.now, 1));
        return sources;
    }

    let mut groups: BTreeMap<&str, Vec<(&VolumeSnapshotContent, &PersistentVolume)>> =
        BTreeMap::new();
    for content in cache.all::<VolumeSnapshotContent>() {
        if content_node(cache, content) != Some(work.name)
            || !content.has_finalizer(CONTENT_FINALIZER)
        {
            continue;
        }
        let Some(volume) = content
            .pending_volume()
            .and_then(|name| cache.named::<PersistentVolume>("", name))
        else {
            reclaim(cache, content, work);
            continue;
        };

        // The volumes of a pod with several claims are collected in a group, so that their
        // snapshots are consistent.
        sources.insert(volume.name().to_owned());
        let requested = work
            .requested_snapshots()
            .find(|request| request.content == content.name())
            .cloned();
        match (requested, pod_with_other_claims(cache, volume)) {
            (Some(request), _) => take_snapshot(content, volume, request, work),
            (None, Some(pod)) => groups.entry(pod.uid()).or_default().push((content, volume)),
            (None, None) => take_snapshot(
                content,
                volume,
                new_request(cache, content, volume, volume.name()),
                work,
            ),
        }
    }

    // The requests of a group reach the node in one write.
    for (group, members) in groups {
        let newest = members
            .iter()
            .map(|(content, _)| content.creation_timestamp())
            .max();
        let due = add_seconds(newest.unwrap_or(Timestamp::MIN), GROUP_DELAY_SECONDS);
        if !work.plan.is_due(due, work.now) {
            continue;
        }
        for (content, volume) in members {
            take_snapshot(
                content,
                volume,
                new_request(cache, content, volume, group),
                work,
            );
        }
    }
    sources
}

/// Among the active pods that use a volume, returns the pod with the most claims. Returns `None` if
/// none of them has a second claim.
fn pod_with_other_claims<'a>(cache: &Cache<'a>, volume: &PersistentVolume) -> Option<&'a Pod> {
    let pods = cache
        .referring_to::<Pod>(&storage::claim_key(volume)?)
        .map(AsRef::as_ref);
    let active = pods.filter(|pod| node_name(pod).is_some() && !is_terminal(pod));
    let counted = active.map(|pod| (storage::pod_claims(pod).count(), pod));
    counted
        .filter(|(claims, _)| *claims > 1)
        .max_by_key(|(claims, pod)| (*claims, pod.uid()))
        .map(|(_, pod)| pod)
}

fn new_request(
    cache: &Cache,
    content: &VolumeSnapshotContent,
    volume: &PersistentVolume,
    group: &str,
) -> SnapshotRequest {
    let class = content.spec.volume_snapshot_class_name.as_deref();
    let timeout = class.and_then(|name| {
        cache
            .named::<VolumeSnapshotClass>("", name)?
            .freeze_timeout()
            .ok()
    });

    SnapshotRequest {
        source: volume.name().to_owned(),
        block: is_block(volume),
        content: content.name().to_owned(),
        group: group.to_owned(),
        freeze_timeout_seconds: timeout.unwrap_or(DEFAULT_FREEZE_TIMEOUT_SECONDS),
    }
}

/// Requests a snapshot, and records its result in the content.
fn take_snapshot(
    content: &VolumeSnapshotContent,
    volume: &PersistentVolume,
    request: SnapshotRequest,
    work: &mut NodeWork,
) {
    let file = format!("{SNAPSHOT_PREFIX}{}", content.uid());
    let node = work.name;

    let write = match work.request(&file, Request::Snapshot(request)) {
        None if work.node.is_none() => {
            fail_content(content, &format!("node {node} does not exist"), work.now)
        }
        None => return,
        Some(Err(error)) => fail_content(
            content,
            &format!("cannot take the snapshot on node {node}: {error}"),
            work.now,
        ),
        Some(Ok(())) => patch_content_status(
            content,
            json!({
                "creationTime": i64::try_from(work.response_time(&file).as_nanosecond()).ok(),
                "readyToUse": true,
                "restoreSize": storage::capacity_bytes(volume),
                "snapshotHandle": format!("{node}/{file}"),
            }),
        ),
    };
    work.writes.push(write);
}

/// Deletes the file of a released content with the policy `Delete`, and then lets its deletion
/// finish.
fn reclaim(cache: &Cache, content: &VolumeSnapshotContent, work: &mut NodeWork) {
    let Some(handle) = content.handle() else {
        return;
    };
    if !content.deletes_data() || !is_released(content, cache) {
        return;
    }

    match work.request(handle.file, Request::Delete) {
        None if work.node.is_some() => {}
        None => {
            let message = format!(
                "node {} does not exist; delete {} there yourself",
                work.name, handle.file
            );
            let event = EventInfo::warning(content, "SnapshotDeleteError", message);
            if let Some(write) = set_finalizer(content, CONTENT_FINALIZER, false) {
                work.writes.push(write.on_success(event));
            }
        }
        Some(Ok(())) => work
            .writes
            .extend(set_finalizer(content, CONTENT_FINALIZER, false)),
        Some(Err(error)) => {
            let message = format!("cannot delete the snapshot on node {}: {error}", work.name);
            work.plan
                .events
                .push(EventInfo::warning(content, "SnapshotDeleteError", message));
        }
    }
}
