//! What `orlop deploy`, `rollout undo` and `compose restart` decide: the next content of the App.
//!
//! The developer confirms each plan, and adds `--stop-jobs` while a task is stuck.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_typed::app::{App, AppObjects, AppSpec, AppStatus};
use api_typed::object::Object as _;
use command_plan::Plan;
use compose_core::{Change, Current, HashedSecret, Image, Inputs, Operation, Options, Selected};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NAMESPACE};
use crate::episode::Record;
use crate::image::Role;
use crate::project::{DATA_PATH, PORT, Project, Storage};

/// A command that is about to write.
pub struct Command {
    /// The project that the command asks for.
    pub project: Project,
    pub change: Change,
    pub secrets: Vec<Value>,
}

/// Loads and translates a project. `None` if it is refused because claims would have to move.
pub fn deploy(
    cluster: &Cluster,
    project: Project,
    mutate: fn(&mut Value),
) -> Result<Option<Command>> {
    let mut file = project.file();
    mutate(&mut file);
    let directory = PathBuf::from("/").join(NAMESPACE);
    let files = BTreeMap::from([(directory.join("compose.yaml"), file.to_string())]);
    let options = compose_model::Options {
        current_directory: directory,
        ..Default::default()
    };
    let loaded =
        compose_model::load(&options, &files).map_err(|error| anyhow!("cannot load: {error}"))?;

    let inputs = inputs(cluster, &project)?;
    let options = Options {
        name: NAMESPACE.into(),
        namespace: NAMESPACE.into(),
        ..Options::default()
    };
    let translation = match compose_core::translate(&loaded, &options, &inputs) {
        Ok(translation) => translation,
        Err(refused) => {
            let refusals = &refused.refusals;
            ensure!(
                refusals
                    .iter()
                    .all(|refusal| refusal.message.contains("node")),
                "the project is refused: {refusals:?}"
            );
            return Ok(None);
        }
    };

    let running = inputs.cluster.previous.unwrap_or_default();
    let now = cluster.store.time();
    let spec = Selected::default().revision(
        cluster.app.as_deref(),
        &running,
        translation.spec,
        None,
        &now,
    );
    Ok(Some(Command {
        project,
        change: change(cluster, spec),
        secrets: translation
            .secrets
            .iter()
            .map(HashedSecret::to_object)
            .collect(),
    }))
}

/// Returns to the last successful revision whose content differs from the App.
pub fn undo(cluster: &Cluster, records: &[Record]) -> Result<Option<Command>> {
    let (Some((app, status)), Some(running)) = (deployed(cluster), running(cluster)?) else {
        return Ok(None);
    };
    let stored = |name: &str| {
        cluster
            .revisions
            .iter()
            .find(|revision| revision.name() == name)
    };

    let mut number = status
        .revisions
        .last()
        .context("the App has no revision")?
        .number;
    while let Some(revision) = status.fallback(number) {
        number = revision.number;
        let mut spec = AppSpec {
            rollback_to: app.spec.rollback_to,
            retry: app.spec.retry,
            stop_jobs: app.spec.stop_jobs,
            ..app.content(status, number, &stored)?
        };
        spec.keep_stops_and_restarts(&app.spec);
        if spec == app.spec {
            continue;
        }

        spec.keep_stops_and_restarts(&running);
        spec.rollback_to = Some(number);
        spec.stop_jobs = cluster.programs.stuck_task().is_some();
        return Ok(Some(Command {
            project: project(records, number)?,
            change: Change::Revision(spec),
            secrets: Vec::new(),
        }));
    }
    Ok(None)
}

/// Restarts a service of the revision that runs.
pub fn restart(cluster: &Cluster, records: &[Record], role: Role) -> Result<Option<Command>> {
    let (Some((app, status)), Some(running)) = (deployed(cluster), running(cluster)?) else {
        return Ok(None);
    };
    let mut project = project(records, status.target_revision)?;
    let Some(service) = project.service(role) else {
        return Ok(None);
    };
    let now = cluster.store.time();
    let spec = compose_core::operate(
        app,
        &running,
        Operation::Restart,
        &[service.name()],
        true,
        &now,
    )?;

    // The new revision has the images that a rollback has left.
    let objects = AppObjects::parse(&running)?;
    for service in project.services.values_mut() {
        let name = service.name();
        let owner = objects
            .pod_owner(&name)
            .context("a service has no workload")?;
        let image = owner
            .main_containers()
            .first()
            .and_then(|container| container.image.as_ref());
        service.image = image.context("a service has no image")?.parse()?;
    }

    let change = Change::between(
        Some(app),
        AppSpec {
            stop_jobs: false,
            ..spec
        },
    );
    Ok(Some(Command {
        project,
        change,
        secrets: Vec::new(),
    }))
}

/// Returns the plan for a change.
pub fn plan(cluster: &Cluster, change: &Change) -> Result<Plan> {
    let app = cluster.app.as_deref();
    let applied = match app {
        Some(app) => app.applied_spec(&cluster.revisions)?,
        None => AppSpec::default(),
    };
    let current = Current {
        applied,
        claims: Some(cluster.list()?),
        ..Current::default()
    };
    Ok(compose_core::plan(
        NAMESPACE, NAMESPACE, app, &current, change,
    )?)
}

/// Returns the change of a deployment. The lack of `--stop-jobs` alone makes no revision.
fn change(cluster: &Cluster, mut spec: AppSpec) -> Change {
    let app = cluster.app.as_deref();
    let stop_jobs = cluster.programs.stuck_task().is_some();
    spec.stop_jobs = stop_jobs || app.is_some_and(|app| app.spec.stop_jobs);
    match Change::between(app, spec) {
        Change::Revision(spec) => Change::Revision(AppSpec { stop_jobs, ..spec }),
        Change::Retry(spec) => Change::Retry(AppSpec { stop_jobs, ..spec }),
        Change::None => Change::None,
    }
}

fn inputs(cluster: &Cluster, project: &Project) -> Result<Inputs> {
    let mut inputs = Inputs::default();
    inputs.cluster.previous = running(cluster)?;
    inputs.cluster.volumes = cluster.list()?;
    inputs.cluster.claims = Some(cluster.list()?);
    inputs.cluster.nodes = cluster.list()?;

    for service in project.services.values() {
        let mut config = json!({});
        if service.storage == Storage::Image {
            config["Volumes"] = json!({DATA_PATH: {}});
        }
        if service.role().serves_requests() {
            config["ExposedPorts"] = json!({format!("{PORT}/tcp"): {}});
        }
        let reference = service.image.to_string();
        let config = Some(serde_json::from_value(config)?);
        inputs
            .images
            .insert(reference.clone(), Image { reference, config });
    }
    Ok(inputs)
}

fn deployed(cluster: &Cluster) -> Option<(&App, &AppStatus)> {
    let app = cluster.app.as_deref()?;
    Some((app, app.status.as_ref()?))
}

/// Returns the content to which the objects of the App converge.
fn running(cluster: &Cluster) -> Result<Option<AppSpec>> {
    let Some((app, status)) = deployed(cluster) else {
        return Ok(None);
    };
    let stored = |name: &str| {
        cluster
            .revisions
            .iter()
            .find(|revision| revision.name() == name)
    };
    Ok(Some(app.target_spec(status, &stored)?))
}

fn project(records: &[Record], revision: i64) -> Result<Project> {
    let record = records
        .iter()
        .find(|record| record.revision == Some(revision));
    Ok(record.context("a revision is unknown")?.project.clone())
}
