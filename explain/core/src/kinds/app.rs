//! Apps: what has become of the last revision, and the causes in its objects.

use api_typed::app::follow::MAX_FAILURES;
use api_typed::app::{APP_LABEL, App, AppStatus, Phase, SERVICE_LABEL, WorkloadState};
use api_typed::object::Object as _;
use api_typed::storage::bound_volume_name;
use explain_types::apps::{self, SUCCEEDED, active_workloads, workload_id};
use explain_types::fix::Write;
use explain_types::{Finding, Fix, ObjectId, Risk, Verdict};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Service};

use super::failed_revision;
use super::service::effect;
use super::volumes::users;
use crate::context::{Context, ExplainResult};

pub fn explain(cx: &Context<'_>, app: &App) -> ExplainResult {
    let id = ObjectId::of(app);
    let mut main = apps::state(app, cx.now());
    let status = match &app.status {
        Some(status) if !app.is_terminating() => status,
        _ => return Ok(vec![main]),
    };
    let phase = status
        .revisions
        .last()
        .map(|last| last.phase)
        .unwrap_or_default();
    let (notices, causes): (Vec<_>, Vec<_>) = object_findings(cx, app, phase)
        .into_iter()
        .partition(|finding| finding.verdict == Verdict::Notice);
    let target = status.target_revision;
    let mut findings = Vec::new();
    if main.verdict == Verdict::Broken && phase.has_failed() {
        main = with_remedy(main.because(failed_job(cx, app, status)), app, status);
        if status
            .revisions
            .last()
            .is_some_and(|last| last.number == target)
        {
            main = main.because(causes);
        } else if !causes.is_empty() {
            // The objects belong to the earlier revision again, so their state does not explain the
            // failure.
            let message = format!("is not ready in revision {target}");
            findings.push(effect("NotReady", id.clone(), message, causes));
        }
        if let Some(last) = status.revisions.last() {
            failed_revision::add_of_app(cx, status, last, &mut main);
        }
    } else if !causes.is_empty() {
        if main.reason == SUCCEEDED || main.reason == "NotReady" {
            let message = format!("has revision {target}, but not all of it works");
            main = effect("NotReady", id.clone(), message, causes);
        } else {
            main.verdict = main.verdict.max(Verdict::of(&causes));
            main = main.because(causes);
        }
    }
    findings.insert(0, main);
    if !notices.is_empty() {
        findings.push(
            Finding::notice("ObjectNotice", id, "has objects that need attention").because(notices),
        );
    }
    findings.extend(followed_tags(app));
    Ok(findings)
}

/// Returns a notice for each followed tag that has another image than the App, or whose checks keep failing.
fn followed_tags(app: &App) -> Vec<Finding> {
    let mut notices = Vec::new();
    for (tag, state) in app.tag_states() {
        let id = ObjectId::of(app);
        if state.failures >= MAX_FAILURES {
            let message = format!("cannot follow the tag {tag}");
            notices.push(Finding::notice("TagNotFollowed", id, message).evidence(state.error));
        } else if app.spec.images.get(&tag) == Some(&state.pinned) && state.latest != state.pinned {
            let deploys = app
                .spec
                .follow
                .get(&tag)
                .is_some_and(|follow| follow.deploy);
            let reason = if state.has_tried(&state.latest) {
                "the App has had that image before, so it is not deployed automatically"
            } else {
                "it is deployed automatically when the App is ready, and none of its services is stopped"
            };
            let compose = format!("orlop compose -p {} -n {}", app.name(), app.namespace());
            let fix = Fix::guess("deploy the newest images, in the folder of the project");
            let fix = fix
                .command(format!("{compose} up -d --pull always"))
                .risk(Risk::RestartsPods);
            let notice = Finding::notice(
                "NewerImage",
                id,
                format!("has a newer image for the tag {tag}"),
            );
            notices.push(
                notice
                    .with_evidence(deploys.then(|| reason.to_owned()))
                    .fix(fix),
            );
        }
    }
    notices
}

/// Returns what is not healthy about the objects. The others than workloads count when a rollout has applied them all.
fn object_findings(cx: &Context<'_>, app: &App, phase: Phase) -> Vec<Finding> {
    let is_settled = matches!(phase, Phase::Succeeded | Phase::RolledBack);
    let mut ids: Vec<ObjectId> = active_workloads(app)
        .map(|workload| workload_id(app, &workload.kind, &workload.name))
        .collect();
    if is_settled || phase == Phase::Observing {
        let is_listed = |id: &ObjectId| {
            cx.registry()
                .listed_kinds()
                .any(|kind| kind == (&*id.group, &*id.kind))
        };
        let others: Vec<_> = apps::objects(app)
            .into_iter()
            .filter(|id| is_listed(id) && !ids.contains(id))
            .collect();
        ids.extend(others);
    }
    let mut findings: Vec<Finding> = ids.iter().flat_map(|id| cx.explain(id)).collect();
    // During a rollout, the status names an object before it is created, and after it is pruned.
    findings.retain(|finding| {
        finding.verdict != Verdict::Healthy && (is_settled || finding.reason != "NotFound")
    });
    if phase == Phase::Succeeded {
        findings.extend(unused_claims(cx, app));
    }
    findings
}

