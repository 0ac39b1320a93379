//! Status, history and rollbacks of an App, whose revisions are recorded in its status.

use std::collections::BTreeMap;

use api_typed::app::{
    App, AppSpec, AppStatus, CHANGE_CAUSE, ObjectId, Phase, READY, Revision, WorkloadState,
};
use api_typed::condition;
use api_typed::object::{Object as _, ObjectKey};
use client::core::object::{ObjectRef, RestMapping};
use client::core::writes::PatchType;
use client::params::Patch;
use compose_core::Change;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::print_failure;
use crate::client_config::CliSession;
use crate::confirmation::confirm;
use crate::error::{Result, message};
use crate::print_flags::ObjectPrinter;
use crate::printers::print_line;
use crate::resource_builder::{DryRun, ResourceInfo};
use crate::tabwriter::{self, TabwriterOptions};

pub(super) mod current;
#[cfg(test)]
mod tests;

/// ControllerRevisions by the numbers of their revisions.
type Stored = BTreeMap<i64, Value>;

/// Return to an earlier revision.
pub(super) struct Undo {
    /// Number of that revision.
    pub number: i64,
    /// Next `spec` of the App.
    pub spec: AppSpec,
    /// Whether the App runs this content already.
    is_unchanged: bool,
}

/// Returns whether an object is an App of Orlop. Other groups have kinds with that name.
pub(super) fn is_app(object: &Value) -> bool {
    ObjectId::of(object).is("orlop.dev", "App")
}

pub(super) fn decode(object: &Value) -> Result<(App, AppStatus)> {
    let mut app = App::deserialize(object)
        .or_else(|error| message(format!("cannot decode the App: {error}")))?;
    let status = app.status.take().unwrap_or_default();
    Ok((app, status))
}

/// Returns the last revision, if it belongs to the current `spec`.
fn current<'a>(app: &App, status: &'a AppStatus) -> Option<&'a Revision> {
    if status.observed_generation < app.metadata.generation.unwrap_or(0) {
        return None;
    }
    status.revisions.last()
}

/// Returns a message about the last revision, and whether it is rolled out. Fails if it has failed, also after a
/// successful rollback.
pub(super) fn progress(object: &Value, revision: i64) -> Result<(String, bool)> {
    let (app, status) = decode(object)?;
    let name = app.name();
    let waiting = |what: String| Ok((format!("Waiting for app {name:?} {what}..."), false));
    let Some(last) = current(&app, &status) else {
        return waiting("spec update to be observed".to_owned());
    };
    let number = last.number;
    if revision > 0 && revision != number {
        return message(format!(
            "desired revision ({revision}) is different from the latest revision ({number})"
        ));
    }
    if let Some(failure) = status.failure() {
        return message(format!("app {name:?}: {failure}"));
    }
    if last.phase == Phase::Observing {
        return waiting("rollout to finish: observing it for crashes and errors".to_owned());
    }
    let ready = condition::find(&status.conditions, READY);
    if last.phase == Phase::Succeeded && ready.is_some_and(|ready| ready.status == "True") {
        let warning = last
            .message
            .as_ref()
            .map(|text| format!(", but {text}"))
            .unwrap_or_default();
        let text = format!("app {name:?} successfully rolled out revision {number}{warning}");
        return Ok((text, true));
    }
    let unready = status.workloads.iter().filter(|workload| {
        matches!(
            workload.state,
            WorkloadState::Progressing | WorkloadState::Failed
        )
    });
    let mut details: Vec<_> = unready
        .map(|workload| format!("{}/{}: {}", workload.kind, workload.name, workload.message))
        .collect();
    if details.is_empty() {
        details.extend(
            ready
                .map(|ready| ready.message.clone())
                .filter(|text| !text.is_empty()),
        );
    }
    let goal = if last.phase == Phase::Succeeded {
        "to be ready again"
    } else {
        "rollout to finish"
    };
    waiting(if details.is_empty() {
        goal.to_owned()
    } else {
        format!("{goal}: {}", details.join("; "))
    })
}

