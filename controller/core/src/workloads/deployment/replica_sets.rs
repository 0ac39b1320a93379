//! ReplicaSets of a Deployment during planning, with their planned sizes and annotations.
//!
//! The *new* ReplicaSet has the Deployment's current template; all others are *old*. Each change
//! updates the planned state and records a write, so later steps see the effect of earlier steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::component::revision::{POD_TEMPLATE_HASH, revision_hash};
use api_typed::object::{Object as _, controller_reference};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetStatus};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

use super::annotations;
use crate::framework::cache::Cache;
use crate::framework::merge_patch::{diff, to_json};
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, create, delete, patch_with_uid};
use crate::framework::write::PatchType;
use crate::workloads::int_or_percent::{Round, scaled_value};

/// Kubernetes' default for `spec.revisionHistoryLimit`.
const DEFAULT_HISTORY_LIMIT: i32 = 10;

/// ReplicaSet with planned changes.
pub struct PlannedReplicaSet {
    /// Existing object; `None` if it is only planned.
    pub object: Option<Arc<ReplicaSet>>,
    /// Name of the ReplicaSet.
    pub name: String,
    /// Planned size.
    pub replicas: i32,
    annotations: BTreeMap<String, String>,
    min_ready_seconds: i32,
}

/// All ReplicaSets of a Deployment, with planned changes.
pub struct PlannedReplicaSets<'a> {
    /// Deployment that owns the ReplicaSets.
    pub deployment: &'a Deployment,
    /// ReplicaSets, oldest first.
    all: Vec<PlannedReplicaSet>,
    /// Index of the ReplicaSet with the current template.
    new: Option<usize>,
    writes: Vec<PlannedWrite>,
    /// Whether the name of the new ReplicaSet is taken by another one.
    pub has_name_collision: bool,
}

// === impl PlannedReplicaSet ===

impl PlannedReplicaSet {
    fn from_object(object: Arc<ReplicaSet>) -> PlannedReplicaSet {
        let spec = &object.spec;
        PlannedReplicaSet {
            name: object.name().to_owned(),
            replicas: spec.replicas.unwrap_or(1),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
            annotations: object.metadata.annotations.clone().unwrap_or_default(),
            object: Some(object),
        }
    }

    fn status_count(&self, read: impl Fn(&ReplicaSetStatus) -> Option<i32>) -> i32 {
        self.object
            .as_ref()
            .and_then(|object| read(object.status.as_ref()?))
            .unwrap_or(0)
    }

    /// Returns the number of existing pods.
    pub fn current_replicas(&self) -> i32 {
        self.status_count(|status| Some(status.replicas))
    }

    /// Returns the number of ready pods.
    pub fn ready(&self) -> i32 {
        self.status_count(|status| status.ready_replicas)
    }

    /// Returns the number of available pods.
    pub fn available(&self) -> i32 {
        self.status_count(|status| status.available_replicas)
    }

    /// Returns the number of available pods after scaling to the planned size.
    pub fn available_after_scale(&self) -> i32 {
        self.available().min(self.replicas)
    }

    /// Returns a size that was recorded in an annotation at the last scaling.
    pub fn recorded_size(&self, key: &str) -> Option<i32> {
        self.annotations.get(key)?.parse().ok()
    }

    fn revision(&self) -> i64 {
        annotations::revision(&self.annotations)
    }
}

// === impl PlannedReplicaSets ===

impl<'a> PlannedReplicaSets<'a> {
    /// Creates the planning state from the existing ReplicaSets.
    pub fn new(deployment: &'a Deployment, mut owned: Vec<Arc<ReplicaSet>>) -> Self {
        owned.sort_by(|a, b| {
            a.creation_timestamp()
                .cmp(&b.creation_timestamp())
                .then_with(|| a.name().cmp(b.name()))
        });
        let new = owned
            .iter()
            .position(|set| same_template(set, &deployment.spec.template));
        let all = owned
            .into_iter()
            .map(PlannedReplicaSet::from_object)
            .collect();
        PlannedReplicaSets {
            deployment,
            all,
            new,
            writes: Vec::new(),
            has_name_collision: false,
        }
    }

    /// Returns `spec.replicas` of the Deployment.
    pub fn desired_replicas(&self) -> i32 {
        self.deployment.spec.replicas.unwrap_or(1)
    }

    /// Returns the maximum total number of pods during a rolling update.
    pub fn max_total_replicas(&self) -> i32 {
        self.desired_replicas().saturating_add(self.max_surge())
    }

