//! Turns a fix into advice if the API would refuse its writes, or if the owner of an object would revert them.

use api_typed::app::App;
use explain_types::fix::{Change, Fix};
use explain_types::{ObjectId, Permission};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::Value;

use super::display;
use crate::kinds::compose;
use crate::owners;
use crate::view::View;

/// Why a write does not simply work. The greatest of a fix counts.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    /// It lasts until an App of manifests changes the object again.
    Project,
    /// The field is immutable in this object.
    Immutable(ObjectId),
    /// This object sets the field.
    Owner(ObjectId),
    /// A Compose file sets the field.
    ComposeFile,
}

/// Returns the fix as the user can make it; `None` if there is no way.
pub(super) fn avoid(view: &View<'_>, mut fix: Fix) -> Option<Fix> {
    let obstacles = fix.writes.iter().filter_map(|write| {
        let (Change::Set { field, .. } | Change::Remove { field }) = &write.change else {
            return None;
        };
        let Ok(Some(object)) = view.get_json(&write.object) else {
            return None;
        };
        obstacle(view, &write.object, &object, field)
    });

    let advice = match obstacles.max() {
        None => return Some(fix),
        Some(Obstacle::ComposeFile) => return compose::as_edit(view, fix),
        Some(Obstacle::Project) => {
            fix.summary
                .push_str("; change the project too, or a later revision undoes this");
            return Some(fix);
        }
        Some(Obstacle::Immutable(id)) => format!(", and create {id} again"),
        Some(Obstacle::Owner(owner)) => {
            format!("; do that through {owner}, which reverts other changes")
        }
    };

    fix.summary.push_str(&advice);
    fix.changes = display::changes(view, &std::mem::take(&mut fix.writes));
    fix.command.clear();
    Some(fix)
}

fn obstacle(view: &View<'_>, id: &ObjectId, object: &Value, field: &str) -> Option<Obstacle> {
    // Owners keep what others add there, such as the time of a restart.
    if field.starts_with("metadata.") || field.starts_with("spec.template.metadata.annotations") {
        return None;
    }

    let metadata = &object["metadata"];
    let owner = owners::controller(metadata);
    let is_of_app = owner.as_ref().is_some_and(|owner| owner.is::<App>());
    let is_of_project = is_of_app && !owners::is_changed_by_hand(metadata, field);
    // Their controllers create them, and never update them.
    let is_left_alone = id.is::<Pod>() || id.is::<Job>() || id.is::<PersistentVolumeClaim>();

    if is_of_project && compose::Origin::of_json(object).is_some() {
        Some(Obstacle::ComposeFile)
    } else if is_immutable(id, object, field) {
        Some(Obstacle::Immutable(id.clone()))
    } else if field == "spec.replicas"
        && object["spec"]["replicas"] != 0
        && let Some(autoscaler) = autoscaler_of(view, id)
    {
        Some(Obstacle::Owner(autoscaler))
    } else if is_of_app {
        is_of_project.then_some(Obstacle::Project)
    } else if is_left_alone {
        None
    } else {
        owner.map(Obstacle::Owner)
    }
}

fn is_immutable(id: &ObjectId, object: &Value, field: &str) -> bool {
    let is_in = |paths: &[&str]| paths.iter().any(|path| field.starts_with(path));
    if id.is::<Pod>() {
        !field.ends_with(".image") && !is_in(&["spec.tolerations", "spec.schedulingGates"])
    } else if id.is::<Job>() {
        is_in(&["spec.template", "spec.selector"])
    } else if id.group == "apps" {
        is_in(&["spec.selector", "spec.volumeClaimTemplates"])
    } else {
        object["immutable"] == true
    }
}

fn autoscaler_of(view: &View<'_>, workload: &ObjectId) -> Option<ObjectId> {
    let permission = Permission::new(
        "list",
        "autoscaling",
        "horizontalpodautoscalers",
        &workload.namespace,
    );
    if !view.may(&permission, "") {
        return None;
    }
    let Ok(all) = view.list::<HorizontalPodAutoscaler>(&workload.namespace) else {
        return None;
    };

    let found = all.iter().find(|autoscaler| {
        let target = &autoscaler.spec.scale_target_ref;
        target.kind == workload.kind && target.name == workload.name
    })?;
    Some(ObjectId::of::<HorizontalPodAutoscaler>(found))
}
