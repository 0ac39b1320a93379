//! What a plan says about anonymous volumes (rule 6 of docs/reference/app-rules.md).

use api_typed::anonymous_volume::{ANONYMOUS_LABEL, ANONYMOUS_VOLUME};
use api_typed::app::PodOwner;
use api_typed::object::Object as _;
use command_plan::Plan;

use super::Comparison;

/// Adds a warning for each new or changed service whose replicas have separate anonymous volumes.
pub(super) fn add_separate_volumes(comparison: &Comparison, plan: &mut Plan) {
    for workload in &comparison.new {
        let replicas = workload.replicas.unwrap_or(1);
        let is_changed = comparison.running.entry(&workload.id) != Some(workload.entry);
        let mut claims = workload.claim_templates.iter();
        let has_claim_per_pod = claims.any(|claim| claim.label(ANONYMOUS_LABEL).is_some());

        if replicas > 1 && is_changed && has_claim_per_pod {
            plan.warnings.push(format!(
                "{} has {replicas} replicas, so its anonymous volumes are per pod: {}; to share \
                 the files, name the volume",
                workload.service,
                anonymous_paths(workload).join(", ")
            ));
        }
    }
}

/// Returns the paths at which the containers of a workload mount their anonymous volumes.
fn anonymous_paths<'a>(workload: &'a PodOwner<'_>) -> Vec<&'a str> {
    workload
        .main_containers()
        .iter()
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .filter(|mount| mount.name == ANONYMOUS_VOLUME)
        .map(|mount| mount.mount_path.as_str())
        .collect()
}
