//! `rollout undo --with-data`: returns the images of an App together with the data of their
//! volumes (docs/adr/090-the-way-back.md).
//!
//! The command makes one write, which has the earlier revision and the consent for the claims.
//! The cluster does the rest, so an interrupted command leaves nothing half done.

mod volumes;

use std::time::{Duration, Instant};

use api_typed::app::snapshots::{DATA_RETURN, DataReturn, SnapshotRequest, SnapshotState};
use api_typed::app::{APP_LABEL, App, CHANGE_CAUSE, Phase, RunState};
use api_typed::backup::restore_numbers;
use api_typed::object::Object as _;
use api_typed::pod::is_terminal;
use api_typed::shared_volume::is_server;
use api_typed::storage::pod_claims;
use client::Client;
use client::core::writes::PatchType;
use client::params::ListParams;
use compose_core::Change;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::json;

use self::volumes::Volumes;
pub use self::volumes::snapshot_remarks;
use super::app::current::current;
use super::app::{Undo, plan_undo, read_revisions};
use crate::confirmation::confirm;
use crate::error::{Error, Result, message};
use crate::resource_builder::DryRun;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time without an answer of the API, such as during the election of a leader.
const MAX_OUTAGE: Duration = Duration::from_secs(120);

/// Flags of the command.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Revision to return to; 0 is the previous successful revision.
    pub to_revision: i64,
    /// Whether only the plan is printed.
    pub dry_run: DryRun,
    /// Whether the user has confirmed the plan in advance.
    pub yes: bool,
    /// Whether running tasks may be stopped.
    pub stop_jobs: bool,
}

/// Prints the plan, asks for a confirmation, and waits until the earlier images are ready with
/// their data. Returns the App.
///
/// # Errors
/// If a snapshot is missing, the user does not confirm, or the earlier revision fails.
pub fn undo(client: &Client, app: App, options: Options) -> BoxFuture<'_, Result<App>> {
    Box::pin(async move {
        let is_repeated = DataReturn::from_app(&app).is_some()
            && (options.to_revision == 0 || app.spec.rollback_to == Some(options.to_revision));
        let app = if is_repeated {
            report!("An earlier command has requested this rollback; no data is replaced twice");
            app
        } else {
            request(client, &app, options).await?
        };

        if options.dry_run != DryRun::None {
            return Ok(app);
        }
        wait(client, &app).await
    })
}

/// Checks that the data can return, gets the consent, and writes the App.
async fn request(client: &Client, app: &App, options: Options) -> Result<App> {
    let namespace = app.namespace();
    let status = app.status.clone().unwrap_or_default();
    let stored = read_revisions(client, app, &Vec::from_iter(&status.revisions)).await?;
    // After a rollback without the data, only the data remains to be returned.
    let to_revision = match app.spec.rollback_to {
        Some(number) if options.to_revision == 0 => number,
        _ => options.to_revision,
    };
    let Undo {
        number, mut spec, ..
    } = plan_undo(app, &status, &stored, to_revision, options.stop_jobs)?;
    if spec == app.spec {
        spec.retry = Some(spec.retry.unwrap_or(0).saturating_add(1));
    }

    let current = current(client, namespace, Some(app), &spec, &[]).await?;
    let now = Timestamp::now();
    let volumes = Volumes::select(app, &current, number, &spec, now)?;
    let consent = volumes.consent();
    require_stoppable(client, app, &consent, options.stop_jobs).await?;

    let change = Change::Revision(spec.clone());
    let mut plan = compose_core::plan(namespace, app.name(), Some(app), &current, &change)
        .map_err(|error| Error::Message(error.to_string()))?;
    volumes.describe(&mut plan);
    for line in plan.lines() {
        report!("{line}");
    }
    if options.dry_run == DryRun::Client {
        return Ok(App {
            spec,
            ..app.clone()
        });
    }
    if options.dry_run == DryRun::None && !options.yes {
        let question = format!("Return to revision {number}, and lose these writes?");
        confirm(&question, "nothing was changed").await?;
    }

    // The user may have taken long.
    let latest: App = client.get(Some(namespace), app.name()).await?;
    let claims = list_claims(client, namespace).await?;
    if latest.metadata.generation != app.metadata.generation || !volumes.are_unchanged(&claims) {
        return message(
            "the App or a snapshot has changed in the meantime; nothing was changed, run the \
             command again",
        );
    }

    let mut annotations = latest.metadata.annotations.unwrap_or_default();
    let cause = format!("rollback to revision {number} with its data");
    annotations.insert(CHANGE_CAUSE.to_owned(), cause);
    annotations.insert(DATA_RETURN.to_owned(), json!(consent).to_string());
    let body = json!([
        {"op": "test", "path": "/metadata/uid", "value": app.metadata.uid},
        {"op": "test", "path": "/metadata/generation", "value": app.metadata.generation},
        {"op": "replace", "path": "/spec", "value": spec},
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
    ]);
    let patch = options.dry_run.patch(PatchType::Json, body);
    Ok(client.patch(Some(namespace), app.name(), &patch).await?)
}

