//! Reads what the plan of a revision is compared with, for `rollout undo` and for `deploy`.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{App, AppSpec, Phase};
use api_typed::object::Object as _;
use client::params::ListParams;
use client::{Client, ClientError};
use compose_core::{Current, HashedSecret};
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};

/// Turns the refusal of a request for lack of permission into `None`.
///
/// # Errors
/// All other errors.
pub fn unless_forbidden<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.code() == Some(403) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the ControllerRevisions of an App, or none if its `spec` is all that runs.
///
/// # Errors
/// If one cannot be read.
pub async fn stored_revisions(
    client: &Client,
    app: &App,
) -> Result<Vec<ControllerRevision>, ClientError> {
    let revisions = app
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.revisions);
    if revisions
        .last()
        .is_some_and(|last| last.phase == Phase::Succeeded && last.digest == app.spec.digest())
    {
        return Ok(Vec::new());
    }

    let reads = revisions.iter().map(|revision| {
        client.get_opt::<ControllerRevision>(Some(app.namespace()), &revision.name)
    });
    Ok(try_join_all(reads).await?.into_iter().flatten().collect())
}

/// Returns the content that the objects of an App have or get. After an automatic rollback, that is not its `spec`.
/// `None` if its ControllerRevision was deleted or changed.
///
/// # Errors
/// If a ControllerRevision cannot be read.
pub async fn running_spec(client: &Client, app: &App) -> Result<Option<AppSpec>, ClientError> {
    let status = app
        .status
        .as_ref()
        .filter(|status| Some(status.observed_generation) >= app.metadata.generation);
    let Some(status) = status.filter(|status| status.phase.is_some_and(Phase::has_failed)) else {
        return Ok(Some(app.spec.clone()));
    };

    let stored = stored_revisions(client, app).await?;
    // Error ignored: it is what `None` stands for.
    Ok(app
        .target_spec(status, &|name| {
            stored.iter().find(|revision| revision.name() == name)
        })
        .ok())
}

/// Returns the state of the cluster for the plan of the revision `next`. The Secrets that are `known` are not read.
///
/// # Errors
/// If a request fails, other than for lack of the permission for claims or Secrets.
pub async fn current(
    client: &Client,
    namespace: &str,
    app: Option<&App>,
    next: &AppSpec,
    known: &[HashedSecret],
) -> Result<Current, ClientError> {
    let applied = match app {
        // Error ignored: a deployment is the remedy for a damaged revision, and its spec is the best guess.
        Some(app) => app
            .applied_spec(&stored_revisions(client, app).await?)
            .unwrap_or_else(|_| app.spec.clone()),
        None => AppSpec::default(),
    };
    let claims = unless_forbidden(
        client
            .list::<PersistentVolumeClaim>(Some(namespace), &ListParams::all())
            .await,
    )?;

    let mut secrets: BTreeMap<_, _> = known
        .iter()
        .map(|secret| (secret.name.clone(), secret.data.clone()))
        .collect();
    let names: BTreeSet<&String> = applied.secrets.iter().chain(&next.secrets).collect();
    let reads = names
        .into_iter()
        .filter(|name| !secrets.contains_key(*name))
        .map(async |name| {
            unless_forbidden(client.get_opt::<Secret>(Some(namespace), name).await)
                .map(Option::flatten)
        });
    for secret in try_join_all(reads).await?.into_iter().flatten() {
        let data = secret
            .data
            .iter()
            .flatten()
            .map(|(key, value)| (key.clone(), value.0.clone()));
        secrets.insert(secret.name().to_owned(), data.collect());
    }
    Ok(Current {
        applied,
        claims: claims.map(|list| list.items),
        secrets,
    })
}
