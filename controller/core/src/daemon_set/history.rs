//! ControllerRevisions of a DaemonSet: one for each template it had.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::component::revision::{CONTROLLER_REVISION_HASH, revision_hash};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::merge_patch::to_json;
use crate::metadata::{controller_reference, label, name, namespace};
use crate::plan::{Plan, create, delete, patch_with_uid};
use crate::write::PatchType;

/// ControllerRevision of the current template.
pub struct CurrentRevision {
    /// Hash of the template. `None` if another revision has taken the name.
    pub hash: Option<String>,
}

/// Returns the patch that rolls a DaemonSet back to this template.
fn rollback_patch(set: &DaemonSet) -> Value {
    let mut template = to_json(&set.spec.template);
    if let Value::Object(map) = &mut template {
        map.insert("$patch".into(), "replace".into());
    }
    json!({"spec": {"template": template}})
}

/// Finds or creates the revision of the current template, and makes it the newest.
pub fn sync(set: &DaemonSet, revisions: &[Arc<ControllerRevision>], plan: &mut Plan) -> CurrentRevision {
    let data = rollback_patch(set);
    let newest = revisions.iter().map(|revision| revision.revision.unwrap_or(0)).max().unwrap_or(0);
    let template = |patch: &Value| api::defaults::comparable_template(patch["spec"]["template"].clone());
    let desired = template(&data);
    let same =
        revisions.iter().filter(|revision| revision.data.0 == data || template(&revision.data.0) == desired);
    if let Some(current) = same.max_by_key(|revision| revision.revision.unwrap_or(0)) {
        let number = current.revision.unwrap_or(0);
        let hash = label(&current.metadata, CONTROLLER_REVISION_HASH)
            .map_or_else(|| current_hash(set), str::to_owned);
        if number < newest {
            let body = json!({ "revision": newest + 1 });
            plan.push_sequential(patch_with_uid::<ControllerRevision>(
                &current.metadata,
                None,
                PatchType::Merge,
                body,
            ));
        }
        return CurrentRevision { hash: Some(hash) };
    }
    let hash = current_hash(set);
    let revision_name = format!("{}-{hash}", name(set));
    if revisions.iter().any(|revision| name(&**revision) == revision_name) {
        return CurrentRevision { hash: None };
    }
    let mut labels =
        set.spec.template.metadata.as_ref().and_then(|meta| meta.labels.clone()).unwrap_or_default();
    labels.insert(CONTROLLER_REVISION_HASH.into(), hash.clone());
    let document = json!({
        "metadata": {
            "name": revision_name,
            "namespace": namespace(set),
            "labels": labels,
            "annotations": set.metadata.annotations,
            "ownerReferences": [to_json(&controller_reference(set))],
        },
        "data": data,
        "revision": newest + 1,
    });
    plan.push_sequential(create::<ControllerRevision>(Some(namespace(set)), document));
    CurrentRevision { hash: Some(hash) }
}

fn current_hash(set: &DaemonSet) -> String {
    revision_hash(&to_json(&set.spec.template), set.status.as_ref().and_then(|status| status.collision_count))
}

/// Deletes the oldest unused revisions beyond `revisionHistoryLimit`.
pub fn delete_old_revisions(
    set: &DaemonSet,
    revisions: &[Arc<ControllerRevision>],
    pods: &[Arc<Pod>],
    current: &str,
    plan: &mut Plan,
) {
    let mut used_hashes: BTreeSet<&str> =
        pods.iter().filter_map(|pod| label(&pod.metadata, CONTROLLER_REVISION_HASH)).collect();
    used_hashes.insert(current);
    let limit = usize::try_from(set.spec.revision_history_limit.unwrap_or(10)).unwrap_or(0);
    let is_used = |revision: &ControllerRevision| {
        label(&revision.metadata, CONTROLLER_REVISION_HASH).is_some_and(|hash| used_hashes.contains(hash))
    };
    let mut unused: Vec<_> = revisions.iter().filter(|revision| !is_used(revision)).collect();
    let surplus = unused.len().saturating_sub(limit);
    unused.sort_by_key(|revision| revision.revision.unwrap_or(0));
    plan.push_parallel(
        unused
            .into_iter()
            .take(surplus)
            .map(|revision| delete::<ControllerRevision>(&revision.metadata))
            .collect(),
    );
}