async fn list_claims(client: &Client, namespace: &str) -> Result<Vec<PersistentVolumeClaim>> {
    let list = client
        .list::<PersistentVolumeClaim>(Some(namespace), &ListParams::all())
        .await?;
    Ok(list.items)
}

/// Fails if the return would have to wait for a pod that the App's controller does not stop.
async fn require_stoppable(
    client: &Client,
    app: &App,
    consent: &DataReturn,
    stop_jobs: bool,
) -> Result<()> {
    let running_task = |name: &str| {
        message(format!(
            "nothing was changed, because {name} is running; wait for its end, or add --stop-jobs"
        ))
    };
    for runs in app.status.iter().flat_map(|status| &status.jobs) {
        if runs.state == RunState::Running && !stop_jobs {
            return running_task(&runs.name);
        }
    }

    let pods = client
        .list::<Pod>(Some(app.namespace()), &ListParams::all())
        .await?;
    for pod in &pods.items {
        let uses_claim = pod_claims(pod).any(|claim| consent.claims.contains_key(&*claim.name));
        if !uses_claim || is_terminal(pod) || pod.is_terminating() || is_server(pod) {
            continue;
        }
        if pod.label(APP_LABEL) != Some(app.name()) {
            return message(format!(
                "nothing was changed, because the pod {} uses a volume of the App without being \
                 part of it; stop that pod first",
                pod.name()
            ));
        }
        if !stop_jobs
            && pod
                .controller()
                .is_none_or(|owner| owner.api_version != "apps/v1")
        {
            return running_task(pod.name());
        }
    }
    Ok(())
}

/// Waits until the revision that was `written` is ready.
async fn wait(client: &Client, written: &App) -> Result<App> {
    report!("Waiting until the services are ready; the rollback goes on after Ctrl+C");
    let mut answered_at = Instant::now();
    loop {
        match check_progress(client, written).await {
            Ok(Some(app)) => return Ok(app),
            Ok(None) => answered_at = Instant::now(),
            Err(Error::Server(error))
                if error.is_transient() && answered_at.elapsed() < MAX_OUTAGE => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the App once it is ready, and then says where the replaced data is.
async fn check_progress(client: &Client, written: &App) -> Result<Option<App>> {
    let name = written.name();
    let namespace = written.namespace();
    let app: App = client.get(Some(namespace), name).await?;
    let (Some(consent), Some(status)) = (DataReturn::from_app(&app), &app.status) else {
        return message(format!(
            "the App was changed before the rollback had ended; see `orlop rollout history \
             app/{name} -n {namespace}`"
        ));
    };
    if status.observed_generation < consent.generation {
        return Ok(None);
    }
    if let Some(failure) = status.failure() {
        return message(format!(
            "{failure}; see `orlop why app/{name} -n {namespace}`"
        ));
    }

    let mut claims = list_claims(client, namespace).await?;
    claims.retain(|claim| consent.claims.contains_key(claim.name()));
    let mut waiting = Vec::new();
    for claim in &claims {
        match SnapshotRequest::from_claim(claim).map(|request| request.state(claim)) {
            None | Some(SnapshotState::Returned) => {}
            Some(SnapshotState::Missing(reason)) => {
                return message(format!(
                    "the volume {} has lost its snapshot ({reason}), so its services stay \
                     stopped; run `orlop backup restore-data app/{name} -n {namespace}`, or \
                     deploy the newer image again",
                    claim.name()
                ));
            }
            Some(_) => waiting.push(claim.name()),
        }
    }
    if status.phase == Some(Phase::Progressing) {
        return Ok(None);
    }

    // A volume returns when a pod mounts it, and a stopped service has no pod.
    let pods = client
        .list::<Pod>(Some(namespace), &ListParams::all())
        .await?;
    for pod in pods.items.iter().filter(|pod| !is_terminal(pod)) {
        if pod_claims(pod).any(|claim| waiting.contains(&&*claim.name)) {
            return Ok(None);
        }
    }
    for claim in &claims {
        let name = claim.name();
        if waiting.contains(&name) {
            report!("The services of {name} are stopped; its data returns before they start");
        } else if let Some(number) = restore_numbers(&claim.metadata).last() {
            report!(
                "The replaced data is kept, and belongs to the newer image; use it again with \
                 `orlop volume recover {name} -n {namespace} --file {number}`, or add --delete to \
                 delete it"
            );
        }
    }
    Ok(Some(app))
}
