//! What `orlop deploy` and `orlop rollout undo` decide: the next content of the App.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use api_typed::app::AppSpec;
use api_typed::object::Object as _;
use compose_core::{HashedSecret, Image, Inputs, Options};
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::{Value, json};

use crate::cluster::{Cluster, NAMESPACE};
use crate::project::{DATA_PATH, Project};

/// Loads and translates the Compose file of a project. Returns the content of the App, and its Secrets.
pub fn translate(cluster: &Cluster, project: &Project) -> Result<(AppSpec, Vec<Value>)> {
    let directory = PathBuf::from("/").join(NAMESPACE);
    let files = BTreeMap::from([(directory.join("compose.yaml"), project.file())]);
    let options = compose_model::Options { current_directory: directory, ..Default::default() };
    let loaded = compose_model::load(&options, &files).map_err(|error| anyhow!("cannot load: {error}"))?;

    let mut inputs = Inputs::default();
    inputs.cluster.previous = cluster.app.as_ref().map(|app| app.spec.clone());
    inputs.cluster.claims = Some(cluster.list()?);
    inputs.cluster.nodes = cluster.list()?;
    for (&role, service) in &project.services {
        let volumes = if service.storage == "image" { json!({DATA_PATH: {}}) } else { json!({}) };
        let config = serde_json::from_value(json!({"Volumes": volumes}))?;
        let reference = service.image(role);
        inputs.images.insert(reference.clone(), Image { reference, config: Some(config) });
    }

    let options = Options { name: NAMESPACE.into(), namespace: NAMESPACE.into(), ..Options::default() };
    let translation = compose_core::translate(&loaded, &options, &inputs)
        .map_err(|refused| anyhow!("the project is refused: {:?}", refused.refusals))?;
    Ok((translation.spec, translation.secrets.iter().map(HashedSecret::to_object).collect()))
}

/// Returns the last successful revision whose content is not that of the App, and the content that returns to it.
pub fn undo(cluster: &Cluster) -> Result<Option<(i64, AppSpec)>> {
    let Some(app) = &cluster.app else { return Ok(None) };
    let status = app.status.as_ref().context("the App has no status")?;
    let last = status.revisions.last().context("the App has no revision")?;

    let stored: Vec<ControllerRevision> = cluster.list()?;
    for revision in std::iter::successors(status.fallback(last.number), |it| status.fallback(it.number)) {
        let content = stored.iter().find(|it| it.name() == revision.name);
        let spec = content.and_then(|it| revision.verified_spec_of(it)).context("a revision is lost")?;
        let spec = AppSpec { rollback_to: app.spec.rollback_to, retry: app.spec.retry, ..spec };
        if spec != app.spec {
            return Ok(Some((revision.number, AppSpec { rollback_to: Some(revision.number), ..spec })));
        }
    }
    Ok(None)
}