/// Prints the list of revisions, or the objects and images of one revision.
pub(super) async fn show(
    session: &CliSession,
    found: &ResourceInfo,
    number: i64,
    output: &ObjectPrinter,
) -> Result<()> {
    let (app, status) = decode(&found.value)?;
    let name = format!("{}/{}", found.api.qualified_kind(), app.name());
    if number <= 0 && output.is_table() {
        print_line(&format!(
            "{name}\n{}",
            table(&status, Timestamp::now()).trim_end()
        ))?;
        let failed = status
            .revisions
            .last()
            .filter(|last| last.phase.has_failed());
        return print_failure(session, found, failed.map(|last| last.number)).await;
    }
    let selected = if number > 0 {
        vec![kept(&status, number)?]
    } else {
        status.revisions.iter().collect()
    };
    let stored = read_revisions(&session.client, &app, &selected).await?;
    for revision in selected {
        let (spec, object) = content(&stored, revision)?;
        if output.is_table() {
            print_line(&format!(
                "{name} with revision #{number}\n{}",
                details(revision, &spec).trim_end()
            ))?;
            print_failure(
                session,
                found,
                revision.phase.has_failed().then_some(number),
            )
            .await?;
        } else {
            output.print(object.clone())?;
        }
    }
    Ok(())
}

fn table(status: &AppStatus, now: Timestamp) -> String {
    let mut text = String::from("REVISION\tPHASE\tAGE\tAUTHOR\tCOMMIT\tCHANGE-CAUSE\tMESSAGE\n");
    for revision in &status.revisions {
        let Revision { number, phase, .. } = revision;
        let mark = if *number == status.target_revision {
            " (current)"
        } else {
            ""
        };
        let age = revision
            .started_at
            .as_ref()
            .map(|time| api::time::human_duration(now.duration_since(time.0)));
        let commit = revision.commit.as_ref().map(ToString::to_string);
        let cells = [
            age,
            revision.author.clone(),
            commit,
            revision.change_cause.clone(),
            outcome(revision),
        ];
        text.push_str(&format!(
            "{number}{mark}\t{phase:?}\t{}\n",
            cells.map(cell).join("\t")
        ));
    }
    tabwriter::align(
        &text,
        TabwriterOptions {
            minimum: 0,
            padding: 2,
        },
    )
}

fn details(revision: &Revision, spec: &AppSpec) -> String {
    let commit = revision
        .commit
        .as_ref()
        .map(|commit| format!("{commit} {}", commit.subject));
    let [author, commit, cause, outcome] = [
        revision.author.clone(),
        commit,
        revision.change_cause.clone(),
        outcome(revision),
    ]
    .map(cell);
    let mut text = format!(
        "Phase:         {:?}\nAuthor:        {author}\n",
        revision.phase
    );
    text.push_str(&format!(
        "Commit:        {commit}\nChange-Cause:  {cause}\nMessage:       {outcome}\n"
    ));
    let lists: [(&str, Vec<String>); 4] = [
        ("Builds", revision.builds.clone()),
        (
            "Objects",
            spec.objects
                .iter()
                .map(|object| ObjectId::of(object).to_string())
                .collect(),
        ),
        (
            "Images",
            spec.images
                .iter()
                .map(|(written, pinned)| format!("{written}: {pinned}"))
                .collect(),
        ),
        ("Secrets", spec.secrets.clone()),
    ];
    for (title, lines) in lists.iter().filter(|(_, lines)| !lines.is_empty()) {
        text.push_str(&format!("{title}:\n  {}\n", lines.join("\n  ")));
    }
    text
}

fn outcome(revision: &Revision) -> Option<String> {
    [revision.reason.clone(), revision.message.clone()]
        .into_iter()
        .flatten()
        .reduce(|reason, text| format!("{reason}: {text}"))
}

