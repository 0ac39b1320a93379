//! Gets what the translation of a Compose project needs from this host and from the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use api::component::pod_security::policy::SecurityLevel;
use api_typed::app::{APP_LABEL, AppObjects, Location, written_locations};
use api_typed::object::{Object as _, TypedObject};
use build_protocol::{MAX_SECRET_BYTES, PodOptions, Secret};
use builder_core::BuildOptions;
use compose_core::{
    BuildSecret, Cluster, Inputs, LocalPath, Refused, Requirements, Selected, Translation,
    object_name, service_label,
};
use compose_model::Project;
use image_commands::build::{BuildRequest, Contexts, Dockerfile};
use k8s_openapi::api::core::v1::{self as core, ConfigMap};
use k8s_openapi::api::networking::v1::Ingress;
use oci::ImageName;
use oci::name::DEFAULT_TAG;

use crate::builds::Build;
use crate::cluster::{self, State, Target, unless_forbidden};
use crate::directories::Directories;
use crate::draft::{Deployment, Draft, Images};
use crate::from_docker::Move;
use crate::project::{Disk, own_directory, print_warnings, read_limited};
use crate::watch::{Root, Watcher};
use crate::{access, review, variables};

/// Maximum size of the data of a Secret.
const MAX_SECRET_SIZE: usize = 1 << 20;

/// Returns the revision for a project. Nothing is changed before all that can be checked has been.
/// If a service is named, only its pod template is complete, and only its images are built.
pub async fn draft(
    deployment: &mut Deployment<'_>,
    project: &Project,
    service: Option<&str>,
) -> Result<Draft> {
    let options = deployment.options()?;
    let flags = deployment.flags;
    let project = &scaled(project, &flags.up.scale)?;
    let selected = Selected::new(project, &flags.up.services, !flags.up.no_deps);
    let mut required = match service {
        Some(service) => {
            compose_core::service_requirements(project, &options, service).map_err(refusal)?
        }
        None => compose_core::requirements(project, &options).map_err(refusal)?,
    };
    selected.restrict(project, &mut required);

    // Variables from a file can be part of the URL of a context or of the name of an image, which
    // are requested next.
    access::confirm(deployment, &[]).await?;
    required
        .files
        .iter()
        .for_each(|path| deployment.watcher.track(Root::File(path.clone())));
    let builds = all_builds(deployment, project, &required).await?;
    let mut docker = Move::begin(deployment, project, &mut required).await?;
    let (images, cluster) = tokio::try_join!(
        Images::find(deployment, builds, &required.images),
        read_cluster(deployment, &required)
    )?;
    let filled = match &docker {
        Some(docker) if deployment.state.app.is_none() => {
            docker.filled_directories(&required.mounts)
        }
        _ => BTreeSet::new(),
    };
    let directories =
        Directories::plan(deployment, project, &required.mounts, &cluster, &filled).await?;
    let mut inputs = Inputs {
        images: images.expected(deployment).await,
        files: required
            .files
            .iter()
            .map(|path| (path.clone(), read_secret(path)))
            .collect(),
        paths: directories.paths.clone(),
        hash_key: deployment.state.hash_key.clone(),
        cluster,
    };
    if let Some(docker) = &docker {
        docker.complete(&mut inputs);
    }
    let mut translation = compose_core::translate(project, &options, &inputs).map_err(refusal)?;
    let claim_steps = directories.claim_steps(&options.namespace);
    let mut pending = images.pending(&options.namespace);
    pending.extend(directories.image_steps(&options.namespace));
    pending.extend(claim_steps.clone());

    let recreated = flags
        .up
        .force_recreate
        .then(|| Selected::new(project, &flags.up.services, false));
    let draft = |translation: &Translation, state: &State, pending| {
        let draft = Draft {
            spec: translation.spec.clone(),
            secrets: translation.secrets.clone(),
            pending,
        };
        if service.is_some() {
            return anyhow::Ok(draft);
        }
        Ok(draft
            .with_running(state, &selected, recreated.as_ref())?
            .with_variables(&options.name, state))
    };
    let mut predicted = draft(&translation, &deployment.state, pending)?;
    review::before_changes(deployment, &predicted).await?;
    confirm_access(deployment, &predicted, service).await?;
    if let Some(docker) = &mut docker {
        docker.plan(deployment, &mut predicted).await?;
    }
    if flags.dry_run {
        print_warnings(&translation.warnings);
        return Ok(predicted);
    }

    let mut stored = images.store(deployment).await?;
    if let Some(docker) = &docker {
        stored.extend(docker.store_images(deployment).await?);
    }
    variables::store_generated(&deployment.target, &deployment.state).await?;
    if inputs.images != stored || inputs.hash_key != deployment.state.hash_key {
        (inputs.images, inputs.hash_key) = (stored, deployment.state.hash_key.clone());
        translation = compose_core::translate(project, &options, &inputs).map_err(refusal)?;
    }
    if let Some(docker) = &mut docker {
        let complete = draft(&translation, &deployment.state, Vec::new())?;
        docker.execute(deployment, &complete).await?;
    }
    directories.copy(deployment, &translation.spec).await?;
    if let Some(service) = service {
        translation
            .warnings
            .retain(|warning| warning.message.starts_with(&format!("services.{service}")));
    }
    print_warnings(&translation.warnings);
    draft(&translation, &deployment.state, claim_steps)
}