    /// Returns the resolved `maxSurge`.
    pub fn max_surge(&self) -> i32 {
        let (surge, _) = self.surge_and_unavailable();
        surge
    }

    /// Returns the resolved `maxUnavailable`.
    pub fn max_unavailable(&self) -> i32 {
        let (_, unavailable) = self.surge_and_unavailable();
        unavailable.min(self.desired_replicas())
    }

    /// Returns whether the strategy is `RollingUpdate`.
    pub fn is_rolling(&self) -> bool {
        let strategy = self.deployment.spec.strategy.as_ref();
        strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("Recreate")
    }

    /// Returns `maxSurge` and `maxUnavailable` as numbers of pods.
    fn surge_and_unavailable(&self) -> (i32, i32) {
        if !self.is_rolling() {
            return (0, 0);
        }

        let default_limit = IntOrString::String("25%".into());
        let strategy = self.deployment.spec.strategy.as_ref();
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let surge = rolling
            .and_then(|rolling| rolling.max_surge.as_ref())
            .unwrap_or(&default_limit);
        let unavailable = rolling
            .and_then(|rolling| rolling.max_unavailable.as_ref())
            .unwrap_or(&default_limit);

        let surge = scaled_value(surge, self.desired_replicas(), Round::Up).max(0);
        let unavailable = scaled_value(unavailable, self.desired_replicas(), Round::Down).max(0);
        if surge == 0 && unavailable == 0 {
            // With both limits at zero, no pod could ever be replaced.
            (0, 1)
        } else {
            (surge, unavailable)
        }
    }

