//! Requests the snapshots of volumes on which a new image is about to start, and their return
//! after `orlop rollout undo --with-data` (docs/adr/090-the-way-back.md).
//!
//! A request is written before the workloads of its revision, so a node sees the request when it
//! mounts the volume for their pods. The rollout never waits for a snapshot.

use std::collections::BTreeSet;

use api_typed::app::snapshots::{
    DataReturn, SNAPSHOT_REQUEST, SnapshotRequest, SnapshotState, has_started, writer_images,
    writers,
};
use api_typed::app::{APP_LABEL, AppObjects, AppStatus, PodOwner, staying_images};
use api_typed::backup::{RESTORE_NUMBERS, data_identity, with_restore_number};
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, is_terminal};
use api_typed::shared_volume::is_server;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::json;

use super::history;
use super::view::{Stage, View};
use crate::framework::plan::{PlannedWrite, delete, merge_patch_at_revision};

/// Claim in the namespace of an App.
struct Volume<'a> {
    view: &'a View<'a>,
    status: &'a AppStatus,
    /// Objects of the target revision.
    objects: &'a AppObjects<'a>,
    claim: &'a PersistentVolumeClaim,
}

/// Returns the changes of requests, and the deletions of pods that must follow these changes.
pub(super) fn writes(view: &View, status: &AppStatus) -> (Vec<PlannedWrite>, Vec<PlannedWrite>) {
    let mut patches = Vec::new();
    let mut deletions = Vec::new();
    let mut deleted = BTreeSet::new();

    for claim in view
        .cache
        .in_namespace::<PersistentVolumeClaim>(view.app.namespace())
    {
        let volume = Volume {
            view,
            status,
            objects: view.objects,
            claim,
        };
        let stored = SnapshotRequest::from_claim(claim);
        let is_foreign = stored
            .as_ref()
            .is_some_and(|request| request.app != view.app.name());
        let desired = match volume.new_request(stored.as_ref()) {
            Some(request) => Some(request),
            None if is_foreign => continue,
            None => stored
                .clone()
                .and_then(|request| volume.with_return(request)),
        };

        let is_changed = desired != stored;
        if is_changed {
            patches.push(volume.patch(desired.as_ref()));
        }
        if let Some(request) = &desired
            && request.kept_number.is_some()
            && request.state(claim) != SnapshotState::Returned
        {
            for pod in volume.pods_to_stop(is_changed) {
                if deleted.insert(pod.uid().to_owned()) {
                    deletions.push(delete::<Pod>(&pod.metadata).ignore_missing_or_existing());
                }
            }
        }
    }
    (patches, deletions)
}

/// Returns whether a pod has the labels of an entry's pods.
fn is_pod_of(pod: &Pod, owner: &PodOwner<'_>) -> bool {
    let metadata = owner.template().metadata.iter();
    let mut labels = metadata.flat_map(|metadata| &metadata.labels).flatten();
    labels.all(|(name, value)| pod.label(name) == Some(value.as_str()))
}

