//! Finds the workloads that must be gone before another one starts, because it takes over their
//! files. Two instances of a database do not notice each other across containers, and destroy their
//! data.

use std::collections::BTreeSet;

use api_typed::app::{
    JobRuns, Location, ObjectId, Workload, WorkloadKind, stops_first, written_locations,
};
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::jobs;
use super::live::Live;
use super::objects::{cached_workload, is_prunable};
use super::view::View;
use crate::framework::merge_patch::to_json;

/// Files that pass from one workload to another.
pub(super) struct Takeover {
    /// Object that writes them now, and not in the target revision.
    pub from: ObjectId,
    /// Entry that writes them in the target revision, and not now.
    pub to: ObjectId,
    pub location: Location,
}

/// Returns the takeovers that have not happened yet, except those by workloads that are meant to
/// overlap with their predecessors. `workloads` belong to the target revision.
pub(super) fn takeovers(view: &View, workloads: &[Workload], runs: &[JobRuns]) -> Vec<Takeover> {
    let mut gained = Vec::new();
    for workload in workloads
        .iter()
        .filter(|workload| !workload.locations.is_empty() && stops_first(workload.entry))
    {
        let is_task = workload.kind == WorkloadKind::Job && !workload.may_run_forever();
        if view.is_applied(workload) || is_task && view.is_rollback {
            continue;
        }
        let present = live_locations(view, &workload.id);
        let added = workload
            .locations
            .iter()
            .filter(|location| !location.is_among(&present) && !view.spec.is_shared(location));
        gained.extend(added.map(|location| (&workload.id, location)));
    }
    if gained.is_empty() {
        return Vec::new();
    }

    // A Job has the name of its run, and its entry another one.
    let is_own = |live: &Live| matches!(live, Live::Found(meta) if is_prunable(view.app, meta));
    let own = view
        .live
        .iter()
        .filter(|(id, live)| !id.is_job() && is_own(live));
    let mut writers: Vec<_> = own
        .map(|(id, _)| (id.clone(), id.clone(), live_locations(view, id)))
        .collect();
    for (run, job) in jobs::unfinished(view, runs) {
        let id = |name: &str| ObjectId::new("batch", "Job", name);
        writers.push((
            id(job.name()),
            id(&run.name),
            written_locations(&to_json(job)),
        ));
    }

    let mut takeovers = Vec::new();
    for (from, entry, present) in writers {
        let next = workloads.iter().find(|workload| workload.id == entry);
        let is_given_up = |location: &Location| {
            location.is_among(&present)
                && !next.is_some_and(|next| location.is_among(&next.locations))
        };
        for (to, location) in gained.iter().filter(|(_, location)| is_given_up(location)) {
            takeovers.push(Takeover {
                from: from.clone(),
                to: (*to).clone(),
                location: (*location).clone(),
            });
        }
    }
    takeovers
}

/// Returns what the pods of a workload can write to, also those that an update has not replaced
/// yet. A Job has none.
fn live_locations(view: &View, id: &ObjectId) -> BTreeSet<Location> {
    let Some(object) = cached_workload(view, id) else {
        return BTreeSet::new();
    };
    let mut locations = written_locations(&object);

    let deployment = view
        .cache
        .named::<Deployment>(view.app.namespace(), &id.name);
    if let Some(deployment) = deployment
        && id.workload_kind() == Some(WorkloadKind::Deployment)
    {
        let sets = view.cache.owned_by::<ReplicaSet>(deployment.uid());
        for set in sets.filter(|set| set.spec.replicas != Some(0)) {
            locations.extend(written_locations(&to_json(set.as_ref())));
        }
    }
    locations
}