async fn all_builds(
    deployment: &Deployment<'_>,
    project: &Project,
    required: &Requirements,
) -> Result<Vec<Build>> {
    let mut builds = Vec::new();
    for wanted in &required.builds {
        let failed = || format!("cannot build {}", wanted.services.join(", "));
        builds.push(
            build(deployment, project, wanted)
                .await
                .with_context(failed)?,
        );
    }
    Ok(builds)
}

/// Gets the confirmation of [`access::confirm`] for a draft, or only for the pod of one service.
async fn confirm_access(
    deployment: &mut Deployment<'_>,
    draft: &Draft,
    service: Option<&str>,
) -> Result<()> {
    let objects = match service {
        Some(service) => {
            let parsed = AppObjects::parse(&draft.spec)?;
            let owner = parsed.pod_owner(&service_label(service));
            Vec::from_iter(owner.map(|owner| owner.entry.clone()))
        }
        None => draft.spec.objects.clone(),
    };
    access::confirm(deployment, &objects).await
}

/// Returns a project with the replicas of `--scale`.
fn scaled(project: &Project, scale: &[(String, u32)]) -> Result<Project> {
    let mut project = project.clone();
    for (name, replicas) in scale {
        let service = project.services.get_mut(name);
        let service = service
            .with_context(|| format!("--scale: the project has no active service {name}"))?;
        let is_global = service
            .deploy
            .as_ref()
            .is_some_and(|deploy| deploy.mode.as_deref() == Some("global"));
        let is_joined = service
            .network_mode
            .as_ref()
            .is_some_and(|mode| mode.starts_with("service:"));
        ensure!(
            !is_global && !is_joined,
            "--scale: {name} is global, or runs in the pod of another service"
        );
        service.scale = Some(i64::from(*replicas));
    }
    Ok(project)
}

/// Returns a Compose project, and sets the directory of the deployment.
pub async fn compose_project(
    deployment: &mut Deployment<'_>,
    options: &compose_model::Options,
) -> Result<Project> {
    let load = |options: &compose_model::Options, disk: &Disk<'_>| {
        anyhow::Ok(compose_model::load(options, disk)?)
    };
    let state = &deployment.state;
    let specs = state.app.iter().map(|app| &app.spec).chain(&state.running);
    let written = Vec::from_iter(
        specs
            .flat_map(|spec| &spec.objects)
            .flat_map(written_locations),
    );
    let resolved = with_resolved_pwd(options.clone(), &written);
    let project = variables::load(deployment, resolved, &load).await?;
    deployment.directory = own_directory(&project, options);
    Ok(project)
}

/// Resolves the links in `$PWD`, so that `$PWD/data` lies in the project's directory. `$PWD` stays
/// if the project is named through it, or if the App has `written` below it on a node.
fn with_resolved_pwd(
    mut options: compose_model::Options,
    written: &[Location],
) -> compose_model::Options {
    let Some(pwd) = options.environment.get("PWD").map(PathBuf::from) else {
        return options;
    };
    let mut named = options.files.iter().chain(&options.project_directory);
    let is_named = named.any(|path| path.starts_with(&pwd));
    let has_data = written.iter().any(|location| match location {
        Location::Host(path) => Path::new(path).starts_with(&pwd),
        _ => false,
    });

    // Error ignored: a `$PWD` that does not exist is not the project's directory.
    if !is_named
        && !has_data
        && let Ok(resolved) = pwd.canonicalize()
        && options.current_directory.starts_with(&resolved)
    {
        options
            .environment
            .insert("PWD".to_owned(), resolved.display().to_string());
    }
    options
}