/// Returns a text on one line.
fn cell(text: Option<String>) -> String {
    text.map_or_else(
        || "<none>".to_owned(),
        |text| text.replace(char::is_control, " "),
    )
}

fn kept(status: &AppStatus, number: i64) -> Result<&Revision> {
    status.revision(number).map_or_else(
        || {
            message(format!(
                "unable to find specified revision {number} in history"
            ))
        },
        Ok,
    )
}

/// Reads the ControllerRevisions that exist of these revisions.
pub(super) async fn read_revisions(
    client: &client::Client,
    app: &App,
    revisions: &[&Revision],
) -> Result<Stored> {
    let mut stored = Stored::new();
    for revision in revisions {
        let key = ObjectKey::new(app.namespace(), revision.name.as_str());
        let target = ObjectRef {
            resource: RestMapping::of::<ControllerRevision>(),
            key,
        };
        let object = client::unless_missing(client.get_object(&target).await)?;
        stored.extend(object.map(|object| (revision.number, object)));
    }
    Ok(stored)
}

/// Returns the spec of a revision, and its ControllerRevision.
fn content<'a>(stored: &'a Stored, revision: &Revision) -> Result<(AppSpec, &'a Value)> {
    let Revision { number, name, .. } = revision;
    match stored
        .get(number)
        .and_then(|object| Some((revision.verified_spec(&object["data"])?, object)))
    {
        Some(content) => Ok(content),
        None => message(format!(
            "the content of revision {number} is lost, because the ControllerRevision {name} was deleted or changed; choose another revision"
        )),
    }
}

/// Returns the revision that a rollback copies, and the patch of the App unless it has that content already.
pub(super) async fn rollback(
    session: &CliSession,
    found: &ResourceInfo,
    to_revision: i64,
    stop_jobs: bool,
) -> Result<(i64, Option<(PatchType, Value)>)> {
    let (app, status) = decode(&found.value)?;
    let stored = read_revisions(&session.client, &app, &Vec::from_iter(&status.revisions)).await?;
    let (number, patch) = plan_rollback(&app, &status, &stored, to_revision, stop_jobs)?;
    Ok((number, patch.map(|patch| (PatchType::Json, patch))))
}

/// Prints the plan for the patch of a rollback. With `may_ask`, the user must confirm its data loss.
pub(super) async fn review(
    session: &CliSession,
    found: &ResourceInfo,
    patch: &Patch,
    may_ask: bool,
) -> Result<()> {
    let (app, status) = decode(&found.value)?;
    let app = App {
        status: Some(status),
        ..app
    };
    let (patched, _) = decode(&found.patch(session, patch, DryRun::Client).await?)?;
    let current = current::current(
        &session.client,
        app.namespace(),
        Some(&app),
        &patched.spec,
        &[],
    )
    .await?;
    let change = Change::Revision(patched.spec);
    let mut plan = compose_core::plan(app.namespace(), app.name(), Some(&app), &current, &change)
        .or_else(|error| message(error.to_string()))?;
    plan.cluster = Some(session.cluster());
    plan.header()
        .iter()
        .chain(&plan.lines())
        .for_each(|line| crate::report!("{line}"));
    if !may_ask || plan.data_loss.is_empty() {
        return Ok(());
    }

    confirm("Roll back anyway?", "nothing was changed").await?;

    // The user may have taken long.
    let now = session.client.get_object(&found.target).await?;
    let is_changed = |part: &str| now.pointer(part) != found.value.pointer(part);
    if is_changed("/metadata/generation") || is_changed("/status/targetRevision") {
        return message(
            "the App has changed in the meantime; nothing was changed, run the command again",
        );
    }
    Ok(())
}

