//! Writes the App of a deployment and its Secrets, or lets the server check it.

use anyhow::{Context as _, Result, anyhow};
use api_typed::app::{App, AppSpec, CHANGE_CAUSE, PROVENANCE, Provenance};
use api_typed::object::Object as _;
use client::ClientError;
use client::core::object::RestMapping;
use client::core::writes::PatchType;
use client::params::{Patch, WriteParams};
use compose_core::{Change, HashedSecret};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Secret;
use kubectl::report;
use oci::name::HOST;
use serde_json::{Value, json};

use crate::cluster::Target;
use crate::draft::Deployment;
use crate::record;

/// Returns the change that gives an App the content of `spec`. `stop_jobs` is no part of the
/// content: it makes a revision by itself only while the last one may be waiting for a Job.
pub fn change(app: Option<&App>, spec: AppSpec, stop_jobs: bool) -> Change {
    let could_stop_jobs = app.is_some_and(|app| app.spec.stop_jobs);
    match (
        Change::between(
            app,
            AppSpec {
                stop_jobs: could_stop_jobs,
                ..spec
            },
        ),
        app,
    ) {
        (Change::Revision(spec), _) => Change::Revision(AppSpec { stop_jobs, ..spec }),
        (Change::Retry(spec), _) => Change::Retry(AppSpec { stop_jobs, ..spec }),
        (Change::None, Some(app)) if stop_jobs && app.may_wait_for_jobs() => {
            Change::Revision(AppSpec {
                stop_jobs,
                ..app.spec.clone()
            })
        }
        (Change::None, _) => Change::None,
    }
}

/// Reads the App again. Fails if someone else has given it other content than `spec` since the
/// deployment began.
pub async fn read_again(deployment: &mut Deployment<'_>, spec: &AppSpec) -> Result<()> {
    let Deployment { target, state, .. } = deployment;
    let app = target
        .app()
        .await
        .with_context(|| format!("cannot read app/{}", target.name))?;
    let is_changed = generation(app.as_ref()) != generation(state.app.as_ref());
    if is_changed && change(app.as_ref(), spec.clone(), false) != Change::None {
        return Err(conflict(target));
    }
    state.app = app;
    Ok(())
}

/// Writes the Secrets and then the App, as far as they differ. Returns the App.
pub async fn write(
    deployment: &Deployment<'_>,
    change: &Change,
    secrets: &[HashedSecret],
) -> Result<App> {
    let Deployment {
        target,
        state,
        record,
        ..
    } = deployment;
    let missing = try_join_all(secrets.iter().map(async |secret| {
        let found = target
            .client
            .get_opt::<Secret>(Some(&target.namespace), &secret.name)
            .await;
        let found = found.with_context(|| format!("cannot read the Secret {}", secret.name))?;
        anyhow::Ok(found.is_none().then_some(secret))
    }));
    let missing: Vec<_> = missing.await?.into_iter().flatten().collect();
    // Nothing would delete the Secrets of a revision that the server refuses.
    if !missing.is_empty()
        && change.spec().is_some()
        && let Err(error) = send(deployment, change, true).await
    {
        return resolve_failure(deployment, change, error).await;
    }
    try_join_all(
        missing
            .into_iter()
            .map(|secret| create_secret(target, secret)),
    )
    .await?;
    if let (Some(app), Change::None) = (&state.app, change)
        && record::Record::of(Some(app))? == *record
    {
        return Ok(app.clone());
    }
    match send(deployment, change, false).await {
        Ok(written) => {
            serde_json::from_value(written).context("the server has returned an invalid App")
        }
        Err(error) => resolve_failure(deployment, change, error).await,
    }
}

/// Returns what identifies the `spec` of an App.
fn generation(app: Option<&App>) -> Option<(&str, Option<i64>)> {
    app.map(|app| (app.uid(), app.metadata.generation))
}

fn conflict(target: &Target) -> anyhow::Error {
    let argument = target.argument();
    anyhow!(
        "app/{} was changed or deleted by someone else in the meantime; see `orlop rollout history {argument}`, and \
         repeat the command to make your change anyway",
        target.name
    )
}

