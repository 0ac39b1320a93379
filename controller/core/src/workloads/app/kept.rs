//! Decides which services an automatic rollback leaves alone.
//!
//! Databases convert their files when a newer version starts, and the older one cannot read them. So a service that has
//! started with its data stays at that revision, unless it is the one that fails.

use std::collections::BTreeSet;

use api::json::fields::{items, text};
use api_typed::app::{
    App, AppStatus, KeptService, Location, NETWORK_LABEL_PREFIX, ObjectId, Phase, Workload,
    WorkloadKind, WorkloadState, entry_digest, overlap, written_locations,
};
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::Value;

use super::history;
use super::readiness::Readiness;
use super::rollout::Progress;
use super::view::View;
use crate::framework::cache::Cache;
use crate::framework::plan::Plan;
use crate::workloads::release_health::{GATEWAY_ERRORS, are_failing};

/// Records the services that have started with their data in the revision that is being rolled out.
pub(super) fn record(view: &View, workloads: &[Progress], status: &mut AppStatus, plan: &mut Plan) {
    let Some(last) = status
        .revisions
        .last_mut()
        .filter(|last| last.phase.is_rolling_out())
    else {
        return;
    };

    let mut started = Vec::new();
    for Progress {
        workload,
        status,
        readiness,
        ..
    } in workloads
    {
        if workload.kind == WorkloadKind::Job
            || workload.locations.is_empty()
            || !view.is_applied(workload)
        {
            continue;
        }
        // A database converts its files before it is ready. Visitors cannot wait for that.
        let has_started = if workload.has_route {
            readiness.is_done()
        } else {
            readiness.has_started()
        };
        let is_listed = last.started_with_data.contains(&status.service);
        if (has_started || is_listed) && !are_failing(&readiness.pods, view.now, plan) {
            started.push(status.service.clone());
        }
    }
    last.started_with_data = started;
    record_superseded(view, status, plan);
}

/// Records the databases that start only after their revision was superseded. They have its entry until the rollout
/// updates or prunes them.
fn record_superseded(view: &View, status: &mut AppStatus, plan: &mut Plan) {
    let is_outdated = |id: &ObjectId| {
        let applied = view.applied_digest(id);
        id.workload_kind().is_some()
            && !applied.is_empty()
            && view.digests.get(id).is_none_or(|it| it != applied)
    };
    if !view.live.keys().any(is_outdated) {
        return;
    }

    let recorded = status.clone();
    for revision in status
        .revisions
        .iter_mut()
        .rev()
        .skip(1)
        .take_while(|it| it.phase == Phase::Superseded)
    {
        // A rollback reports a revision whose content is unknown.
        let Ok(spec) = history::content(view.cache, view.app, &recorded, revision.number) else {
            continue;
        };
        for workload in spec
            .unordered_workloads()
            .iter()
            .filter(|it| it.is_database() && is_outdated(&it.id))
        {
            let is_listed = revision
                .started_with_data
                .iter()
                .any(|it| it == workload.service);
            if is_listed || entry_digest(workload.entry) != view.applied_digest(&workload.id) {
                continue;
            }

            let readiness = Readiness::of(view, workload, plan);
            if readiness.has_started() && !are_failing(&readiness.pods, view.now, plan) {
                revision.started_with_data.push(workload.service.to_owned());
            }
        }
    }
}

/// Returns whether a workload is built in the cluster and depends on a database, perhaps through its migration. That is
/// the application, also if a proxy has the route. Manifests rarely declare dependencies, so variables count too.
fn is_own_client(workload: &Workload, all: &[Workload]) -> bool {
    let is_own = |image: &&str| image.split('/').next() == Some(oci::name::HOST);
    let dependencies = |it: &Workload| {
        Vec::from_iter(it.dependencies.iter().filter_map(|it| all.get(it.position)))
    };
    let leads_to_database =
        |it: &Workload| it.is_database() || dependencies(it).into_iter().any(Workload::is_database);

    // A database can name the store of its backups. It is then a StatefulSet, or named by another client.
    let is_named =
        |it: &Workload, by: &Workload| it.service != by.service && names_host(by, it.service);
    let names_database = workload.kind != WorkloadKind::StatefulSet
        && all
            .iter()
            .any(|it| it.is_database() && is_named(it, workload))
        && !all
            .iter()
            .any(|it| it.images().iter().any(is_own) && is_named(workload, it));
    workload.images().iter().any(is_own)
        && (names_database || dependencies(workload).into_iter().any(leads_to_database))
}

