//! Deployments of only some services, and what each deployment keeps of the revision that runs.
//!
//! The whole project is always translated, because the objects of a service depend on other
//! services.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{
    self, App, AppObjects, AppSpec, Location, ObjectId, SERVICE_LABEL, SpecError, pod_inputs,
    skip_after_rollback,
};
use compose_model::{Project, Service};
use directory_core::FILES_PREFIX;
use k8s_openapi::Resource as _;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};

use crate::names::service_label;
use crate::outputs::Requirements;
use crate::workload::joined_service;

/// Services that a command applies to. The default is all of them.
#[derive(Clone, Debug, Default)]
pub struct Selected(BTreeSet<String>);

/// Returns the value of [`SERVICE_LABEL`] of the service that an entry belongs to. Claims and
/// networks have none.
fn service_of(entry: &Value) -> Option<&str> {
    let of_policy = &entry["spec"]["podSelector"]["matchLabels"][SERVICE_LABEL];
    entry["metadata"]["labels"][SERVICE_LABEL]
        .as_str()
        .or(of_policy.as_str())
}

/// Gives all entries the versions of project directories that `translated` has. A claim has one
/// version at a time, so the next pod of another service would otherwise undo an edit.
fn share_file_versions(entries: &mut [Value], translated: &AppSpec) {
    let mut versions = BTreeMap::new();
    for template in translated.objects.iter().filter_map(app::pod_template) {
        let annotations = template["metadata"]["annotations"]
            .as_object()
            .into_iter()
            .flatten();
        versions.extend(annotations.filter(|(key, _)| key.starts_with(FILES_PREFIX)));
    }

    for template in entries.iter_mut().filter_map(app::pod_template_mut) {
        let annotations = template
            .pointer_mut("/metadata/annotations")
            .and_then(Value::as_object_mut);
        for (key, value) in annotations.into_iter().flatten() {
            if let Some(&version) = versions.get(key) {
                *value = version.clone();
            }
        }
    }
}

/// Returns whether a rollback has yet to replace or delete objects of the failed release. Even a
/// deployment of the rollback's own target then changes something.
fn has_unfinished_rollback(app: &App) -> bool {
    let Some(status) = &app.status else {
        return false;
    };
    let last = status.revisions.last();
    if last.is_none_or(|last| last.number == status.target_revision) {
        return false;
    }

    let mut workloads = status.workloads.iter();
    !status.removed.is_empty() || workloads.any(|workload| workload.applied_digest.is_some())
}

// === impl Selected ===

impl Selected {
    /// Selects the named services, those in their pods, and optionally their dependencies. No name
    /// selects all.
    pub fn new(project: &Project, names: &[String], with_dependencies: bool) -> Self {
        let mut selected = BTreeSet::new();
        let mut pending: Vec<&str> = names.iter().map(String::as_str).collect();
        while let Some(name) = pending.pop() {
            let Some(service) = project.services.get(name) else {
                continue;
            };
            if selected.insert(service_label(name)) {
                let joining = project
                    .services
                    .values()
                    .filter(|other| joined_service(other) == Some(name));
                pending.extend(
                    joining
                        .map(|other| other.name.as_str())
                        .chain(joined_service(service)),
                );
                if with_dependencies {
                    pending.extend(service.depends_on.keys().map(String::as_str));
                }
            }
        }
        Self(selected)
    }