/// Selects the revision to return to. 0 is the previous successful revision.
pub(super) fn plan_undo(
    app: &App,
    status: &AppStatus,
    stored: &Stored,
    to_revision: i64,
    stop_jobs: bool,
) -> Result<Undo> {
    // With --stop-jobs, a rollback that waits is repeated, instead of going back further.
    let is_waiting = App {
        status: Some(status.clone()),
        ..app.clone()
    }
    .may_wait_for_jobs();
    let ends_wait = stop_jobs && is_waiting;
    let to_revision = match app.spec.rollback_to {
        Some(requested) if ends_wait && to_revision == 0 => requested,
        _ => to_revision,
    };

    // Stops and restarts are revisions, but no releases: a rollback neither returns to them nor undoes them.
    let is_same = |spec: &AppSpec| {
        let AppSpec {
            rollback_to,
            retry,
            stop_jobs,
            ..
        } = app.spec;
        let mut spec = AppSpec {
            rollback_to,
            retry,
            stop_jobs,
            ..spec.clone()
        };
        spec.keep_stops_and_restarts(&app.spec);
        spec == app.spec
    };
    let (number, mut spec) = if to_revision == 0 {
        previous(app, status, stored, is_same)?
    } else {
        (to_revision, content(stored, kept(status, to_revision)?)?.0)
    };
    let target = status.revision(status.target_revision);
    let running =
        target.and_then(|revision| revision.verified_spec(&stored.get(&revision.number)?["data"]));
    spec.keep_stops_and_restarts(running.as_ref().unwrap_or(&app.spec));
    spec.retry = app.spec.retry;
    spec.stop_jobs = stop_jobs;

    let is_repeated = is_same(&spec) && !ends_wait;
    let has_failed = current(app, status).is_some_and(|last| last.phase.has_failed());
    if is_repeated && has_failed {
        // Only a change of the spec is a new revision.
        spec.retry = Some(spec.retry.unwrap_or(0).saturating_add(1));
    }
    spec.rollback_to = Some(number);
    Ok(Undo {
        number,
        spec,
        is_unchanged: is_repeated && !has_failed,
    })
}

fn plan_rollback(
    app: &App,
    status: &AppStatus,
    stored: &Stored,
    to_revision: i64,
    stop_jobs: bool,
) -> Result<(i64, Option<Value>)> {
    let Undo {
        number,
        spec,
        is_unchanged,
    } = plan_undo(app, status, stored, to_revision, stop_jobs)?;
    if is_unchanged {
        return Ok((number, None));
    }

    let cause = format!("rollback to revision {number}");
    let (path, annotation) = match app.metadata.annotations {
        Some(_) => (
            format!("/metadata/annotations/{}", CHANGE_CAUSE.replace('/', "~1")),
            json!(cause),
        ),
        None => (
            "/metadata/annotations".to_owned(),
            json!({CHANGE_CAUSE: cause}),
        ),
    };
    // The resource version is no precondition, because the status changes all the time during a rollout.
    let patch = json!([
        {"op": "test", "path": "/metadata/uid", "value": app.metadata.uid},
        {"op": "test", "path": "/metadata/generation", "value": app.metadata.generation},
        {"op": "replace", "path": "/spec", "value": spec},
        {"op": "add", "path": path, "value": annotation},
    ]);
    Ok((number, Some(patch)))
}

/// Returns the last successful revision whose content differs from the App's content. It is never
/// one that has failed.
fn previous(
    app: &App,
    status: &AppStatus,
    stored: &Stored,
    is_same: impl Fn(&AppSpec) -> bool,
) -> Result<(i64, AppSpec)> {
    let before = current(app, status).map_or(i64::MAX, |last| last.number);
    for revision in std::iter::successors(status.fallback(before), |revision| {
        status.fallback(revision.number)
    }) {
        let (spec, _) = content(stored, revision)?;
        if !is_same(&spec) {
            return Ok((revision.number, spec));
        }
    }
    message(format!(
        "app {0:?} has no earlier revision that has succeeded; choose one of `orlop rollout history app/{0}` with --to-revision",
        app.name()
    ))
}
