//! Records which images have started on which volumes, and decides what a rollback leaves in
//! place. [`StartedImages`](api_typed::app::StartedImages) has the rules.
//!
//! Starts are read from the pods, whichever revision created them, and also during a rollback. A
//! kept image is *new* until a release or a rollback has completed with it. A service with a new
//! image may be migrating its data, so a rollback does not stop the service before it is ready.

use std::collections::BTreeSet;

use api_typed::app::{
    AppObjects, AppSpec, AppStatus, KeptImage, Location, ObjectId, PodOwner, SpecError, Workload,
    WorkloadKind, Writers, overlap,
};
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, is_ready, node_name, phase};
use api_typed::pod_failure::{self, ContainerFailure, exits, is_lost};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::objects::cached_workload;
use super::view::{Stage, View};
use crate::framework::merge_patch::to_json;
use crate::framework::time::add_seconds;

/// Seconds after its creation in which a pending pod is expected to start at any moment.
const IMMINENT_START_SECONDS: i64 = 60;

/// Workload in the cluster whose images can stay.
pub(super) struct LiveWorkload<'a> {
    id: ObjectId,
    /// Writers of the current template.
    writers: Writers,
    /// Pods of all templates, each with its writers.
    pods: Vec<(&'a Pod, Writers)>,
}

/// Workload that a rollback must not stop yet, because it may be migrating its data.
#[derive(Clone)]
pub(super) struct Migration {
    pub id: ObjectId,
    pub service: String,
    volumes: BTreeSet<Location>,
}

/// Updates `status.startedImages`, and returns the workloads that it has looked at.
///
/// # Errors
/// If a workload cannot be read.
pub(super) fn record<'a>(
    view: &View<'a>,
    status: &mut AppStatus,
) -> Result<Vec<LiveWorkload<'a>>, SpecError> {
    if view.stage == Stage::Settled {
        return Ok(Vec::new());
    }

    let target = view.objects.possible_writers();
    let mut failed = None;
    if view.stage == Stage::RollingBack {
        // Error ignored: an unreadable revision has failed for that reason, and has no policies.
        failed = AppObjects::parse(&view.app.spec).ok();
    }
    let latest = failed.as_ref().unwrap_or(view.objects);
    let mut workloads = Vec::new();
    for id in view.live.keys() {
        workloads.extend(LiveWorkload::read(view, id, latest)?);
    }

    let revision = status.revisions.last().map_or(0, |last| last.number);
    let started = &mut status.started_images;

    // Nothing is recorded between releases, when an idle service can have started and stopped.
    if view.beginning() == Some(true) {
        for workload in &workloads {
            for (writer, image) in &workload.writers {
                if !workload.cannot_start(view.now) {
                    started.record(writer, image, revision - 1, &workload.writers);
                }
            }
        }
        started.record_completion(revision - 1);
    }

    for workload in &workloads {
        for (writer, image) in workload.last_starts() {
            // A rolling update can replace a pod of the earlier template after the new pod started.
            let is_leftover = workload.writers.get(&writer) != Some(&image)
                && started
                    .of(&writer)
                    .is_some_and(|start| start.earlier.contains(&image));
            if !is_leftover {
                started.record(&writer, &image, revision, &target);
            }
        }
    }
    started.record_departures(&target, revision);
    started.apply_policies(latest);
    Ok(workloads)
}

/// Returns whether a service has an image that is new, and is among the `kept` images.
pub(super) fn has_new_image(status: &AppStatus, kept: &[KeptImage], owner: &PodOwner) -> bool {
    let mut images = owner
        .all_containers()
        .filter_map(|container| container.image.as_deref());
    images.any(|image| is_new(status, kept, owner.service, image))
}

fn is_new(status: &AppStatus, kept: &[KeptImage], service: &str, image: &str) -> bool {
    kept.iter().any(|kept| kept.image == image) && status.started_images.is_new(service, image)
}

/// Returns whether a rollback from the `failed` revision would change no object.
pub(super) fn returns_nothing(failed: &AppSpec, fallback: &AppSpec, kept: &[KeptImage]) -> bool {
    let mut result = fallback.clone();
    for image in kept {
        result.keep_image(image);
    }

    let without_tasks = |spec: &AppSpec| {
        let mut entries = spec.objects.clone();
        entries.retain(|entry| !ObjectId::of(entry).is_job());
        entries
    };
    without_tasks(&result) == without_tasks(failed)
}

/// Returns the workloads that a rollback must not stop yet.
pub(super) fn migrations(
    view: &View,
    status: &AppStatus,
    workloads: &[LiveWorkload],
) -> Vec<Migration> {
    if view.stage != Stage::RollingBack {
        return Vec::new();
    }

    let mut migrations = Vec::new();
    for workload in workloads {
        for (pod, writers) in &workload.pods {
            if !is_active(pod) || is_ready(pod) || is_failing(pod, view.now) {
                continue;
            }

            let migrating = writers.iter().find(|(writer, image)| {
                if has_started(pod, &writer.container) {
                    return is_new(status, &status.kept, &writer.service, image);
                }
                // The node reports a start a moment after the start.
                let last = status.started_images.of(writer);
                is_about_to_start(pod, view.now) && last.is_none_or(|last| last.image != **image)
            });
            if let Some((writer, _)) = migrating {
                migrations.push(Migration {
                    id: workload.id.clone(),
                    service: writer.service.clone(),
                    volumes: writers
                        .keys()
                        .filter_map(|writer| writer.volume.clone())
                        .collect(),
                });
            }
        }
    }

    // The rollback has nothing to do for a workload that has its entry.
    migrations.retain(|migration| {
        let wanted = view.digests.get(&migration.id);
        wanted.is_none_or(|digest| digest != view.applied_digest(&migration.id))
    });
    migrations
}

