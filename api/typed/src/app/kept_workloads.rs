//! Compatibility with the rollbacks of earlier versions of Orlop, which kept whole workloads.
//!
//! An App in that state keeps these workloads until its next revision, so an upgrade of Orlop
//! restarts none of them.

use serde_json::Value;

use super::{AppSpec, DEPENDS_ON, KeptImage, ObjectId, VARIABLES_PREFIX, Workload, pod_inputs};

impl KeptImage {
    /// Returns whether an earlier version of Orlop has written the entry, which then has no image.
    pub fn is_whole_workload(&self) -> bool {
        self.image.is_empty()
    }
}

impl AppSpec {
    /// Replaces the workload of a service by its workload in a `later` revision, with the objects
    /// that only this workload refers to.
    pub(super) fn keep_workload(&mut self, service: &str, later: &Self) {
        let is_own = |entry: &Value| Workload::service_of(entry) == Some(service);
        let Some(kept) = later.objects.iter().find(|entry| is_own(entry)) else {
            return;
        };
        let Some(entry) = self.objects.iter_mut().find(|entry| is_own(entry)) else {
            return;
        };

        // The later dependencies may not exist in this revision.
        let dependencies = entry["metadata"]["annotations"].get(DEPENDS_ON).cloned();
        entry.clone_from(kept);
        if let Some(annotations) = entry
            .pointer_mut("/metadata/annotations")
            .and_then(Value::as_object_mut)
        {
            annotations.remove(DEPENDS_ON);
            annotations.extend(dependencies.map(|value| (DEPENDS_ON.to_owned(), value)));
        }

        for object in &later.objects {
            let id = ObjectId::of(object);
            let is_used_by = |entry: &Value| pod_inputs(entry).contains(&id);
            let is_shared = || {
                self.objects
                    .iter()
                    .any(|other| !is_own(other) && is_used_by(other))
            };
            if is_used_by(kept) && (self.entry(&id).is_none() || !is_shared()) {
                self.objects.retain(|other| ObjectId::of(other) != id);
                self.objects.push(object.clone());
            }
        }

        self.secrets.extend(
            later
                .secrets
                .iter()
                .filter(|name| !name.starts_with(VARIABLES_PREFIX))
                .cloned(),
        );
        self.secrets.sort();
        self.secrets.dedup();
    }
}