/// Returns the App if it has the change although the request has failed, and otherwise the cause of
/// the failure.
async fn resolve_failure(
    deployment: &Deployment<'_>,
    change: &Change,
    error: ClientError,
) -> Result<App> {
    let Deployment { target, state, .. } = deployment;
    match target.app().await {
        Ok(app) if generation(app.as_ref()) != generation(state.app.as_ref()) => app
            .filter(|app| Some(&app.spec) == change.spec())
            .ok_or_else(|| conflict(target)),
        _ if error.is_outcome_unknown() => Err(error).with_context(|| {
            format!(
                "it is unknown whether app/{} was written; try again",
                target.name
            )
        }),
        _ => Err(refusal(target, error)),
    }
}

/// Lets the server check a change in a namespace that exists.
///
/// # Errors
/// If the server would refuse the change.
pub async fn check(deployment: &Deployment<'_>, change: &Change) -> Result<()> {
    match send(deployment, change, true).await {
        Ok(_) => Ok(()),
        Err(error) => resolve_failure(deployment, change, error).await.map(drop),
    }
}

/// Lets the server check a change. If the App's namespace does not exist, it does so in the
/// namespace `substitute`.
pub async fn dry_run(deployment: &Deployment<'_>, change: &Change, substitute: &str) -> Result<()> {
    let Deployment { target, state, .. } = deployment;
    let Some(spec) = change.spec() else {
        return Ok(());
    };
    if state.has_namespace {
        return check(deployment, change).await;
    }
    let substitute = if substitute == target.namespace {
        "default"
    } else {
        substitute
    };
    report!(
        "The namespace {} does not exist yet, so the objects are checked in {substitute}",
        target.namespace
    );
    let repositories = |namespace: &str| format!("{HOST}/{namespace}/");
    let spec = json!(spec)
        .to_string()
        .replace(&repositories(&target.namespace), &repositories(substitute));
    let app = App::new(&target.name, serde_json::from_str(&spec)?);
    let params = WriteParams {
        dry_run: true,
        ..WriteParams::default()
    };
    let created = target
        .client
        .create_object(
            &RestMapping::of::<App>(),
            Some(substitute),
            &json!(app),
            &params,
        )
        .await;
    created.map(drop).map_err(|error| refusal(target, error))
}

fn refusal(target: &Target, error: ClientError) -> anyhow::Error {
    let advice = if error.is_not_found() {
        " (does the server need an upgrade?)"
    } else {
        ""
    };
    anyhow::Error::new(error).context(format!("cannot write app/{}{advice}", target.name))
}

async fn create_secret(target: &Target, secret: &HashedSecret) -> Result<()> {
    let resource = RestMapping::of::<Secret>();
    let object = secret.to_object();
    let params = WriteParams::default();
    match target
        .client
        .create_object(&resource, Some(&target.namespace), &object, &params)
        .await
    {
        Err(error) if error.is_already_exists() => Ok(()),
        created => created
            .map(drop)
            .with_context(|| format!("cannot create the Secret {}", secret.name)),
    }
}

async fn send(
    deployment: &Deployment<'_>,
    change: &Change,
    dry_run: bool,
) -> Result<Value, ClientError> {
    let Deployment {
        target,
        state,
        record,
        flags,
        ..
    } = deployment;
    let mut annotations = vec![(record::ANNOTATION, json!(record).to_string())];
    if let Some(spec) = change.spec() {
        let provenance = Provenance {
            digest: spec.digest(),
            ..deployment.provenance.clone()
        };
        annotations.push((PROVENANCE, json!(provenance).to_string()));
        annotations.push((
            CHANGE_CAUSE,
            flags.message.clone().unwrap_or_else(default_cause),
        ));
    }
    let params = WriteParams {
        dry_run,
        ..WriteParams::default()
    };
    if let Some(app) = &state.app {
        let patch = Patch {
            params,
            ..Patch::new(PatchType::Json, operations(app, change, annotations))
        };
        return target
            .client
            .patch_object(&target.reference(), &patch)
            .await;
    }
    let mut app = App::new(&target.name, change.spec().cloned().unwrap_or_default());
    app.metadata.annotations = Some(
        annotations
            .into_iter()
            .map(|(key, text)| (key.to_owned(), text))
            .collect(),
    );
    let resource = RestMapping::of::<App>();
    target
        .client
        .create_object(&resource, Some(&target.namespace), &json!(app), &params)
        .await
}

