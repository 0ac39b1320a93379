//! ControllerRevisions of a DaemonSet or StatefulSet: one for each pod template it had.

use std::sync::Arc;

use api::component::revision::revision_hash;
use api_typed::json::FromJson;
use api_typed::object::{Object as _, TypedObject, controller_reference};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Value, json};

use crate::framework::merge_patch::to_json;
use crate::framework::plan::{EventInfo, Plan, create, delete, patch_with_uid};
use crate::framework::write::PatchType;

/// Kubernetes' default for `spec.revisionHistoryLimit`.
const DEFAULT_HISTORY_LIMIT: i32 = 10;

/// Revisions of a workload.
pub struct History<'a, O> {
    /// The workload.
    pub owner: &'a O,
    /// Its ControllerRevisions.
    pub revisions: &'a [Arc<ControllerRevision>],
    /// Label of a revision with its hash.
    pub hash_label: &'static str,
    /// `status.collisionCount` of the workload.
    pub collision_count: Option<i32>,
}

/// Identity of a ControllerRevision.
pub struct RevisionId {
    /// Name of the object.
    pub name: String,
    /// Hash of its template.
    pub hash: String,
}

impl<O: TypedObject> History<'_, O> {
    /// Finds or creates the revision of a template, and makes it the newest. Returns `None` if
    /// `is_taken` reports that the name for a new revision is in use. The caller must then
    /// increment the collision count, which leads to another name.
    pub fn sync(
        &self,
        template: &PodTemplateSpec,
        is_taken: impl Fn(&str) -> bool,
        plan: &mut Plan,
    ) -> Option<RevisionId> {
        // The data is the patch that rolls the workload back to this template.
        let mut data = json!({"spec": {"template": to_json(template)}});
        let hash = revision_hash(&data["spec"]["template"], self.collision_count);
        data["spec"]["template"]["$patch"] = "replace".into();
        let newest = self
            .revisions
            .iter()
            .filter_map(|revision| revision.revision)
            .max()
            .unwrap_or(0);

        // After a rollback, the template already has a revision, which only needs a new number.
        let comparable =
            |patch: &Value| api::defaults::comparable_template(patch["spec"]["template"].clone());
        let desired = comparable(&data);
        let matching = self
            .revisions
            .iter()
            .filter(|revision| revision.data.0 == data || comparable(&revision.data.0) == desired);
        if let Some(existing) = matching.max_by_key(|revision| revision.revision) {
            if existing.revision.unwrap_or(0) < newest {
                let body = json!({"revision": newest.saturating_add(1)});
                plan.push_sequential(patch_with_uid::<ControllerRevision>(
                    &existing.metadata,
                    None,
                    PatchType::Merge,
                    body,
                ));
            }
            let hash = existing.label(self.hash_label).map_or(hash, str::to_owned);
            return Some(RevisionId {
                name: existing.name().to_owned(),
                hash,
            });
        }

        let owner = self.owner;
        let name = format!("{}-{hash}", owner.name());
        if is_taken(&name) {
            return None;
        }

        let mut labels = template
            .metadata
            .as_ref()
            .and_then(|meta| meta.labels.clone())
            .unwrap_or_default();
        labels.insert(self.hash_label.into(), hash.clone());
        let document = json!({
            "metadata": {
                "name": name,
                "namespace": owner.namespace(),
                "labels": labels,
                "annotations": owner.metadata().annotations,
                "ownerReferences": [controller_reference(owner)],
            },
            "data": data,
            "revision": newest.saturating_add(1),
        });
        let failure = EventInfo::warning(
            owner,
            "FailedCreate",
            format!("Error creating revision {name}: "),
        );
        plan.push_sequential(
            create::<ControllerRevision>(Some(owner.namespace()), document).on_failure(failure),
        );
        Some(RevisionId { name, hash })
    }
}

/// Returns the pod template of a revision.
pub fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    // Error ignored: the caller reports a revision without a valid template.
    PodTemplateSpec::from_json(&revision.data.0["spec"]["template"].to_string()).ok()
}

/// Deletes the oldest unused revisions beyond `revisionHistoryLimit`.
pub fn truncate<'a>(
    unused: impl Iterator<Item = &'a Arc<ControllerRevision>>,
    limit: Option<i32>,
    plan: &mut Plan,
) {
    let Ok(limit) = usize::try_from(limit.unwrap_or(DEFAULT_HISTORY_LIMIT)) else {
        return;
    };

    let mut unused: Vec<_> = unused.collect();
    unused.sort_by_key(|revision| revision.revision);
    unused.truncate(unused.len().saturating_sub(limit));
    plan.push_parallel(
        unused
            .iter()
            .map(|revision| delete::<ControllerRevision>(&revision.metadata))
            .collect(),
    );
}
