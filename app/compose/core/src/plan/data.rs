//! Data that an application has, and will not have after a deployment.

use api_typed::anonymous_volume::RENEWS_VOLUMES;
use api_typed::app::{
    AppSpec, Location, ObjectId, Workload, WorkloadKind, is_stopped, written_mounts,
};
use api_typed::container_options::anonymous_data_mounts;
use command_plan::{Impact, Object, Plan};
use serde_json::Value;

use super::Comparison;
use crate::lifecycle::scheduled_service;

/// Adds an entry for each volume that is left behind or starts empty in the place of another one.
pub(super) fn add_losses(comparison: &Comparison, plan: &mut Plan) {
    let next = comparison
        .new
        .iter()
        .map(|workload| (workload.service, workload.entry))
        .chain(scheduled(comparison.next));
    let next: Vec<_> = next
        .map(|(service, entry)| (service, written_mounts(entry)))
        .collect();
    let written: Vec<_> = next
        .iter()
        .flat_map(|(_, mounts)| mounts.values())
        .collect();
    let is_written = |location: &Location, part: &str| {
        written.iter().any(|(other, its)| {
            other.overlaps(location) && (part == *its || part.is_empty() || its.is_empty())
        })
    };
    let mut add =
        |object: Object, reason: String| plan.data_loss.push(Impact::new(&object, &reason));
    let successor = |old: &Workload| comparison.new.iter().find(|new| new.service == old.service);
    let is_missing = |location: &Location| matches!(location, Location::Claim(name) if comparison.is_missing(name));

    // A claim that is missing for a pending workload has not been created yet.
    let pending = comparison
        .pending
        .iter()
        .filter(|workload| !workload.locations.iter().any(is_missing));
    let earlier = comparison
        .old
        .iter()
        .chain(pending)
        .map(|workload| (workload.service, workload.entry));
    for (service, entry) in earlier.chain(scheduled(comparison.running)) {
        let id = ObjectId::of(entry);
        let mounts = next
            .iter()
            .find(|(other, _)| *other == service)
            .map(|(_, mounts)| mounts);

        for (path, (location, part)) in written_mounts(entry) {
            let object = match &location {
                Location::Claim(name) => {
                    Object::new("PersistentVolumeClaim", comparison.namespace, name)
                }
                Location::Host(_) | Location::Nfs(_) => comparison.object(&id),
            };
            // The claims of a StatefulSet are created with its pods.
            let is_deleted =
                id.workload_kind() != Some(WorkloadKind::StatefulSet) && is_missing(&location);
            let reason = match mounts.and_then(|mounts| mounts.get(path)) {
                Some((next, its)) if *next == location && *its != part => {
                    format!("{service} gets another directory of {location} at {path}")
                }
                Some((next, _)) if *next != location => {
                    format!(
                        "{service} gets {next} at {path}; {location} is kept, but no longer used there"
                    )
                }
                Some(_) if is_deleted => {
                    format!("it was deleted, so {service} starts with an empty {path}")
                }
                None if !is_written(&location, part) => {
                    format!("{service} no longer uses {location} at {path}; its data is kept")
                }
                _ => continue,
            };
            add(object, reason);
        }
    }

    for old in &comparison.old {
        for path in lost_directories(old, successor(old)) {
            let reason =
                format!("the files in its anonymous volume {path} are deleted with its pods");
            add(comparison.object(&old.id), reason);
        }
    }
}

/// Returns the CronJobs of a revision, each after its service.
fn scheduled(spec: &AppSpec) -> impl Iterator<Item = (&str, &Value)> {
    spec.objects
        .iter()
        .filter_map(|entry| Some((scheduled_service(entry)?, entry)))
}

/// Returns the anonymous volumes without a claim that are lost because a workload is replaced,
/// stopped or deleted.
fn lost_directories(old: &Workload, new: Option<&Workload>) -> Vec<String> {
    let stays = new.is_some_and(|new| new.template() == old.template() && !is_stopped(new.entry));
    let is_renewed = new.unwrap_or(old).annotation(RENEWS_VOLUMES).is_some();
    let is_one_shot = old.kind == WorkloadKind::Job && !old.may_run_forever();
    if stays || is_renewed || is_one_shot || is_stopped(old.entry) {
        return Vec::new();
    }

    let pod = old.to_pod();
    anonymous_data_mounts(&pod)
        .into_iter()
        .map(|(_, mount)| mount.mount_path.clone())
        .collect()
}