/// Returns a notice for each claim of an earlier revision that nothing mounts, as after a volume was renamed.
fn unused_claims(cx: &Context<'_>, app: &App) -> Vec<Finding> {
    let namespace = app.namespace();
    if !cx.may_list("", "persistentvolumeclaims", namespace) {
        return Vec::new();
    }
    let Ok(claims) = cx.list_with_label::<PersistentVolumeClaim>(namespace, APP_LABEL, app.name())
    else {
        return Vec::new();
    };

    let declared = apps::objects(app);
    let unused = claims.iter().filter(|claim| {
        let is_left = !declared.contains(&ObjectId::of::<PersistentVolumeClaim>(claim));
        is_left
            && bound_volume_name(claim).is_some()
            && users(cx, claim).is_ok_and(|pods| pods.is_empty())
    });
    let notices = unused.map(|claim| {
        let id = ObjectId::of::<PersistentVolumeClaim>(claim);
        let delete = Fix::guess("if the data is not needed, delete it").write(Write::delete(id.clone()));
        let message = "has data of an earlier revision, but no service mounts it any more";
        Finding::notice("ClaimUnused", id, message)
            .field("metadata.name")
            .advice("if the volume was renamed, give it its previous name: the new one has started empty")
            .fix(delete.risk(Risk::DeletesData))
    });
    notices.collect()
}

/// Returns why the Job has failed that has failed the last revision. Unlike other workloads, it outlasts a rollback.
fn failed_job(cx: &Context<'_>, app: &App, status: &AppStatus) -> Vec<Finding> {
    let Some(last) = status.revisions.last() else {
        return Vec::new();
    };
    let workload = last
        .workload
        .as_deref()
        .and_then(|workload| workload.split_once('/'));
    let Some((_, name)) = workload.filter(|(kind, _)| kind.eq_ignore_ascii_case("Job")) else {
        return Vec::new();
    };
    let mut causes = cx.causes(&workload_id(app, "Job", name));
    causes.retain(|cause| cause.reason != "NotFound");
    causes
}

/// Returns whether a fix returns the image and the data of an App whose release has stopped.
pub(crate) fn is_way_back(fix: &Fix) -> bool {
    fix.command.ends_with(" --with-data")
}

fn with_remedy(finding: Finding, app: &App, status: &AppStatus) -> Finding {
    let finding = finding.advice("remove the cause in the project, and run orlop deploy again");
    if let Some(command) = app.way_back() {
        let fix = Fix::guess("return to the image and the data from before the release");
        return finding.fix(fix.command(command).risk(Risk::DeletesData));
    }

    // An undo would also return the images that the rollback has left in place.
    let earlier = status
        .revisions
        .last()
        .and_then(|last| status.fallback(last.number));
    let Some(earlier) = earlier else {
        return finding;
    };
    if !status.kept.is_empty() {
        return finding;
    }

    let command = format!(
        "orlop rollout undo {} --to-revision={}",
        finding.object.arguments(),
        earlier.number
    );
    let fix = Fix::guess(format!(
        "give up the change, and declare revision {} again",
        earlier.number
    ))
    .command(command);
    let is_running = earlier.number == status.target_revision;
    finding.fix(if is_running {
        fix
    } else {
        fix.risk(Risk::RestartsPods)
    })
}

/// Returns why a Service of an App selects no pod, if its workload is not applied yet or is a Job.
pub(super) fn service_without_pods(cx: &Context<'_>, service: &Service) -> Option<Finding> {
    let owner = ObjectId::of_owner(service.namespace(), service.controller()?);
    let app = owner
        .is::<App>()
        .then(|| cx.get_if_allowed::<App>(&owner.namespace, &owner.name))??;
    let id = ObjectId::of(service);
    let status = app.status.as_ref()?;
    let label = service.label(SERVICE_LABEL);
    match status.state_without_pods(label) {
        Some(WorkloadState::Completed) => {
            let message = "has no endpoints, because its Job has completed";
            return Some(Finding::healthy("JobCompleted", id, message));
        }
        Some(_) => {
            let message = "has no endpoints until its App starts its workload";
            return Some(Finding::starting("NoEndpoints", id, message));
        }
        None => {}
    }
    let workload = status
        .workloads
        .iter()
        .find(|workload| Some(workload.service.as_str()) == label)?;
    let cause = match workload.state {
        WorkloadState::Waiting => ObjectId::of::<App>(&app),
        _ if workload.kind == "Job" => workload_id(&app, &workload.kind, &workload.name),
        _ => return None,
    };
    Some(effect(
        "NoEndpoints",
        id,
        "has no endpoints",
        cx.causes(&cause),
    ))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/app.txt"));
}