    /// Returns whether all services are selected.
    pub fn is_all(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_label(&self, label: &str) -> bool {
        self.is_all() || self.0.contains(label)
    }

    fn has_service(&self, service: &Service) -> bool {
        self.has_label(&service_label(&service.name))
    }

    fn has_entry(&self, entry: &Value) -> bool {
        self.is_all() || service_of(entry).is_some_and(|service| self.0.contains(service))
    }

    /// Removes the project paths that only other services mount.
    pub(crate) fn restrict_mounts(&self, project: &Project, required: &mut Requirements) {
        let mut services = project.services.values();
        if services.any(|service| self.has_service(service) && !service.volumes_from.is_empty()) {
            return;
        }
        let is_selected = |name: &String| self.has_label(&service_label(name));
        required
            .mounts
            .retain(|mount| mount.services.iter().any(is_selected));
    }

    /// Removes the builds, images and project paths that only other services need.
    pub fn restrict(&self, project: &Project, required: &mut Requirements) {
        self.restrict_mounts(project, required);

        let image_of = |service: &Service| {
            Some(
                service
                    .image
                    .as_ref()?
                    .trim_end_matches(":latest")
                    .to_owned(),
            )
        };
        let (own, others): (Vec<&Service>, Vec<&Service>) = project
            .services
            .values()
            .partition(|service| self.has_service(service));
        let names = |services: &[&Service], image: &String| {
            services
                .iter()
                .any(|service| service.image.as_ref() == Some(image))
        };
        required
            .images
            .retain(|image, _| names(&own, image) || !names(&others, image));

        // A service can use the image that another one builds. So can a later build.
        let mut used: BTreeSet<String> =
            own.iter().filter_map(|service| image_of(service)).collect();
        for build in std::mem::take(&mut required.builds).into_iter().rev() {
            let mut services = build
                .services
                .iter()
                .filter_map(|name| project.services.get(name));
            if services.any(|service| {
                self.has_service(service)
                    || image_of(service).is_some_and(|image| used.contains(&image))
            }) || build.tags.iter().any(|tag| used.contains(tag))
            {
                used.extend(build.named_contexts.values().cloned());
                required.builds.insert(0, build);
            }
        }
    }

    /// Returns the next revision: the selected services as in `translated`, and the others as they
    /// run. `now` is the time as text.
    ///
    /// Selected services start if they are stopped or have exited, and `recreated` services get new
    /// pods. Selected tasks run if anything changes.
    pub fn revision(
        &self,
        app: Option<&App>,
        running: &AppSpec,
        translated: AppSpec,
        recreated: Option<&Selected>,
        now: &str,
    ) -> AppSpec {
        let mut spec = if self.is_all() {
            translated
        } else {
            self.merge(running, translated)
        };
        spec.keep_stops_and_restarts(running);
        let is_changed = spec.objects.len() != running.objects.len()
            || spec
                .objects
                .iter()
                .any(|entry| running.entry(&ObjectId::of(entry)) != Some(entry));

        for entry in &mut spec.objects {
            let id = ObjectId::of(entry);
            if !id.has_pods() {
                continue;
            }

            if self.has_entry(entry) {
                let has_exited = app.is_some_and(|app| app.has_exited_pods(&id));
                let is_recreated = recreated.is_some_and(|services| services.has_entry(entry));
                if app::is_stopped(entry) || has_exited || is_recreated {
                    app::restart(entry, now);
                }
            } else if let Some(app) = app {
                skip_after_rollback(app, entry);
            }
        }

        // An undo changed the App without running its tasks, so the next deployment runs them.
        if let Some(app) = app
            && (is_changed || has_unfinished_rollback(app) || app.spec.rollback_to.is_some())
        {
            spec.repeat_tasks(app, &|entry| self.has_entry(entry));
        }
        spec
    }

    /// Returns a service that would go on running although `translated` gives its files to a
    /// selected service.
    ///
    /// # Errors
    /// If an entry is unreadable.
    pub fn second_writer(
        &self,
        running: &AppSpec,
        translated: &AppSpec,
    ) -> Result<Option<(String, Location)>, SpecError> {
        if self.is_all() {
            return Ok(None);
        }

        let next = AppObjects::parse(translated)?;
        let mut taken = BTreeSet::new();
        for owner in next.pod_owners() {
            if self.has_entry(owner.entry) {
                taken.extend(owner.locations.iter().cloned());
            }
        }

        for old in AppObjects::parse(running)?.pod_owners() {
            if self.has_entry(old.entry) {
                continue;
            }
            let successor = next.pod_owner(old.service);
            for location in &old.locations {
                let is_given_up = successor.is_none_or(|new| !location.is_among(&new.locations));
                if is_given_up && location.is_among(&taken) {
                    return Ok(Some((old.service.to_owned(), location.clone())));
                }
            }
        }
        Ok(None)
    }

    fn merge(&self, running: &AppSpec, translated: AppSpec) -> AppSpec {
        let own_inputs: BTreeSet<ObjectId> = translated
            .objects
            .iter()
            .filter(|entry| self.has_entry(entry))
            .flat_map(pod_inputs)
            .collect();
        let is_taken = |entry: &&Value| {
            let id = ObjectId::of(entry);
            // The first policy of a network would cut off the published ports of a service that
            // lacks its own.
            let is_new_policy = id.kind == NetworkPolicy::KIND && running.entry(&id).is_none();
            self.has_entry(entry) || is_new_policy || (id.is_claim() && own_inputs.contains(&id))
        };
        let kept = running
            .objects
            .iter()
            .filter(|entry| !self.has_entry(entry));
        let entries = kept.chain(translated.objects.iter().filter(is_taken));

        // Later entries replace earlier entries. They are sorted as in a translation, so that equal
        // content is equal.
        let by_id: BTreeMap<_, _> = entries
            .map(|entry| (ObjectId::of(entry), entry))
            .map(|(id, entry)| ((id.kind, id.name), entry))
            .collect();
        let mut objects: Vec<Value> = by_id.into_values().cloned().collect();
        share_file_versions(&mut objects, &translated);
        let inputs: BTreeSet<ObjectId> = objects.iter().flat_map(pod_inputs).collect();
        let all = json!(objects).to_string();
        objects.retain(|entry| {
            let id = ObjectId::of(entry);
            !id.is_claim() || inputs.contains(&id) || translated.entry(&id).is_some()
        });

        let secrets: BTreeSet<&String> =
            running.secrets.iter().chain(&translated.secrets).collect();
        let secrets = secrets
            .into_iter()
            .filter(|name| all.contains(name.as_str()))
            .cloned()
            .collect();
        let images = running.images.iter().chain(&translated.images);
        let images = images.filter(|(_, pinned)| all.contains(pinned.as_str()));
        let images = images
            .map(|(reference, pinned)| (reference.clone(), pinned.clone()))
            .collect();
        AppSpec {
            objects,
            secrets,
            images,
            ..translated
        }
    }
}
