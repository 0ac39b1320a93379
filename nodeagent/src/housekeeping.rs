//! Periodic tasks: log rotation, volume updates, image garbage collection and resource usage
//! samples.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cri::{ContainerId, ContainerState};
use jiff::Timestamp;
use nodeagent_core::image_gc;
use nodeagent_core::lifecycle::PodEvent;
use nodeagent_core::pod;
use nodeagent_core::stats::StatsSample;

use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::{container_log, machine};

const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of resource usage samples. After a change in load, an autoscaler needs up to three: one
/// that shows the change, one in which the added pods start, and one that measures them.
const STATS_INTERVAL: Duration = Duration::from_secs(5);
/// Volumes are updated every this many housekeeping intervals.
const VOLUME_UPDATE_ROUNDS: u32 = 6;
/// Archived logs are pruned every this many housekeeping intervals, and so before each collection
/// of images.
const LOG_PRUNE_ROUNDS: u32 = 6;
/// Images are garbage-collected every this many housekeeping intervals.
const IMAGE_GC_ROUNDS: u32 = 30;

pub(crate) async fn run(pods: Arc<PodManager>) {
    let mut round: u32 = 0;
    loop {
        tokio::time::sleep(HOUSEKEEPING_INTERVAL).await;
        round = round.wrapping_add(1);

        rotate_logs(&pods).await;
        refresh_volumes(&pods, round);
        pods.node
            .probe_metrics
            .lock()
            .retain(|uid| pods.workers().contains_key(uid));
        if round.is_multiple_of(LOG_PRUNE_ROUNDS) {
            prune_logs(&pods, false).await;
        }
        if round.is_multiple_of(IMAGE_GC_ROUNDS) {
            collect_images(&pods).await;
        }
    }
}

/// Samples the resource usage of the node and its containers periodically.
pub(crate) async fn collect_stats(pods: Arc<PodManager>) {
    let node = &pods.node;
    let started_at = Instant::now();
    let mut ticks = tokio::time::interval(STATS_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let at = Timestamp::now();
        match tokio::try_join!(node.runtime.node_stats(), node.runtime.stats()) {
            Ok((node_stats, containers)) => {
                let sample = StatsSample {
                    at,
                    node: node_stats,
                    containers,
                };
                node.stats
                    .lock()
                    .add_sample(started_at.elapsed(), sample.clone());
                let handles: Vec<_> = pods.workers().values().cloned().collect();
                pods.history.record(node, handles, sample).await;
            }
            Err(error) => tracing::warn!(%error, "cannot read the resource usage"),
        }
    }
}

/// Returns the running containers of a pod, with the paths of their logs. The log of an exited
/// container cannot be rotated, because no shim would open a new file.
fn open_logs(pods: &PodManager, handle: &PodHandle) -> Vec<(ContainerId, PathBuf)> {
    let machine = handle.state_machine();
    let pod = machine.pod();

    let mut logs = Vec::new();
    for container in pod::all_containers(pod) {
        if let Some((Some(current), _)) = machine.container_instances(&container.name)
            && matches!(current.state, ContainerState::Running { .. })
        {
            let path = pods.node.logs.path(pod, &current.name, current.attempt);
            logs.push((current.id.clone(), path));
        }
    }
    logs
}

async fn rotate_logs(pods: &PodManager) {
    let handles: Vec<_> = pods.workers().values().cloned().collect();
    for handle in handles {
        for (id, path) in open_logs(pods, &handle) {
            let logs = &pods.node.logs;
            let rotated = {
                let _renames = logs.renames.lock();
                container_log::rotate(&path, Timestamp::now(), |file| logs.archive_file(file))
            };
            match rotated {
                Ok(false) => {}
                Ok(true) => {
                    if let Err(error) = pods.node.runtime.reopen_log(&id).await {
                        tracing::warn!(id = id.0, %error, "cannot reopen a rotated log");
                    }
                }
                Err(error) => tracing::warn!(?path, %error, "cannot rotate a log"),
            }
        }
    }
}

/// Removes archived logs beyond their limits, and all of them under disk pressure.
pub(crate) async fn prune_logs(pods: &PodManager, has_pressure: bool) {
    let bound: BTreeSet<String> = pods.workers().keys().cloned().collect();
    let logs = pods.node.logs.clone();
    let full_dir = if has_pressure {
        Some(pods.node.config.data_dir.clone())
    } else {
        None
    };

    match tokio::task::spawn_blocking(move || logs.prune(&bound, full_dir.as_deref())).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot remove archived logs"),
        Err(error) => tracing::debug!(%error, "the task that prunes logs did not finish"),
    }
}

/// Updates the volumes of the pods whose turn it is, so that not all pods send their requests at
/// the same time.
fn refresh_volumes(pods: &PodManager, round: u32) {
    for (uid, handle) in pods.workers().iter() {
        let turn = uid.bytes().map(u32::from).fold(round, u32::wrapping_add);
        if turn.is_multiple_of(VOLUME_UPDATE_ROUNDS) {
            handle.send(PodEvent::VolumesOutdated);
        }
    }
}

/// Returns the names of the images to keep although no container uses them: the `image` volumes of
/// all pods, and, unless the node is under pressure, the images of the pods whose volumes are
/// replicated to it.
fn volume_images(pods: &PodManager) -> BTreeSet<String> {
    let handles: Vec<_> = pods.workers().values().cloned().collect();
    let mut names = BTreeSet::new();
    if pods.node.pressure.borrow().is_empty() {
        names = pods
            .node
            .volumes
            .with_assignments(|assignments, _, _| assignments.images());
    }
    for handle in handles {
        let machine = handle.state_machine();
        let volumes = pod::spec(machine.pod()).volumes.iter().flatten();
        names.extend(volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone()));
    }
    names
}

/// Removes old releases of the cluster's images, and other unused images if the disk is nearly
/// full.
pub(crate) async fn collect_images(pods: &PodManager) {
    let Some(disk) = machine::disk(&pods.node.config.data_dir) else {
        return;
    };
    let runtime = &pods.node.runtime;
    let (images, containers) = match (runtime.list_images().await, runtime.list_containers().await)
    {
        (Ok(images), Ok(containers)) => (images, containers),
        (Err(error), _) | (_, Err(error)) => {
            tracing::warn!(%error, "cannot list images and containers; removing no images");
            return;
        }
    };

    // Collect the names and IDs under which images are used.
    let mut used: BTreeSet<String> = containers
        .into_iter()
        .flat_map(|container| [container.image_id, container.image])
        .collect();
    for name in volume_images(pods) {
        match runtime.image_status(&name).await {
            Ok(image) => used.extend(image.map(|image| image.id)),
            Err(cri::RuntimeError::InvalidImageName { .. }) => {}
            Err(error) => {
                tracing::warn!(image = name, %error, "cannot look up the image of a volume");
                return;
            }
        }
    }

    let in_use = images
        .iter()
        .filter(|image| {
            used.contains(&image.id)
                || image
                    .digests
                    .iter()
                    .chain(&image.tags)
                    .any(|name| used.contains(name))
        })
        .map(|image| image.id.clone())
        .collect();
    for id in image_gc::plan(disk, &images, &in_use, Timestamp::now()) {
        match runtime.remove_image(&id).await {
            Ok(()) => tracing::info!(id, "removed an unused image to free disk space"),
            Err(error) => tracing::warn!(id, %error, "cannot remove an unused image"),
        }
    }
}