    /// Returns all ReplicaSets, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &PlannedReplicaSet> {
        self.all.iter()
    }

    /// Returns the ReplicaSet at an index of [`Self::iter`].
    pub fn at(&self, index: usize) -> &PlannedReplicaSet {
        &self.all[index]
    }

    /// Returns the ReplicaSet with the current template.
    pub fn new_set(&self) -> Option<&PlannedReplicaSet> {
        self.new.map(|index| &self.all[index])
    }

    /// Returns the index of the ReplicaSet with the current template.
    pub fn new_index(&self) -> Option<usize> {
        self.new
    }

    /// Returns the indices of the ReplicaSets with older templates, oldest first.
    pub fn old_indices(&self) -> Vec<usize> {
        (0..self.all.len())
            .filter(|index| Some(*index) != self.new)
            .collect()
    }

    /// Returns the sum of all planned sizes.
    pub fn total(&self) -> i32 {
        self.all
            .iter()
            .fold(0i32, |sum, set| sum.saturating_add(set.replicas))
    }

    /// Returns whether the new ReplicaSet does not exist yet.
    pub fn is_creating(&self) -> bool {
        self.new_set().is_some_and(|set| set.object.is_none())
    }

    fn next_revision(&self) -> i64 {
        self.old_indices()
            .into_iter()
            .map(|index| self.all[index].revision())
            .max()
            .unwrap_or(0)
            + 1
    }

    /// Returns the revision of the new ReplicaSet.
    pub fn new_revision(&self) -> Option<String> {
        self.new_set()
            .map(|set| set.revision())
            .filter(|revision| *revision > 0)
            .map(|number| number.to_string())
    }

    /// Returns the size to which the new ReplicaSet may be scaled now.
    pub fn new_replica_set_size(&self) -> i32 {
        let current = self.new_set().map_or(0, |set| set.replicas);
        if !self.is_rolling() {
            return self.desired_replicas();
        }
        let room = self.max_total_replicas().saturating_sub(self.total());
        if room <= 0 {
            current
        } else {
            current + room.min(self.desired_replicas() - current)
        }
    }

    /// Updates the annotations and `minReadySeconds` of an existing new ReplicaSet.
    pub fn sync_revision(&mut self) {
        let revision = self.next_revision();
        let Some(index) = self.new else { return };
        let Some(object) = self.all[index].object.clone() else {
            return;
        };

        let wanted_min_ready = self.deployment.spec.min_ready_seconds.unwrap_or(0);
        let set = &mut self.all[index];
        let old = set.annotations.clone();
        annotations::copy(&self.deployment.metadata, &mut set.annotations);
        annotations::raise_revision(&mut set.annotations, revision);

        let mut body = serde_json::Map::new();
        if let Some(change) = diff(&to_json(&old), &to_json(&set.annotations)) {
            body.insert("metadata".into(), json!({ "annotations": change }));
        }
        if set.min_ready_seconds != wanted_min_ready {
            set.min_ready_seconds = wanted_min_ready;
            body.insert(
                "spec".into(),
                json!({ "minReadySeconds": wanted_min_ready }),
            );
        }
        if !body.is_empty() {
            let body = Value::Object(body);
            self.writes.push(patch_with_uid::<ReplicaSet>(
                &object.metadata,
                None,
                PatchType::Merge,
                body,
            ));
        }
    }

    /// Finds the new ReplicaSet, or plans its creation with the currently allowed size.
    pub fn ensure_new(&mut self, cache: &Cache) {
        if self.new.is_some() {
            return self.sync_revision();
        }

        let spec = &self.deployment.spec;
        let collisions = self
            .deployment
            .status
            .as_ref()
            .and_then(|status| status.collision_count);
        let hash = revision_hash(&to_json(&spec.template), collisions);
        let set_name = format!("{}-{hash}", self.deployment.name());
        if cache
            .named::<ReplicaSet>(self.deployment.namespace(), &set_name)
            .is_some()
        {
            self.has_name_collision = true;
            return;
        }

        let mut annotations = BTreeMap::new();
        annotations::copy(&self.deployment.metadata, &mut annotations);
        annotations::raise_revision(&mut annotations, self.next_revision());
        annotations::record_sizes(
            &mut annotations,
            self.desired_replicas(),
            self.max_total_replicas(),
        );

        let replicas = self.new_replica_set_size();
        let new_set_document = self.new_set_document(&set_name, &hash, replicas, &annotations);
        let mut write = create::<ReplicaSet>(Some(self.deployment.namespace()), new_set_document)
            .on_failure(EventInfo::warning(
                self.deployment,
                "ReplicaSetCreateError",
                format!("Failed to create new replica set \"{set_name}\": "),
            ));
        if replicas > 0 {
            let message = format!("Scaled up replica set {set_name} from 0 to {replicas}");
            write = write.on_success(EventInfo::normal(
                self.deployment,
                "ScalingReplicaSet",
                message,
            ));
        }
        self.writes.push(write);

        let min_ready_seconds = spec.min_ready_seconds.unwrap_or(0);
        self.new = Some(self.all.len());
        self.all.push(PlannedReplicaSet {
            object: None,
            name: set_name,
            replicas,
            annotations,
            min_ready_seconds,
        });
    }

    fn new_set_document(
        &self,
        set_name: &str,
        hash: &str,
        replicas: i32,
        annotations: &BTreeMap<String, String>,
    ) -> Value {
        let spec = &self.deployment.spec;
        let mut selector = spec.selector.clone();
        selector
            .match_labels
            .get_or_insert_default()
            .insert(POD_TEMPLATE_HASH.into(), hash.into());
        let mut template = spec.template.clone();
        let labels = template
            .metadata
            .get_or_insert_default()
            .labels
            .get_or_insert_default();
        labels.insert(POD_TEMPLATE_HASH.into(), hash.into());
        json!({
            "metadata": {
                "name": set_name,
                "namespace": self.deployment.namespace(),
                "labels": labels.clone(),
                "annotations": annotations,
                "ownerReferences": [to_json(&controller_reference(self.deployment))],
            },
            "spec": {
                "replicas": replicas,
                "minReadySeconds": spec.min_ready_seconds.unwrap_or(0),
                "selector": to_json(&selector),
                "template": to_json(&template),
            },
        })
    }

    /// Records a changed `maxSurge` outside of a rollout. The ReplicaSet controller reads it during
    /// a drain.
    pub fn sync_max_surge(&mut self) {
        let Some(index) = self.new else { return };
        let set = &self.all[index];
        let max = self.max_total_replicas();
        let replicas = set.replicas;
        let is_outdated = set
            .recorded_size(annotations::MAX_REPLICAS)
            .is_some_and(|size| size != max);
        if is_outdated && replicas > 0 && replicas == self.total() {
            self.scale(index, replicas);
        }
    }

    /// Scales the ReplicaSet at `index`. Returns whether its size changes.
    pub fn scale(&mut self, index: usize, to: i32) -> bool {
        let desired = self.desired_replicas();
        let max = self.max_total_replicas();
        let set = &mut self.all[index];
        let from = set.replicas;
        let old = set.annotations.clone();
        annotations::record_sizes(&mut set.annotations, desired, max);
        let annotations_changed = old != set.annotations;
        if from == to && !annotations_changed {
            return false;
        }
        set.replicas = to;

        let mut body = Vec::new();
        if from != to {
            body.push(json!({"op": "test", "path": "/spec/replicas", "value": from}));
            body.push(json!({"op": "replace", "path": "/spec/replicas", "value": to}));
        }
        if annotations_changed {
            body.extend(patch_annotations(&old, &set.annotations));
        }

        // A ReplicaSet that this plan creates has no uid yet. Its name and the tested size are
        // sufficient.
        let planned_meta = ObjectMeta {
            name: Some(set.name.clone()),
            namespace: self.deployment.metadata.namespace.clone(),
            ..ObjectMeta::default()
        };
        let meta = set
            .object
            .as_ref()
            .map_or(&planned_meta, |object| &object.metadata);
        let mut write =
            patch_with_uid::<ReplicaSet>(meta, None, PatchType::Json, Value::Array(body));
        if from != to {
            let direction = if from < to { "up" } else { "down" };
            let message = format!(
                "Scaled {direction} replica set {} from {from} to {to}",
                set.name
            );
            write = write.on_success(EventInfo::normal(
                self.deployment,
                "ScalingReplicaSet",
                message,
            ));
        }
        self.writes.push(write);
        from != to
    }

    /// Deletes the oldest empty ReplicaSets beyond `revisionHistoryLimit`.
    pub fn delete_old_sets(&mut self) {
        let limit = self
            .deployment
            .spec
            .revision_history_limit
            .unwrap_or(DEFAULT_HISTORY_LIMIT);
        if limit == i32::MAX {
            return;
        }

        let mut old: Vec<&PlannedReplicaSet> = self
            .old_indices()
            .into_iter()
            .map(|index| &self.all[index])
            .collect();
        old.retain(|set| {
            set.object
                .as_ref()
                .is_some_and(|object| !object.is_terminating())
        });
        let surplus = old
            .len()
            .saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.sort_by_key(|set| set.revision());

        let mut deletions = Vec::new();
        for set in old.into_iter().take(surplus) {
            let Some(object) = &set.object else { continue };
            let observed = object
                .status
                .as_ref()
                .and_then(|status| status.observed_generation)
                .unwrap_or(0);
            let is_empty = set.current_replicas() == 0 && set.replicas == 0;
            let is_status_current = object.metadata.generation.unwrap_or(0) <= observed;
            if is_empty && is_status_current {
                deletions.push(delete::<ReplicaSet>(&object.metadata));
            }
        }
        self.writes.extend(deletions);
    }

    /// Moves the recorded writes to the plan, in order.
    pub fn write_into(&mut self, plan: &mut Plan) {
        for write in self.writes.drain(..) {
            plan.push_sequential(write);
        }
    }
}

