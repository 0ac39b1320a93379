//! Finds the Deployments that a renamed one replaces. Two instances of a database must not have the same files.

use std::collections::BTreeSet;

use api_typed::app::{ObjectId, WorkloadKind};
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::Deployment;
use serde_json::Value;

use super::objects::is_prunable;
use super::view::View;
use crate::framework::merge_patch::to_json;

/// Returns the Deployments that must be gone before an entry is created: those that the revision no longer has, if they
/// have a claim of the entry, and both have the strategy `Recreate`.
pub(super) fn predecessors(view: &View, entry: &Value) -> Vec<ObjectId> {
    let live = |id: &ObjectId| {
        let is_deployment = id.workload_kind() == Some(WorkloadKind::Deployment);
        view.cache.named::<Deployment>(view.app.namespace(), &id.name).filter(|_| is_deployment)
    };
    let claims = exclusive_claims(entry);
    if claims.is_empty() || live(&ObjectId::of(entry)).is_some() {
        return Vec::new();
    }
    let listed: BTreeSet<ObjectId> = view.spec.objects.iter().map(ObjectId::of).collect();
    let has_same_claim = |id: &&ObjectId| {
        live(id)
            .filter(|it| is_prunable(view.app, &it.metadata))
            .is_some_and(|deployment| !exclusive_claims(&to_json(deployment.as_ref())).is_disjoint(&claims))
    };
    view.live.keys().filter(|id| !listed.contains(id)).filter(has_same_claim).cloned().collect()
}

/// Returns the claims of a Deployment with the strategy `Recreate`.
fn exclusive_claims(deployment: &Value) -> BTreeSet<&str> {
    let spec = &deployment["spec"];
    let volumes =
        spec["template"]["spec"]["volumes"].as_array().filter(|_| spec["strategy"]["type"] == "Recreate");
    let volumes = volumes.into_iter().flatten();
    volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str()).collect()
}