/// Returns the error for a project that cannot be translated.
pub fn refusal(refused: Refused) -> anyhow::Error {
    let lines = refused
        .refusals
        .iter()
        .map(|refusal| kubectl::error::Error::Message(refusal.to_string()));
    anyhow!(kubectl::error::Error::Many(lines.collect()))
}

/// Reads a file that becomes a Secret, or says why that is impossible.
pub(crate) fn read_secret(path: &Path) -> Result<Vec<u8>, String> {
    match read_limited(path, MAX_SECRET_SIZE) {
        Ok(bytes) if bytes.len() > MAX_SECRET_SIZE => {
            Err("it is larger than the 1 MiB of a Secret".to_owned())
        }
        read => read.map_err(|error| error.to_string()),
    }
}

/// Returns what is at the source of a mount, without an image.
pub fn local_path(path: &Path) -> Result<LocalPath> {
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => Ok(LocalPath::Directory(None)),
        Ok(_) => Ok(LocalPath::File(None)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(LocalPath::Missing),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Returns the directory of a context, after a checkout if it is a Git repository. A local one is
/// watched.
async fn open_context(
    watcher: &Watcher,
    contexts: &mut Contexts,
    location: &Path,
    dockerfile: Option<&Path>,
) -> Result<PathBuf> {
    // A link in the project can have a name that looks like a URL, such as `github.com/a`.
    if location.has_root() || location.is_dir() {
        watcher.track_build(location, dockerfile);
    } else if let Some(path) = dockerfile.filter(|path| path.has_root()) {
        watcher.track(Root::File(path.to_owned()));
    }
    contexts.open(location).await
}

/// Returns the request for a build of a project, and reads its Dockerfile and its secrets.
pub async fn build(
    deployment: &Deployment<'_>,
    project: &Project,
    wanted: &compose_core::Build,
) -> Result<Build> {
    let mut contexts = Contexts::default();
    let path = wanted
        .dockerfile_inline
        .is_none()
        .then_some(wanted.dockerfile.as_path());
    let context = open_context(deployment.watcher, &mut contexts, &wanted.context, path).await?;
    for (name, location) in &wanted.directories {
        let directory = open_context(deployment.watcher, &mut contexts, location, None).await?;
        contexts.named.insert(name.clone(), directory);
    }

    // In a Git repository, the path of the Dockerfile begins with the URL.
    let path = path.map(|path| context.join(path.strip_prefix(&wanted.context).unwrap_or(path)));
    let dockerfile = match &wanted.dockerfile_inline {
        Some(text) => Dockerfile {
            name: "dockerfile_inline".to_owned(),
            text: text.clone(),
            path: None,
        },
        None => contexts.read_dockerfile(&context, path.as_deref())?,
    };
    let mut secrets = BTreeMap::new();
    for (id, origin) in &wanted.secrets {
        let bytes = match origin {
            BuildSecret::File(path) => {
                deployment.watcher.track(Root::File(path.clone()));
                read_limited(path, MAX_SECRET_BYTES)
                    .with_context(|| format!("cannot read {}", path.display()))?
            }
            BuildSecret::Variable(name) => {
                let value = project.environment.get(name);
                value
                    .with_context(|| format!("secret {id}: the variable {name} is not set"))?
                    .clone()
                    .into_bytes()
            }
        };
        ensure!(
            bytes.len() <= MAX_SECRET_BYTES,
            "secret {id}: it has more than {MAX_SECRET_BYTES} bytes"
        );
        secrets.insert(id.clone(), Secret(bytes));
    }
    let mut repositories = BTreeMap::new();
    let mut tags = Vec::new();
    for tag in &wanted.tags {
        let name: ImageName = tag.parse()?;
        let is_of_service = wanted
            .services
            .iter()
            .any(|service| object_name(service) == name.repository);
        if is_of_service && name.tag.as_deref() == Some(DEFAULT_TAG) {
            repositories.insert(tag.clone(), ImageName { tag: None, ..name });
        } else {
            tags.push(
                ImageName {
                    tag: Some(name.tag_or_default().to_owned()),
                    ..name
                }
                .to_string(),
            );
        }
    }
    let request = BuildRequest {
        context,
        contexts,
        dockerfile,
        tags,
        options: BuildOptions {
            build_args: wanted.args.clone(),
            target: wanted.target.clone(),
            host_users: wanted.host_users,
            secrets_allowed_in_image: wanted.secrets_allowed_in_image.clone(),
            labels: wanted.labels.clone(),
            named_contexts: wanted.named_contexts.clone(),
            ..BuildOptions::default()
        },
        secrets,
        no_cache: wanted.no_cache,
        pull: wanted.pull,
        pod: PodOptions {
            platform: wanted.platform.as_deref().map(str::parse).transpose()?,
            ..Default::default()
        },
    };
    Ok(Build {
        label: wanted.services.join(", "),
        repositories,
        request,
    })
}

async fn read_cluster(deployment: &Deployment<'_>, required: &Requirements) -> Result<Cluster> {
    async fn all_if<K: TypedObject>(is_needed: bool, target: &Target) -> Result<Vec<K>> {
        Ok(if is_needed {
            cluster::list(&target.client, None)
                .await?
                .unwrap_or_default()
        } else {
            Vec::new()
        })
    }
    let Deployment { target, state, .. } = deployment;
    let secret_keys = |secret: core::Secret| secret.data.unwrap_or_default().into_keys().collect();
    let config_keys = |map: ConfigMap| {
        let binary = map.binary_data.unwrap_or_default().into_keys();
        map.data
            .unwrap_or_default()
            .into_keys()
            .chain(binary)
            .collect()
    };
    let (claims, services, ingresses, nodes, volumes, secrets, config_maps) = tokio::try_join!(
        cluster::list(&target.client, Some(&target.namespace)),
        all_if(required.uses_node_ports, target),
        all_if::<Ingress>(required.uses_node_ports, target),
        all_if(required.needs_nodes, target),
        all_if(required.needs_nodes, target),
        keys(target, &required.external_secrets, secret_keys),
        keys(target, &required.external_config_maps, config_keys),
    )?;
    let is_own = |ingress: &Ingress| {
        ingress.namespace() == target.namespace && ingress.label(APP_LABEL) == Some(&target.name)
    };
    Ok(Cluster {
        previous: state
            .app
            .as_ref()
            .map(|app| state.running.as_ref().unwrap_or(&app.spec).clone()),
        is_restricted: state.pod_security.enforced.level == SecurityLevel::Restricted,
        claims,
        host_names: cluster::host_names(target).await?,
        services,
        has_other_ingresses: !ingresses.iter().all(is_own),
        nodes,
        volumes,
        secrets,
        config_maps,
    })
}

/// Returns the keys of those objects that exist, or `None` if the user may not read them.
async fn keys<K: TypedObject>(
    target: &Target,
    names: &BTreeSet<String>,
    keys_of: impl Fn(K) -> BTreeSet<String>,
) -> Result<Option<BTreeMap<String, BTreeSet<String>>>> {
    let mut found = BTreeMap::new();
    for name in names {
        let read = unless_forbidden(
            target
                .client
                .get_opt::<K>(Some(&target.namespace), name)
                .await,
        );
        let Some(object) =
            read.with_context(|| format!("cannot read the {} {name}", K::kind(&())))?
        else {
            return Ok(None);
        };
        found.extend(object.map(|object| (name.clone(), keys_of(object))));
    }
    Ok(Some(found))
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;

    #[test]
    fn link_in_pwd_is_resolved_unless_a_node_has_data_there() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().canonicalize().unwrap();
        let link = real.join("link");
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let options = compose_model::Options {
            current_directory: real.clone(),
            environment: [("PWD".to_owned(), link.display().to_string())].into(),
            ..Default::default()
        };

        let data = Location::Host(link.join("data").display().to_string());
        for (written, expected) in [(vec![], real), (vec![data], link)] {
            let resolved = with_resolved_pwd(options.clone(), &written);
            assert_eq!(resolved.environment["PWD"], expected.display().to_string());
        }
    }
}
