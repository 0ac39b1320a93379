//! The settings of the service of `compose run`: those in the project's files, or else those that
//! are deployed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_typed::app::{App, AppSpec};
use api_typed::object::ObjectKey;
use client::core::object::ObjectRef;
use compose_core::HashedSecret;
use compose_model::{Options, Project};
use k8s_openapi::api::core::v1::ServiceAccount;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::report;
use kubectl::watch_until::watch_until;

use super::RunArgs;
use crate::compose::deployed::{Deployed, find_service, service_and_command};
use crate::draft::Deployment;
use crate::flags::RolloutArgs;
use crate::project::{Disk, ProjectArgs, own_directory};
use crate::watch::Watcher;
use crate::{from_compose, variables};

/// Time to wait until a new namespace has its ServiceAccount.
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// What the pod of a service is made from.
pub struct Settings {
    /// Session in the namespace of the project.
    pub session: CliSession,
    /// The App of the project, if it is deployed.
    pub app: Option<App>,
    /// Objects of the project.
    pub spec: AppSpec,
    /// Secrets of these objects that do not exist yet. No other command uses their names.
    pub secrets: Vec<HashedSecret>,
}

/// Returns the settings, and builds the images of the service if their files have changed. The App
/// stays as it is.
pub async fn read(
    arguments: &RunArgs,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<Settings> {
    let options = project.options(None)?;
    if compose_model::find_files(&options, &Disk(&|_| ()))?.is_empty() {
        let Deployed {
            session, app, spec, ..
        } = Deployed::open(project, connection).await?;
        report!(
            "There is no Compose file here, so the command gets the settings that are deployed"
        );
        return Ok(Settings {
            session,
            app: Some(app),
            spec,
            secrets: Vec::new(),
        });
    }

    let service = service_and_command(&arguments.words).0;
    let watcher = Watcher::disabled().with_named(project.named_files());
    let (session, name) = project.open(connection).await?;
    let mut flags = RolloutArgs::defaults()?;
    flags.consent.yes = arguments.yes;
    let mut deployment = Deployment::open(&session, name, &flags, &watcher).await?;
    let loaded = variables::load(&mut deployment, options.clone(), &|options, disk| {
        load(options.clone(), service, disk)
    })
    .await?;
    deployment.directory = own_directory(&loaded, &options);
    check_deployed(arguments, &loaded, deployment.state.app.as_ref())?;

    // The command can write a generated password into a volume, so its key must stay.
    if deployment.state.has_generated_variables() {
        deployment
            .target
            .prepare(&mut deployment.state, None)
            .await?;
    }

    // With a key of their own, the Secrets have names of their own, and can be deleted with the
    // pod.
    deployment.state.hash_key = rand::random::<[u8; 32]>().to_vec();
    deployment.state.has_hash_key = true;
    let draft = from_compose::draft(&mut deployment, &loaded, Some(service)).await?;

    if !deployment.state.has_namespace {
        // After the timeout, the server refuses the pod with the reason.
        let account =
            ObjectRef::of::<ServiceAccount>(ObjectKey::new(&*session.namespace, "default"));
        watch_until(&session.client, &account, Some(ACCOUNT_TIMEOUT), |found| {
            Ok(found.map(drop))
        })
        .await?;
    }
    Ok(Settings {
        session,
        app: deployment.state.app,
        spec: draft.spec,
        secrets: draft.secrets,
    })
}

/// Loads the active services, and `service` also if none of its profiles is active.
fn load(options: Options, service: &str, disk: &Disk<'_>) -> Result<Project> {
    let mut project = compose_model::load(&options, disk)?;
    if !project.services.contains_key(service) {
        let services = project
            .services
            .keys()
            .cloned()
            .chain([service.to_owned()])
            .collect();
        project = compose_model::load(
            &Options {
                services,
                ..options
            },
            disk,
        )?;
    }
    Ok(project)
}

/// Fails if the command needs something that only a deployment creates.
fn check_deployed(arguments: &RunArgs, project: &Project, app: Option<&App>) -> Result<()> {
    let service = service_and_command(&arguments.words).0;
    let dependencies = &project
        .services
        .get(service)
        .context("the service is not active")?
        .depends_on;
    for (name, dependency) in dependencies {
        let is_deployed = app.is_some_and(|app| find_service(&app.spec, name).is_ok());
        ensure!(
            is_deployed || !dependency.required || arguments.no_deps,
            "{service} depends on {name}, which is not deployed; run `orlop compose up {name}`, or add --no-deps"
        );
    }
    ensure!(
        app.is_some() || arguments.rm,
        "the project is not deployed, so `down` would not delete the pod; add --rm, or run `orlop compose up`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::{parse, shop};

    const COMPOSE: &str = "
name: shop
services:
  base: {build: ./base}
  web: {build: {context: ., additional_contexts: {base: 'service:base'}}, image: shop}
  db: {image: postgres}
  migrate: {image: shop, profiles: [tools], depends_on: [db]}
  admin: {build: ./admin, profiles: [tools]}
";

    fn project(service: &str) -> Result<Project> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("compose.yaml"), COMPOSE).unwrap();
        load(
            ProjectArgs::default()
                .options(Some(directory.path()))
                .unwrap(),
            service,
            &Disk(&|_| ()),
        )
    }

    #[test]
    fn service_with_a_profile_needs_only_its_own_images() {
        let tools = project("migrate").unwrap();
        assert_eq!(
            Vec::from_iter(tools.services.keys()),
            ["base", "db", "migrate", "web"]
        );
        assert!(
            project("migrat")
                .unwrap_err()
                .to_string()
                .contains("has no service")
        );

        let images = |service| {
            let required = compose_core::service_requirements(&tools, &shop(), service).unwrap();
            let built = required.builds.into_iter().flat_map(|build| build.services);
            Vec::from_iter(built.chain(required.images.into_keys()))
        };
        assert_eq!(images("migrate"), ["base", "web"]);
        assert_eq!(images("db"), ["postgres"]);
    }

    #[test]
    fn missing_dependencies_are_named() {
        let tools = project("migrate").unwrap();
        let check =
            |line| check_deployed(&parse(line), &tools, None).map_err(|error| error.to_string());
        assert!(
            check("--rm migrate")
                .unwrap_err()
                .contains("orlop compose up db")
        );
        assert!(check("--no-deps migrate").unwrap_err().contains("add --rm"));
        assert_eq!(check("--rm --no-deps --build migrate"), Ok(()));
    }
}
