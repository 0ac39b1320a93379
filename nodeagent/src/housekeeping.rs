//! Periodic tasks: log rotation, volume updates, image garbage collection and resource usage
//! samples.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::next_images::NextImages;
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

pub(crate) async fn run(manager: Arc<PodManager>) {
    let mut round: u32 = 0;
    loop {
        tokio::time::sleep(HOUSEKEEPING_INTERVAL).await;
        round = round.wrapping_add(1);

        rotate_logs(&manager).await;
        refresh_volumes(&manager, round);
        manager
            .node
            .probe_metrics
            .lock()
            .retain(|uid| manager.workers().contains_key(uid));
        if round.is_multiple_of(LOG_PRUNE_ROUNDS) {
            prune_logs(&manager, Pruning::Routine).await;
        }
        if round.is_multiple_of(IMAGE_GC_ROUNDS) {
            collect_images(&manager).await;
        }
    }
}

/// Samples the resource usage of the node and its containers periodically.
pub(crate) async fn collect_stats(manager: Arc<PodManager>) {
    let node = &manager.node;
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
                let handles: Vec<_> = manager.workers().values().cloned().collect();
                manager.history.record(node, handles, sample).await;
            }
            Err(error) => tracing::warn!(%error, "cannot read the resource usage"),
        }
    }
}

/// Returns the running containers of a pod, with the paths of their logs. The log of an exited
/// container cannot be rotated, because no shim would open a new file.
fn running_container_logs(manager: &PodManager, handle: &PodHandle) -> Vec<(ContainerId, PathBuf)> {
    let machine = handle.state_machine();
    let pod = machine.pod();

    let mut logs = Vec::new();
    for container in pod::all_containers(pod) {
        if let Some((Some(current), _)) = machine.container_instances(&container.name)
            && matches!(current.state, ContainerState::Running { .. })
        {
            let path = manager.node.logs.path(pod, &current.name, current.attempt);
            logs.push((current.id.clone(), path));
        }
    }
    logs
}

async fn rotate_logs(manager: &PodManager) {
    let handles: Vec<_> = manager.workers().values().cloned().collect();
    for handle in handles {
        for (id, path) in running_container_logs(manager, &handle) {
            let logs = &manager.node.logs;
            let rotated = {
                let _renames = logs.renames.lock();
                container_log::rotate(&path, Timestamp::now(), |file| logs.archive_file(file))
            };
            match rotated {
                Ok(false) => {}
                Ok(true) => {
                    if let Err(error) = manager.node.runtime.reopen_log(&id).await {
                        tracing::warn!(id = id.0, %error, "cannot reopen a rotated log");
                    }
                }
                Err(error) => tracing::warn!(?path, %error, "cannot rotate a log"),
            }
        }
    }
}

/// Occasion on which archived logs are removed.
#[derive(Clone, Copy)]
pub(crate) enum Pruning {
    Routine,
    DiskPressure,
}

/// Removes archived logs beyond their limits, and all of them under disk pressure.
pub(crate) async fn prune_logs(manager: &PodManager, pruning: Pruning) {
    let pod_uids: BTreeSet<String> = manager.workers().keys().cloned().collect();
    let logs = manager.node.logs.clone();
    let full_dir = match pruning {
        Pruning::Routine => None,
        Pruning::DiskPressure => Some(manager.node.config.data_dir.clone()),
    };

    match tokio::task::spawn_blocking(move || logs.prune(&pod_uids, full_dir.as_deref())).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot remove archived logs"),
        Err(error) => tracing::debug!(%error, "the task that prunes logs did not finish"),
    }
}

/// Updates the volumes of the pods whose turn it is, so that not all pods send their requests at
/// the same time.
fn refresh_volumes(manager: &PodManager, round: u32) {
    for (uid, handle) in manager.workers().iter() {
        // The sum of the UID's bytes gives each pod a fixed offset among the rounds.
        let turn = uid.bytes().map(u32::from).fold(round, u32::wrapping_add);
        if turn.is_multiple_of(VOLUME_UPDATE_ROUNDS) {
            handle.send(PodEvent::VolumesOutdated);
        }
    }
}

/// Returns the names of the images to keep although no container uses them: the `image` volumes of
/// all pods, the images of containers that have yet to be created, and, unless the node is under
/// pressure, the [`NextImages`] and the images of the pods whose volumes are replicated to it.
fn needed_images(manager: &PodManager) -> BTreeSet<String> {
    let handles: Vec<_> = manager.workers().values().cloned().collect();
    let mut names = BTreeSet::new();
    let has_pressure = !manager.node.pressure.borrow().is_empty();
    if !has_pressure {
        names = manager
            .node
            .volumes
            .with_assignments(|assignments, _, _| assignments.images());
    }
    for handle in handles {
        let machine = handle.state_machine();
        let volumes = pod::spec(machine.pod()).volumes.iter().flatten();
        names.extend(volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone()));
        if !pod::is_terminal(machine.pod()) {
            let containers = pod::all_containers(machine.pod());
            names.extend(containers.filter_map(|container| container.image.clone()));
            if !has_pressure && let Some(next) = NextImages::of(machine.pod()) {
                names.extend(next.images);
            }
        }
    }
    names
}

/// Removes old releases of the cluster's images, and other unused images if the disk is nearly
/// full.
pub(crate) async fn collect_images(manager: &PodManager) {
    let Some(disk) = machine::disk(&manager.node.config.data_dir) else {
        return;
    };
    let runtime = &manager.node.runtime;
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
    for name in needed_images(manager) {
        match runtime.image_status(&name).await {
            Ok(image) => used.extend(image.map(|image| image.id)),
            Err(cri::RuntimeError::InvalidImageName { .. }) => {}
            Err(error) => {
                tracing::warn!(image = name, %error, "cannot look up an image; removing no images");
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