/// Returns whether a variable has this host, as in `DB_HOST=db` or `postgres://app@db/app`. `POSTGRES_USER=db` has none.
fn names_host(workload: &Workload, host: &str) -> bool {
    workload
        .containers()
        .iter()
        .flat_map(|it| items(&it["env"]))
        .any(|variable| {
            let value = text(&variable["value"]);
            let is_address = value.contains(':') || text(&variable["name"]).contains("HOST");

            let without_scheme_and_user = value
                .rsplit("//")
                .next()
                .and_then(|it| it.rsplit('@').next());
            is_address
                && without_scheme_and_user.and_then(|it| it.split([':', '/', '.']).next())
                    == Some(host)
        })
}

/// Lets the services return that have failed the last revision, for this reason.
pub(super) fn exclude_cause(app: &App, status: &mut AppStatus, reason: &str) {
    // Error ignored: a revision with invalid dependencies has not been applied.
    let workloads = app
        .spec
        .workloads()
        .unwrap_or_else(|_| app.spec.unordered_workloads());
    let answers_requests = |it: &Workload| it.has_route || is_own_client(it, &workloads);
    let has_failed = |service: &str| {
        status
            .workloads
            .iter()
            .any(|it| it.service == service && it.state == WorkloadState::Failed)
    };
    let causes = workloads
        .iter()
        .filter(|it| has_failed(it.service) || reason == GATEWAY_ERRORS && answers_requests(it));

    for cause in causes.collect::<Vec<_>>() {
        // The answers of a superseded revision were not observed to the end.
        let is_suspect =
            |phase: Phase| phase.is_rolling_out() || cause.has_route && phase == Phase::Superseded;
        for revision in status
            .revisions
            .iter_mut()
            .filter(|revision| is_suspect(revision.phase))
        {
            revision
                .started_with_data
                .retain(|service| service != cause.service);
        }
    }
}

/// Returns the revision that decides what a rollback does to a service: the last one in which it has started with its
/// data, or the one at which it is kept.
pub(super) fn last_start(status: &AppStatus, service: &String) -> Option<i64> {
    let mut later = status
        .revisions
        .iter()
        .rev()
        .take_while(|it| it.number > status.target_revision);
    let started = later
        .find(|it| it.started_with_data.contains(service))
        .map(|it| it.number);
    started.or(status
        .kept
        .iter()
        .find(|it| it.service == *service)
        .map(|it| it.revision))
}

/// Withdraws the start of a service in a revision, because it fails in the rollback. It returns to an earlier start.
pub(super) fn release(view: &View, status: &mut AppStatus, service: &str, number: i64) {
    for revision in status
        .revisions
        .iter_mut()
        .filter(|revision| revision.number == number)
    {
        revision.started_with_data.retain(|other| other != service);
    }
    // Error ignored: if an earlier revision of the service cannot be kept, the one that fails stays.
    if let Ok(kept) = choose(view.cache, view.app, status, status.target_revision) {
        status.kept = kept;
    }
}

/// Returns the services that a rollback to the revision `fallback` leaves alone, or why there can be no rollback.
pub(super) fn choose(
    cache: &Cache,
    app: &App,
    status: &AppStatus,
    fallback: i64,
) -> Result<Vec<KeptService>, String> {
    let earlier = history::content(cache, app, status, fallback)?;
    let earlier = earlier.unordered_workloads();

    let mut kept = Vec::new();
    let mut decided = BTreeSet::<String>::new();
    for revision in status
        .revisions
        .iter()
        .rev()
        .take_while(|revision| revision.number > fallback)
    {
        let open: Vec<&String> = revision
            .started_with_data
            .iter()
            .filter(|it| !decided.contains(*it))
            .collect();
        if open.is_empty() {
            continue;
        }

        let later = history::content(cache, app, status, revision.number)?;
        let later = later.workloads().map_err(|error| error.to_string())?;
        for workload in later
            .iter()
            .filter(|it| open.iter().any(|service| *service == it.service))
        {
            let own = running(&earlier, workload.service);
            let template = &workload.entry["spec"]["template"];
            if own.is_some_and(|own| {
                own.id == workload.id && own.entry["spec"]["template"] == *template
            }) {
                decided.insert(workload.service.to_owned());
                continue;
            }

            // If it cannot stay at this revision, its previous start decides.
            if must_stay(workload, &later, &earlier)? {
                kept.push(KeptService {
                    service: workload.service.to_owned(),
                    revision: revision.number,
                });
                decided.insert(workload.service.to_owned());
            }
        }
    }
    Ok(kept)
}

