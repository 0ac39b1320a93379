//! Loads a project with the variables that the cluster has for it, and writes those that are in no
//! revision.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api_typed::app::APP_LABEL;
use api_typed::object::Object as _;
use client::core::object::RestMapping;
use client::core::writes::PatchType;
use client::params::{Patch, WriteParams};
use compose_core::{
    Changes, Generator, Selected, Variables, host_variable, is_kept, wildcard_domain, with_changes,
};
use compose_model::{Options, Project};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Secret};
use kubectl::report;
use kubectl::rollout::variables::{Stored, staging_name};

use crate::cluster::{self, State, Target};
use crate::draft::Deployment;
use crate::project::{Disk, print_warnings};
use crate::watch::Root;

/// Loads a project with `load`, prints its warnings, and adds the variables of the next revision to
/// the state.
pub async fn load(
    deployment: &mut Deployment<'_>,
    mut options: Options,
    load: &dyn Fn(&Options, &Disk<'_>) -> Result<Project>,
) -> Result<Project> {
    let app = deployment.options()?;
    let Deployment {
        target,
        state,
        flags,
        watcher,
        ..
    } = deployment;
    let track = |path: &Path| watcher.track(Root::File(path.to_owned()));
    let disk = Disk(&track);
    let stored = Stored::read(
        &target.client,
        &target.namespace,
        &target.name,
        state.app.as_ref(),
    )
    .await?;
    options.overrides = with_changes(&stored.set, &stored.staged);
    state.running_variables = stored.running;
    let running = state.running_variables.clone().unwrap_or_default();
    let names = compose_model::generated_variables(&options, &Disk(&|_| ()));

    // Data may depend on a generated password, and the next deployment from another shell would
    // change it back.
    for (name, kept) in stored
        .generated
        .iter()
        .filter(|(name, _)| names.contains(*name) && is_kept(name))
    {
        if options
            .environment
            .get(name)
            .is_some_and(|value| value != kept)
        {
            options.environment.insert(name.clone(), kept.clone());
            report!(
                "warning: {name} of the shell is ignored, as the App keeps its value; use `orlop env set`"
            );
        }
    }

    if state.app.is_none() && stored.generated.is_empty() && names.iter().any(|name| is_kept(name))
    {
        let claims =
            cluster::list::<PersistentVolumeClaim>(&target.client, Some(&target.namespace)).await?;
        if claims
            .iter()
            .flatten()
            .any(|claim| claim.label(APP_LABEL) == Some(&target.name))
        {
            report!(
                "warning: the volumes exist, but no record of their passwords; set those with `orlop env set`"
            );
        }
    }

    let domain = domain(target, &names, &running.generated).await?;
    let generator = Generator {
        options: &app,
        key: &state.hash_key,
        earlier: &stored.generated,
        domain: &domain,
    };
    options.fallbacks = generator.values(&names, &Project::default());
    let mut project = load(&options, &disk)?;

    // The hosts depend on the routes, which are known only now.
    if !names.is_empty() {
        project.routes = generator.routes(&project, &options.fallbacks);
        options.fallbacks = generator.values(&names, &project);

        // A local password is kept like a generated one, because the next deployment may lack it.
        let local = project
            .usage
            .values
            .iter()
            .filter(|(name, _)| names.contains(*name) && is_kept(name));
        for (name, value) in local {
            ensure!(
                stored.generated.get(name).is_none_or(|kept| kept == value),
                "your .env changes {name}, which a volume may depend on; remove it there, or use `orlop env set`"
            );
            options.fallbacks.insert(name.clone(), value.clone());
        }

        let routes = project.routes;
        project = load(&options, &disk)?;
        generator.add_routes(&mut project, routes);
    }

    print_warnings(&project.warnings);
    let selected = Selected::new(&project, &flags.up.services, !flags.up.no_deps);
    state.variables = Some(Variables::of(&project, &options, &running, &selected));
    Ok(project)
}

/// Returns the domain of generated hosts. It stays as long as a node has its address.
async fn domain(
    target: &Target,
    names: &BTreeSet<String>,
    earlier: &BTreeMap<String, String>,
) -> Result<String> {
    if names.iter().all(|name| host_variable(name).is_none()) {
        return Ok(String::new());
    }

    let nodes = cluster::list::<Node>(&target.client, None)
        .await?
        .unwrap_or_default();
    let mut addresses = Vec::from_iter(
        nodes
            .iter()
            .filter_map(|node| node.status.as_ref()?.addresses.as_ref())
            .flatten(),
    );
    addresses.sort_by_key(|address| address.type_ != "ExternalIP");
    // Error ignored: names and IPv6 addresses are skipped.
    let domains = Vec::from_iter(
        addresses
            .iter()
            .filter_map(|address| address.address.parse().ok())
            .map(wildcard_domain),
    );

    let last = earlier
        .values()
        .filter_map(|value| Some(value.split_once('.')?.1))
        .find(|domain| domain.starts_with("orlop-"));
    let last =
        last.filter(|last| domains.is_empty() || domains.iter().any(|domain| domain == last));
    Ok(last
        .or(domains.first().map(String::as_str))
        .unwrap_or("localhost")
        .to_owned())
}

/// Returns a warning if local files change variables that were last deployed from another place.
pub fn foreign_change(
    deployment: &Deployment<'_>,
    last_deployer: &str,
    target_flags: &str,
) -> Option<String> {
    let Deployment { state, record, .. } = deployment;
    let changed = state
        .variables
        .as_ref()?
        .changed_by_files(state.running_variables.as_ref()?);
    (!changed.is_empty() && last_deployer != record.deployer).then(|| {
        format!(
            "your .env or env_file changes {}, and the last deployment was made by {last_deployer}. To keep the right \
             values in the cluster, run this where they are: `orlop env set --from-file .env{target_flags}`",
            Vec::from_iter(changed).join(", ")
        )
    })
}

/// Returns who deploys a directory, and where.
pub fn deployer(directory: &str) -> String {
    // Error ignored: without a name, the other parts tell the places apart.
    let first = |names: [&str; 2]| names.into_iter().find_map(|name| std::env::var(name).ok());
    // Error ignored: as above.
    let host = std::fs::read_to_string("/etc/hostname")
        .ok()
        .or_else(|| first(["COMPUTERNAME", "HOSTNAME"]));
    let user = first(["USER", "USERNAME"]).unwrap_or_default();
    format!("{user}@{}:{directory}", host.unwrap_or_default().trim())
}

/// Writes the Secret that outlasts the App: see [`Stored::staging`].
pub async fn write(
    target: &Target,
    stored: &Stored,
    changes: &Changes,
    are_staged: bool,
) -> Result<()> {
    let Some(secret) = stored.staging(&target.name, changes, are_staged) else {
        return Ok(());
    };
    let name = staging_name(&target.name);
    let namespace = Some(target.namespace.as_str());

    let written = if stored.has_staging {
        target
            .client
            .patch::<Secret>(namespace, &name, &Patch::new(PatchType::Merge, secret))
            .await
            .map(drop)
    } else {
        let resource = RestMapping::of::<Secret>();
        target
            .client
            .create_object(&resource, namespace, &secret, &WriteParams::default())
            .await
            .map(drop)
    };
    written.with_context(|| {
        format!("cannot write the Secret {name}, which keeps the variables; try again")
    })
}

/// Records the generated values of the next revision. A pod can write them into a volume also if
/// that revision fails.
pub async fn store_generated(target: &Target, state: &State) -> Result<()> {
    let Some(next) = state
        .variables
        .as_ref()
        .filter(|variables| !variables.generated.is_empty())
    else {
        return Ok(());
    };
    let mut stored = Stored::read(
        &target.client,
        &target.namespace,
        &target.name,
        state.app.as_ref(),
    )
    .await?;
    stored.generated.extend(next.generated.clone());
    write(target, &stored, &Changes::new(), false).await
}

/// Copies the variables that run, for the time without the App, and removes the staged changes that
/// they have.
pub async fn store_copy(target: &Target) -> Result<()> {
    let Some(app) = target.app().await? else {
        return Ok(());
    };
    if Variables::secret_name(&app.spec).is_none() {
        return Ok(());
    }
    let stored = Stored::read(&target.client, &target.namespace, &target.name, Some(&app)).await?;
    write(target, &stored, &Changes::new(), false).await
}