/// Returns the JSON patch for a change. It fails if `spec` has changed since `app` was read, but
/// not if the status has.
fn operations(app: &App, change: &Change, annotations: Vec<(&str, String)>) -> Value {
    let mut operations = vec![
        json!({"op": "test", "path": "/metadata/uid", "value": app.uid()}),
        json!({"op": "test", "path": "/metadata/generation", "value": app.metadata.generation}),
    ];
    let mut add = |path: &str, value: Value| {
        operations.push(json!({"op": "add", "path": path, "value": value}))
    };
    if app.metadata.annotations.is_none() {
        add("/metadata/annotations", json!({}));
    }
    for (key, text) in annotations {
        add(
            &format!("/metadata/annotations/{}", key.replace('/', "~1")),
            text.into(),
        );
    }
    if let Some(spec) = change.spec() {
        add("/spec", json!(spec));
    }
    operations.into()
}

/// Returns the description of a revision. It lacks the flags, which can have secrets.
fn default_cause() -> String {
    let user = ["USER", "USERNAME"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok());
    user.map_or_else(
        || "orlop deploy".to_owned(),
        |user| format!("orlop deploy by {user}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::RolloutArgs;
    use crate::test_arguments::{app, parse};

    fn spec(name: &str) -> AppSpec {
        AppSpec {
            objects: vec![json!({"kind": "Service", "metadata": {"name": name}})],
            ..AppSpec::default()
        }
    }

    #[test]
    fn stop_jobs_is_a_revision_only_while_the_last_one_may_wait() {
        let stopping = |name| AppSpec {
            stop_jobs: true,
            ..spec(name)
        };
        let check = |current: &AppSpec, phase: &str, next: &str, flags: &str| {
            let revision = json!({"number": 1, "digest": current.digest(), "phase": phase});
            let app = app(
                current,
                json!({"observedGeneration": 2, "revisions": [revision]}),
            );
            change(
                Some(&app),
                spec(next),
                parse::<RolloutArgs>(flags).consent.stop_jobs,
            )
        };

        assert_eq!(
            check(&spec("a"), "Progressing", "a", "--stop-jobs"),
            Change::Revision(stopping("a"))
        );
        assert_eq!(
            check(&spec("a"), "Succeeded", "b", "--stop-jobs"),
            Change::Revision(stopping("b"))
        );
        assert_eq!(
            check(&spec("a"), "Succeeded", "a", "--stop-jobs"),
            Change::None
        );
        assert_eq!(
            check(&stopping("a"), "Progressing", "a", "--stop-jobs"),
            Change::None
        );
        assert_eq!(check(&stopping("a"), "Succeeded", "a", ""), Change::None);
        assert_eq!(
            check(&stopping("a"), "Succeeded", "b", ""),
            Change::Revision(spec("b"))
        );
        let retried = AppSpec {
            retry: Some(1),
            ..spec("a")
        };
        assert_eq!(
            check(&stopping("a"), "Failed", "a", ""),
            Change::Retry(retried)
        );
    }

    #[test]
    fn patch_requires_the_generation_that_was_read() {
        let annotations = vec![(CHANGE_CAUSE, "x".to_owned())];
        let patch = operations(
            &app(&spec("a"), json!({})),
            &Change::Revision(spec("b")),
            annotations,
        );
        assert_eq!(
            patch[1],
            json!({"op": "test", "path": "/metadata/generation", "value": 2})
        );
        assert_eq!(
            patch[3]["path"],
            "/metadata/annotations/kubernetes.io~1change-cause"
        );
        assert_eq!(
            patch[4],
            json!({"op": "add", "path": "/spec", "value": spec("b")})
        );
    }
}
