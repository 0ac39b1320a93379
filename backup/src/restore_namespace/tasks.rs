//! Runs the tasks of an App after its data was restored (rule 2 of docs/reference/app-rules.md).
//!
//! The restored data can be older than the release that runs, and so lack its migrations.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::app::{App, AppSpec, CHANGE_CAUSE, ObjectId, Phase};
use api_typed::object::Object as _;
use backup_core::data_request::has_claim;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::json;

use crate::cluster::{Cluster, retry};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time that the controller may take in addition to the deadlines of the workloads.
const CONTROLLER_DELAY: Duration = Duration::from_secs(60);

/// Runs the Jobs of the Apps that use these claims, and waits for the result.
///
/// # Errors
/// When a Job fails, or the user may not change its App.
pub(crate) fn run_tasks(cluster: &Cluster, namespace: &str, claims: &[&str]) -> Result<()> {
    for app in cluster.list::<App>(Some(namespace))? {
        let has_job = app
            .spec
            .objects
            .iter()
            .any(|entry| ObjectId::of(entry).is_job());
        if !has_job || !claims.iter().any(|claim| has_claim(&app.spec, claim)) {
            continue;
        }

        let name = app.name();
        let command = format!("orlop compose -p {name} -n {namespace} start");
        if let Some(stopped) = app.spec.stopped_server() {
            (cluster.report)(&format!(
                "the tasks of app/{name} did not run, because {stopped} is stopped; `{command}` \
                 starts it and runs them"
            ));
            continue;
        }
        run_jobs(cluster, &app).with_context(|| {
            format!(
                "the claims have their data, but the tasks of app/{name} did not complete (see \
                 `orlop why app/{name} -n {namespace}`; `{command} TASK` runs a task again)"
            )
        })?;
    }
    Ok(())
}

/// Writes a revision that has the content which runs, and repeats its Jobs.
fn run_jobs(cluster: &Cluster, app: &App) -> Result<()> {
    let Some(status) = &app.status else {
        return Ok(());
    };
    let namespace = Some(app.namespace());
    let stored = cluster.list::<ControllerRevision>(namespace)?;
    let named = |name: &str| stored.iter().find(|revision| revision.name() == name);
    let running = app.target_spec(status, &named)?;

    let mut spec = AppSpec {
        rollback_to: None,
        retry: app.spec.retry,
        stop_jobs: false,
        ..running.clone()
    };
    spec.repeat_jobs(app, &|_| true);
    if spec.objects == running.objects {
        return Ok(());
    }

    (cluster.report)(&format!("running the tasks of app/{}", app.name()));
    let mut annotations = app.metadata.annotations.clone().unwrap_or_default();
    annotations.insert(CHANGE_CAUSE.to_owned(), "tasks after a restore".to_owned());
    let operations = json!([
        {"op": "test", "path": "/metadata/generation", "value": app.metadata.generation},
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
        {"op": "add", "path": "/spec", "value": spec},
    ]);
    let patch = Patch::new(PatchType::Json, operations);
    cluster.block_on(cluster.client.patch::<App>(namespace, app.name(), &patch))?;

    // In the worst case, the workloads start one after the other.
    let workloads = u32::try_from(status.workloads.len()).unwrap_or(u32::MAX);
    let seconds = spec
        .rollout
        .progress_deadline_seconds
        .saturating_mul(workloads);
    wait_for_next_revision(
        cluster,
        app,
        Duration::from_secs(seconds.into()) + CONTROLLER_DELAY,
    )
}

/// Waits until a later revision than the revision of `earlier` is ready.
fn wait_for_next_revision(cluster: &Cluster, earlier: &App, limit: Duration) -> Result<()> {
    let start = Instant::now();
    loop {
        let app = retry(&|| cluster.get::<App>(Some(earlier.namespace()), earlier.name()))?;
        let app = app.context("the App was deleted")?;
        if let Some(status) = &app.status
            && Some(status.observed_generation) > earlier.metadata.generation
        {
            if let Some(failure) = status.failure() {
                bail!("{failure}");
            }
            if status.phase != Some(Phase::Progressing) {
                return Ok(());
            }
        }

        ensure!(
            start.elapsed() < limit,
            "there is no result after {limit:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}