/// Returns whether a workload of the `later` revision takes the place of its `earlier` one. Fails if it can neither do
/// that nor return.
fn must_stay(
    workload: &Workload,
    later: &[Workload],
    earlier: &[Workload],
) -> Result<bool, String> {
    let own = running(earlier, workload.service);

    // These wrote its files before, and do not in the later revision.
    let writes_its_files =
        |other: &Workload| overlap(&other.locations, &workload.locations).is_some();
    let is_predecessor = |other: &&Workload| {
        let is_still_writer = later
            .iter()
            .any(|it| it.service == other.service && writes_its_files(it));
        writes_its_files(other) && !is_still_writer
    };
    let predecessor = earlier.iter().find(is_predecessor);

    let dependencies = workload
        .dependencies
        .iter()
        .filter_map(|it| later.get(it.position));
    let mut servers = dependencies.filter(|it| it.kind != WorkloadKind::Job);
    let fits = own.is_some_and(|own| networks(own).is_subset(&networks(workload)))
        && (!workload.has_route || own.is_some_and(|own| ports(own) == ports(workload)))
        && predecessor.is_none()
        && servers.all(|server| earlier.iter().any(|it| it.service == server.service));
    if fits {
        return Ok(true);
    }

    match predecessor.or(own.filter(|own| writes_its_files(own))) {
        Some(other) if workload.is_database() && other.images() != workload.images() => {
            Err(format!(
                "a rollback would start the earlier image of {} on files that {} may have converted",
                other.service, workload.service
            ))
        }
        _ => Ok(false),
    }
}

/// Returns the workload of a service, unless it is a Job.
fn running<'a>(workloads: &'a [Workload<'a>], service: &str) -> Option<&'a Workload<'a>> {
    workloads
        .iter()
        .find(|it| it.service == service && it.kind != WorkloadKind::Job)
}

/// Returns what shows the ports of a workload, to which the Services and routes of its revision lead.
fn ports<'a>(workload: &'a Workload) -> Vec<[&'a Value; 2]> {
    workload
        .containers()
        .iter()
        .map(|it| [&it["ports"], &it["startupProbe"]["tcpSocket"]])
        .collect()
}

fn networks<'a>(workload: &Workload<'a>) -> BTreeSet<&'a String> {
    let labels = workload.entry["spec"]["template"]["metadata"]["labels"].as_object();
    labels
        .into_iter()
        .flat_map(|it| it.keys())
        .filter(|it| it.starts_with(NETWORK_LABEL_PREFIX))
        .collect()
}

/// Returns what the applied workloads can write to. Some can be those of a revision that was superseded.
pub(super) fn written(cache: &Cache, app: &App, status: &AppStatus) -> BTreeSet<Location> {
    let stored = cache
        .owned_by::<ControllerRevision>(app.uid())
        .map(|it| ControllerRevision::clone(it));
    let current = App {
        status: Some(status.clone()),
        ..app.clone()
    };
    let Ok(applied) = current.applied_spec(&Vec::from_iter(stored)) else {
        return BTreeSet::new();
    };

    // Without the states of its workloads, the revision could not be applied at all.
    let is_reached = |workload: &Workload| {
        let mut own = status
            .workloads
            .iter()
            .filter(|it| it.service == workload.service);
        let has_run = own.any(|it| it.state != WorkloadState::Waiting);
        has_run || workload.kind != WorkloadKind::Job && !status.workloads.is_empty()
    };
    applied
        .unordered_workloads()
        .into_iter()
        .filter(is_reached)
        .flat_map(|workload| workload.owner.locations)
        .collect()
}

/// Returns a sentence for each of the `written` volumes that a rollback does not use.
pub(super) fn left_behind(
    cache: &Cache,
    app: &App,
    status: &AppStatus,
    written: &BTreeSet<Location>,
) -> Vec<String> {
    let Ok(target) = history::target_spec(cache, app, status) else {
        return Vec::new();
    };
    let used = target.objects.iter().flat_map(written_locations).collect();

    let unused = written.iter().filter(|it| !it.is_among(&used));
    unused
        .map(|location| format!("{location} is no longer used, and keeps what was written to it"))
        .collect()
}
