//! What an App runs. After a failure, and during a rollout, that is not its `spec`.

use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::Value;

use super::{
    App, AppSpec, AppStatus, KeptImage, ObjectId, Revision, STOPPED, Workload, entry_digest,
    is_worker_entry, pod_template_mut, stop,
};
use crate::object::Object as _;

/// Revision whose content is unknown.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("revision {0} cannot be applied, because its ControllerRevision is missing or was changed")]
pub struct LostRevision(pub i64);

/// Returns the ControllerRevision with a name.
type Stored<'a, 'b> = &'b dyn Fn(&str) -> Option<&'a ControllerRevision>;

impl App {
    /// Returns the content of a kept revision.
    ///
    /// # Errors
    /// If the revision is not kept, or its ControllerRevision is missing or was changed.
    pub fn content(
        &self,
        status: &AppStatus,
        number: i64,
        stored: Stored,
    ) -> Result<AppSpec, LostRevision> {
        let content = |revision: &Revision| {
            let verified =
                stored(&revision.name).and_then(|stored| revision.verified_spec_of(stored));
            verified.or_else(|| (revision.digest == self.spec.digest()).then(|| self.spec.clone()))
        };
        status
            .revision(number)
            .and_then(content)
            .ok_or(LostRevision(number))
    }

    /// Returns the content of the target revision, with the images that a rollback has kept.
    ///
    /// # Errors
    /// If the content of one of these revisions is unknown.
    pub fn target_spec(&self, status: &AppStatus, stored: Stored) -> Result<AppSpec, LostRevision> {
        let mut spec = self.content(status, status.target_revision, stored)?;
        for kept in &status.kept {
            if kept.is_whole_workload() {
                spec.keep_workload(&kept.service, &self.content(status, kept.revision, stored)?);
            } else {
                spec.keep_image(kept);
            }
        }

        // A stop is the user's word, also if its revision fails.
        for entry in &mut spec.objects {
            let latest = self.spec.entry(&ObjectId::of(entry));
            if let Some(cause) =
                latest.and_then(|entry| entry["metadata"]["annotations"][STOPPED].as_str())
            {
                stop(entry, cause);
            }
        }
        Ok(spec)
    }

    /// Returns the objects as they are in the cluster: those of the target revision that are applied, and of earlier
    /// ones those that are not yet replaced or pruned. `stored` are the ControllerRevisions of the App.
    ///
    /// # Errors
    /// If the content of the target revision is unknown.
    pub fn applied_spec(&self, stored: &[ControllerRevision]) -> Result<AppSpec, LostRevision> {
        let Some(status) = self
            .status
            .as_ref()
            .filter(|status| !status.revisions.is_empty())
        else {
            return Ok(AppSpec {
                rollout: self.spec.rollout.clone(),
                ..AppSpec::default()
            });
        };
        let named = |name: &str| stored.iter().find(|revision| revision.name() == name);
        let mut spec = self.target_spec(status, &named)?;

        // Only the status decides which entry is taken, so the ControllerRevisions need no verification.
        let contents = status
            .revisions
            .iter()
            .rev()
            .filter_map(|revision| named(&revision.name));
        let earlier = contents
            .filter_map(|revision| revision.data.0["objects"].as_array())
            .flatten();

        for workload in &status.workloads {
            let Some(applied) = &workload.applied_digest else {
                continue;
            };
            let id = ObjectId::new("apps", &workload.kind, &workload.name);
            let entry = earlier
                .clone()
                .find(|entry| ObjectId::of(entry) == id && entry_digest(entry) == *applied);
            if entry.is_some() || applied.is_empty() {
                spec.objects.retain(|entry| ObjectId::of(entry) != id);
                spec.objects.extend(entry.cloned());
            }
        }

        for id in &status.objects {
            let is_unapplied = status
                .workloads
                .iter()
                .any(|workload| workload.kind == id.kind && workload.name == id.name);
            if spec.entry(id).is_some() || is_unapplied {
                continue;
            }

            // The newest entry may be of a revision that was superseded before it was applied. It
            // is only the best estimate if the status has no digest, as for a terminating object.
            let mut entries = earlier.clone().filter(|entry| ObjectId::of(entry) == *id);
            let newest = entries.clone().next();
            let removed = status.removed.iter().find(|removed| removed.id == *id);
            let applied = removed.and_then(|removed| {
                entries.find(|entry| entry_digest(entry) == removed.applied_digest)
            });
            spec.objects.extend(applied.or(newest).cloned());
        }
        Ok(spec)
    }
}

impl AppSpec {
    /// Returns the entry with an identity.
    pub fn entry(&self, id: &ObjectId) -> Option<&Value> {
        self.objects
            .iter()
            .find(|entry| entry["metadata"]["name"] == *id.name && ObjectId::of(entry) == *id)
    }

    /// Gives a container the image that a rollback leaves in place.
    pub fn keep_image(&mut self, kept: &KeptImage) {
        for entry in &mut self.objects {
            if Workload::service_of(entry) == Some(kept.service.as_str())
                && (!ObjectId::of(entry).is_job() || is_worker_entry(entry))
                && let Some(template) = pod_template_mut(entry)
            {
                set_image(template, &kept.container, &kept.image);
            }
        }
    }
}

/// Sets the image of a container in a pod template. Init containers with the same image get the
/// image too, because they work on the same files.
fn set_image(template: &mut Value, name: &str, image: &str) {
    let mut replaced = None;
    for list in ["/spec/containers", "/spec/initContainers"] {
        let of_main_container = replaced.clone();
        let containers = template.pointer_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let is_named = container["name"] == name;
            if let Some(field) = container.get_mut("image")
                && (is_named || of_main_container.as_ref() == Some(&*field))
            {
                replaced = Some(std::mem::replace(field, image.into()));
            }
        }
    }
}