/// Returns why a rollback cannot write a workload yet: the write would stop a migration.
pub(super) fn wait_for_migration(view: &View, workload: &Workload) -> Option<String> {
    if workload.kind == WorkloadKind::Job || view.is_applied(workload) {
        return None;
    }

    let migration = view.migrations.iter().find(|migration| {
        migration.id == workload.id || overlap(&migration.volumes, &workload.locations).is_some()
    })?;
    Some(format!(
        "waiting until {} is ready with its new image, because it may be migrating its data",
        migration.service
    ))
}

// === impl LiveWorkload ===

impl<'a> LiveWorkload<'a> {
    /// Reads a workload, unless it does not exist. The `latest` revision has its policy.
    fn read(
        view: &View<'a>,
        id: &ObjectId,
        latest: &AppObjects,
    ) -> Result<Option<Self>, SpecError> {
        let Some(object) = cached_workload(view, id) else {
            return Ok(None);
        };
        let Some(owner) = PodOwner::parse(&object)? else {
            return Ok(None);
        };
        let policy = latest
            .pod_owner(owner.service)
            .unwrap_or(&owner)
            .rollback_policy();

        let mut workload = Self {
            id: id.clone(),
            writers: owner.writers(policy),
            pods: Vec::new(),
        };
        workload.add_pods(view, &owner, &owner.writers(policy));

        for set in view.cache.owned_by::<ReplicaSet>(owner.metadata.uid()) {
            if view.cache.owned_by::<Pod>(set.uid()).next().is_none() {
                continue;
            }
            let object = to_json(set.as_ref());
            if let Some(mut set) = PodOwner::parse(&object)? {
                set.service = owner.service;
                workload.add_pods(view, &set, &set.writers(policy));
            }
        }
        Ok(Some(workload))
    }

    /// Adds the pods of an owner. Cached pods have no mounts, so they get the writers of the
    /// owner's template, but with their own images.
    fn add_pods(&mut self, view: &View<'a>, owner: &PodOwner, of_template: &Writers) {
        for pod in view.cache.owned_by::<Pod>(owner.metadata.uid()) {
            let mut writers = Writers::new();
            for writer in of_template.keys() {
                if let Some(image) = image_of(pod, &writer.container) {
                    writers.insert(writer.clone(), image.to_owned());
                }
            }
            self.pods.push((pod.as_ref(), writers));
        }
    }

    /// Returns for each writer the image of the newest pod in which the writer has started.
    fn last_starts(&self) -> Writers {
        let mut pods: Vec<_> = self.pods.iter().collect();
        pods.sort_by_key(|(pod, writers)| (pod.creation_timestamp(), *writers == self.writers));

        let mut starts = Writers::new();
        for (pod, writers) in pods {
            for (writer, image) in writers {
                if has_started(pod, &writer.container) {
                    starts.insert(writer.clone(), image.clone());
                }
            }
        }
        starts
    }

    /// Returns whether a pod is stuck before its start, for example for lack of its image.
    fn cannot_start(&self, now: Timestamp) -> bool {
        self.pods
            .iter()
            .any(|(pod, _)| phase(pod) == "Pending" && is_failing(pod, now))
    }
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    })
}

fn image_of<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    containers(pod)
        .find(|container| container.name == name)?
        .image
        .as_deref()
}

/// Returns whether the image of a container has started in a pod, perhaps in an init container.
fn has_started(pod: &Pod, container: &str) -> bool {
    let image = image_of(pod, container);
    let mut statuses = container_statuses(pod)
        .filter(|status| image_of(pod, &status.name) == image)
        .peekable();
    if statuses.peek().is_none() {
        return phase(pod) == "Running";
    }

    statuses.any(|status| {
        // A container that is deleted before its start is reported as lost.
        let has_run = exits(status)
            .iter()
            .any(|(_, exit)| !is_lost(exit) && exit.reason.as_deref() != Some("StartError"));
        // Cached pods have no state for a container that runs or is being created.
        let may_run = status
            .state
            .as_ref()
            .is_none_or(|state| state.running.is_some());
        has_run || status.started == Some(true) || may_run && phase(pod) == "Running"
    })
}

fn is_about_to_start(pod: &Pod, now: Timestamp) -> bool {
    node_name(pod).is_some() && now < add_seconds(pod.creation_timestamp(), IMMINENT_START_SECONDS)
}

/// Returns whether a container of a pod cannot start, or is in a crash loop.
fn is_failing(pod: &Pod, now: Timestamp) -> bool {
    container_statuses(pod)
        .filter_map(|status| pod_failure::of_container(pod, status, now))
        .any(|failure| !matches!(failure, ContainerFailure::Restarted { .. }))
}