/// Returns a JSON patch for the changed annotations. Creates the map of annotations if it is
/// missing.
fn patch_annotations(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<Value> {
    if old.is_empty() {
        return vec![json!({"op": "add", "path": "/metadata/annotations", "value": new})];
    }
    let changed = new
        .iter()
        .filter(|(key, value)| old.get(*key) != Some(value));
    changed
        .map(|(key, value)| {
            let path = format!(
                "/metadata/annotations/{}",
                key.replace('~', "~0").replace('/', "~1")
            );
            json!({"op": "add", "path": path, "value": value})
        })
        .collect()
}

/// Returns whether the ReplicaSet has this template, ignoring the hash label.
pub fn same_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let Some(current) = set.spec.template.as_ref() else {
        return false;
    };

    if normalized_meta(current) != normalized_meta(template) {
        return false;
    }
    if current.spec == template.spec {
        return true;
    }

    // Normalizing the specs is expensive, and most revisions already differ in their images.
    images(current).eq(images(template)) && normalized_spec(current) == normalized_spec(template)
}

fn images(template: &PodTemplateSpec) -> impl Iterator<Item = Option<&str>> {
    let containers = template.spec.iter().flat_map(|spec| &spec.containers);
    containers.map(|container| container.image.as_deref())
}

fn normalized_spec(template: &PodTemplateSpec) -> Value {
    api::defaults::comparable_template(to_json(template))["spec"].take()
}

fn normalized_meta(template: &PodTemplateSpec) -> ObjectMeta {
    let mut meta = template.metadata.clone().unwrap_or_default();
    if let Some(labels) = &mut meta.labels {
        labels.remove(POD_TEMPLATE_HASH);
    }
    meta.labels = meta.labels.filter(|labels| !labels.is_empty());
    meta.annotations = meta
        .annotations
        .filter(|annotations| !annotations.is_empty());
    meta
}
