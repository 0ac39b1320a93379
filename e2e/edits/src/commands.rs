//! What `orlop deploy` and `orlop rollout undo` decide: the next content of the App.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, bail};
use api_typed::app::AppSpec;
use api_typed::object::Object as _;
use command_plan::Plan;
use compose_core::{Change, Current, HashedSecret, Image, Inputs, Options};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NAMESPACE};
use crate::project::{DATA_PATH, Project, Role};

/// Loads and translates the Compose file of a project. Returns the content of the App, and its Secrets.
/// `None` if it is refused because claims would have to move.
pub fn translate(cluster: &Cluster, project: &Project) -> Result<Option<(AppSpec, Vec<Value>)>> {
    let directory = PathBuf::from("/").join(NAMESPACE);
    let files = BTreeMap::from([(directory.join("compose.yaml"), project.file())]);
    let options = compose_model::Options {
        current_directory: directory,
        ..Default::default()
    };
    let loaded =
        compose_model::load(&options, &files).map_err(|error| anyhow!("cannot load: {error}"))?;

    let mut inputs = Inputs::default();
    if let Some((app, status)) = cluster
        .app
        .as_ref()
        .and_then(|app| Some((app, app.status.as_ref()?)))
    {
        let stored = |name: &str| cluster.revisions.iter().find(|it| it.name() == name);
        inputs.cluster.previous = Some(app.target_spec(status, &stored)?);
    }
    inputs.cluster.volumes = cluster.list()?;
    inputs.cluster.claims = Some(cluster.list()?);
    inputs.cluster.nodes = cluster.list()?;
    for (&role, service) in &project.services {
        let volumes = if service.storage == "image" {
            json!({DATA_PATH: {}})
        } else {
            json!({})
        };
        let ports = if role == Role::Database {
            json!({"5432/tcp": {}})
        } else {
            json!({})
        };
        let config = serde_json::from_value(json!({"Volumes": volumes, "ExposedPorts": ports}))?;
        let reference = service.image(role);
        inputs.images.insert(
            reference.clone(),
            Image {
                reference,
                config: Some(config),
            },
        );
    }

    let options = Options {
        name: NAMESPACE.into(),
        namespace: NAMESPACE.into(),
        ..Options::default()
    };
    match compose_core::translate(&loaded, &options, &inputs) {
        Ok(it) => Ok(Some((
            it.spec,
            it.secrets.iter().map(HashedSecret::to_object).collect(),
        ))),
        Err(refused)
            if refused
                .refusals
                .iter()
                .all(|it| it.message.contains("node")) =>
        {
            Ok(None)
        }
        Err(refused) => bail!("the project is refused: {:?}", refused.refusals),
    }
}

/// Returns the plan for a change.
pub fn plan(cluster: &Cluster, change: &Change) -> Result<Plan> {
    let app = cluster.app.as_deref();
    let applied = app
        .map(|app| app.applied_spec(&cluster.revisions))
        .transpose()?
        .unwrap_or_default();

    let current = Current {
        applied,
        claims: Some(cluster.list()?),
        ..Current::default()
    };
    Ok(compose_core::plan(
        NAMESPACE, NAMESPACE, app, &current, change,
    )?)
}

/// Returns the last successful revision whose content is not that of the App, and the content that returns to it.
pub fn undo(cluster: &Cluster) -> Result<Option<(i64, AppSpec)>> {
    let Some(app) = &cluster.app else {
        return Ok(None);
    };
    let status = app.status.as_ref().context("the App has no status")?;
    let last = status.revisions.last().context("the App has no revision")?;

    for revision in std::iter::successors(status.fallback(last.number), |it| {
        status.fallback(it.number)
    }) {
        let content = cluster
            .revisions
            .iter()
            .find(|it| it.name() == revision.name);
        let spec = content
            .and_then(|it| revision.verified_spec_of(it))
            .context("a revision is lost")?;
        let AppSpec {
            rollback_to,
            retry,
            stop_jobs,
            ..
        } = app.spec;
        let spec = AppSpec {
            rollback_to,
            retry,
            stop_jobs,
            ..spec
        };
        if spec != app.spec {
            return Ok(Some((
                revision.number,
                AppSpec {
                    rollback_to: Some(revision.number),
                    ..spec
                },
            )));
        }
    }
    Ok(None)
}