impl Volume<'_> {
    /// Returns the request for the target revision, if that revision needs a snapshot and has not
    /// requested it yet.
    fn new_request(&self, stored: Option<&SnapshotRequest>) -> Option<SnapshotRequest> {
        let Self {
            view,
            status,
            claim,
            ..
        } = *self;
        let revision = status.revision(view.target)?;
        let mut changed = writers(self.objects, claim.name());
        if view.stage != Stage::Progressing
            || view.is_rollback
            || changed.is_empty()
            || stored.is_some_and(|request| request.revision == revision.name)
        {
            return None;
        }

        // After a return, the data belongs to the rollback, also before that has succeeded.
        let state = stored.map(|request| request.state(claim));
        let good_number = if state == Some(SnapshotState::Returned) {
            view.target - 1
        } else {
            status.fallback(view.target)?.number
        };
        // Error ignored: there is no way back to a revision whose content is lost.
        let good = history::content(view.cache, view.app, status, good_number).ok()?;
        // Error ignored: as above.
        let good_objects = AppObjects::parse(&good).ok()?;
        let images = writer_images(&good_objects, claim.name());
        let staying = staying_images(&good_objects, self.objects);
        changed.retain(|owner| staying.iter().any(|image| image.workload == owner.id));
        if changed.is_empty() || images.is_empty() {
            return None;
        }

        let request = SnapshotRequest {
            number: self.number_after(stored.map_or(0, |request| request.number)),
            app: view.app.name().to_owned(),
            revision: revision.name.clone(),
            data: data_identity(&claim.metadata),
            images,
            kept_number: None,
        };
        let pods = self.pods();
        let mut are_all_ready = true;
        for owner in changed {
            let mut own_pods = pods.iter().filter(|pod| is_pod_of(pod, owner));
            if own_pods
                .clone()
                .any(|pod| has_started(pod) && request.has_new_image(pod))
            {
                return None;
            }
            are_all_ready &= own_pods.any(|pod| is_ready(pod));
        }

        // An image that has not succeeded may have converted the files. They are good again only
        // if the good images work with them.
        if let Some(stored) = stored
            && matches!(
                state,
                Some(SnapshotState::Taken(_) | SnapshotState::Missing(_))
            )
            && !are_all_ready
        {
            let mut revisions = status.revisions.iter();
            let has_failed = revisions
                .any(|revision| revision.name == stored.revision && revision.phase.has_failed());
            if has_failed || stored.images == request.images {
                return None;
            }
        }
        Some(request)
    }

    /// Begins, cancels or ends the return to a snapshot. `None` removes the request.
    fn with_return(&self, mut request: SnapshotRequest) -> Option<SnapshotRequest> {
        let name = self.claim.name();
        let has_new_image = !writer_images(self.objects, name).is_subset(&request.images);
        if request.state(self.claim) == SnapshotState::Returned {
            // Until then, the request keeps remaining pods with the new image from the volume.
            if has_new_image || self.view.stage == Stage::Settled {
                return None;
            }
        } else if has_new_image {
            request.kept_number = None;
        } else if request.kept_number.is_none()
            && let Some(consent) = DataReturn::from_app(self.view.app)
            && consent.claims.get(name) == Some(&request.number)
        {
            request.kept_number = Some(self.number_after(request.number));
        }
        Some(request)
    }

    /// Returns the time in seconds, or a number above `earlier` if the clock was set back.
    fn number_after(&self, earlier: u64) -> u64 {
        let now = self.view.now.as_second().unsigned_abs();
        now.max(earlier.saturating_add(1))
    }

    fn patch(&self, request: Option<&SnapshotRequest>) -> PlannedWrite {
        let metadata = &self.claim.metadata;
        let text = request.map(|request| json!(request).to_string());
        let mut annotations = json!({SNAPSHOT_REQUEST: text});
        if let Some(number) = request.and_then(|request| request.kept_number) {
            // Otherwise `orlop status` would take the kept file for the remainder of a failover.
            annotations[RESTORE_NUMBERS] = json!(with_restore_number(metadata, number));
        }
        let body = json!({"metadata": {"annotations": annotations}});
        merge_patch_at_revision::<PersistentVolumeClaim>(metadata, None, body)
    }

    /// Returns the pods that use the claim and have not ended.
    fn pods(&self) -> Vec<&Pod> {
        let pods = self.view.cache.referring_to::<Pod>(&self.claim.key());
        let mut pods: Vec<&Pod> = pods.map(AsRef::as_ref).collect();
        pods.retain(|pod| !is_terminal(pod));
        pods
    }

    /// Returns the pods that keep the volume from returning. Their successors wait at the node.
    /// When the return begins, a pod that has not started may have mounted the volume too.
    fn pods_to_stop(&self, is_beginning: bool) -> Vec<&Pod> {
        let mut pods = self.pods();
        pods.retain(|pod| is_beginning || has_started(pod));

        // The NFS server of a shared volume must outlast its clients.
        if !pods.iter().all(|pod| is_server(pod)) {
            pods.retain(|pod| pod.label(APP_LABEL) == Some(self.view.app.name()));
        }
        pods.retain(|pod| {
            let is_task = pod
                .controller()
                .is_none_or(|owner| owner.api_version != "apps/v1");
            !pod.is_terminating() && (!is_task || is_server(pod) || self.view.spec.stop_jobs)
        });
        pods
    }
}
