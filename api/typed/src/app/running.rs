//! What an App runs. After a failure, and during a rollout, that is not its `spec`.

use k8s_openapi::api::apps::v1::ControllerRevision;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    App, AppSpec, AppStatus, DEPENDS_ON, ObjectId, Revision, STOPPED, VARIABLES_PREFIX, Workload,
    entry_digest, stop, template_owner,
};
use crate::object::Object as _;

/// Service that an automatic rollback has left at a later revision than its target.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct KeptService {
    /// Name of the service.
    pub service: String,
    /// Revision whose workload it has.
    pub revision: i64,
}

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
            let verified = stored(&revision.name).and_then(|it| revision.verified_spec_of(it));
            verified.or_else(|| (revision.digest == self.spec.digest()).then(|| self.spec.clone()))
        };
        status
            .revision(number)
            .and_then(content)
            .ok_or(LostRevision(number))
    }

    /// Returns the content of the target revision, with the workloads that a rollback has kept.
    ///
    /// # Errors
    /// If the content of one of these revisions is unknown.
    pub fn target_spec(&self, status: &AppStatus, stored: Stored) -> Result<AppSpec, LostRevision> {
        let mut spec = self.content(status, status.target_revision, stored)?;
        for KeptService { service, revision } in &status.kept {
            spec.keep(service, &self.content(status, *revision, stored)?);
        }

        // A stop is the user's word, also if its revision fails.
        for entry in &mut spec.objects {
            let latest = self.spec.entry(&ObjectId::of(entry));
            if let Some(cause) =
                latest.and_then(|it| it["metadata"]["annotations"][STOPPED].as_str())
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
        let named = |name: &str| stored.iter().find(|it| it.name() == name);
        let mut spec = self.target_spec(status, &named)?;

        // Only the status decides which entry is taken, so the ControllerRevisions need no verification.
        let contents = status
            .revisions
            .iter()
            .rev()
            .filter_map(|revision| named(&revision.name));
        let earlier = contents
            .filter_map(|it| it.data.0["objects"].as_array())
            .flatten();

        for workload in &status.workloads {
            let Some(applied) = &workload.applied_digest else {
                continue;
            };
            let id = ObjectId::new("apps", &workload.kind, &workload.name);
            let entry = earlier
                .clone()
                .find(|it| ObjectId::of(it) == id && entry_digest(it) == *applied);
            if entry.is_some() || applied.is_empty() {
                spec.objects.retain(|it| ObjectId::of(it) != id);
                spec.objects.extend(entry.cloned());
            }
        }

        for id in &status.objects {
            let is_unapplied = status
                .workloads
                .iter()
                .any(|it| it.kind == id.kind && it.name == id.name);
            if spec.entry(id).is_none() && !is_unapplied {
                spec.objects
                    .extend(earlier.clone().find(|it| ObjectId::of(it) == *id).cloned());
            }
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

    /// Replaces the workload of a service by that of a `later` revision, with the objects that only it refers to.
    fn keep(&mut self, service: &str, later: &Self) {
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
            let is_used_by = |entry: &Value| {
                refers_to(&template_owner(entry)["spec"]["template"]["spec"], &id.name)
            };
            let is_input = id.is_claim()
                || ["ConfigMap", "Secret", "ServiceAccount"]
                    .iter()
                    .any(|it| id.is("", it));
            let is_shared = || {
                self.objects
                    .iter()
                    .any(|other| !is_own(other) && is_used_by(other))
            };
            if is_input && is_used_by(kept) && (self.entry(&id).is_none() || !is_shared()) {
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

/// Returns whether a part of an object has a reference with this name.
pub fn refers_to(value: &Value, name: &str) -> bool {
    match value {
        Value::Object(fields) => {
            ["name", "claimName", "secretName", "serviceAccountName"]
                .iter()
                .any(|field| value[field] == name)
                || fields.values().any(|field| refers_to(field, name))
        }
        Value::Array(items) => items.iter().any(|item| refers_to(item, name)),
        _ => false,
    }
}
