//! Makes a revision of plain manifests.

mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_typed::app::ObjectId;
use compose_core::{Image, Selected};
use image_commands::build::{BuildRequest, Dockerfile};
use image_commands::lookup;
use kubectl::client_config::{CliSession, text_at};
use kubectl::manifest::Document;
use kubectl::report;
use oci::ImageName;

use self::objects::Objects;
use crate::builds::Build;
use crate::cluster::State;
use crate::draft::{Deployment, Draft, Images};
use crate::{access, review};

/// Returns the revision for manifests. `context` is their directory, if it has a Dockerfile.
pub async fn draft(
    deployment: &mut Deployment<'_>,
    session: &CliSession,
    documents: Vec<Document>,
    context: Option<PathBuf>,
) -> Result<Draft> {
    let discovery = session.discovery().await?;
    let name = deployment.target.name.clone();
    let namespace = deployment.target.namespace.clone();
    let mut objects = Objects::default();
    for Document { value, source } in documents {
        let id = ObjectId::of(&value);
        let version = text_at(&value, "/apiVersion");
        if id.is("", "Namespace") && id.name == namespace {
            if value["metadata"]
                .as_object()
                .is_some_and(|metadata| metadata.len() > 1)
            {
                report!(
                    "warning: {source}: the metadata of {id} is ignored; set it with `orlop apply`"
                );
            }
            continue;
        }
        let api = discovery.by_kind(version, &id.kind).with_context(|| {
            format!(
                "{source}: the cluster has no kind {} in {version}; install its CRD first",
                id.kind
            )
        })?;
        ensure!(
            api.resource.namespaced,
            "{source}: {id} has no namespace, so it cannot be part of an App; move it to another directory, and use \
             `orlop apply`"
        );
        objects
            .add(value, &namespace)
            .with_context(|| format!("{source}: {id}"))?;
    }
    objects.add_ingresses(
        &deployment.record.host_options()?,
        deployment.record.issuer.as_deref(),
    )?;
    let (mut wanted, private) = objects.images();
    let is_built = |reference: &&String| {
        let own = lookup::name_in_namespace(reference, &namespace).ok();
        !reference.contains('@')
            && own.is_some_and(|own| own.repository.rsplit('/').next() == Some(&name))
    };
    let built: BTreeSet<String> = wanted.keys().filter(is_built).cloned().collect();
    let mut builds = Vec::new();
    match context {
        Some(_) if built.is_empty() => {
            report!(
                "warning: the Dockerfile is not built, because no container has the image {name}"
            );
        }
        Some(context) => {
            wanted.retain(|reference, _| !built.contains(reference));
            builds.push(build(deployment, &context, built)?);
        }
        None => {}
    }
    let mut images = Images::find(deployment, builds, &wanted).await?;
    images.pins.leave_to_pods(&private);
    let draft_with = |pinned: BTreeMap<String, Image>, state: &State, pending| {
        let pinned = pinned
            .into_iter()
            .map(|(reference, image)| (reference, image.reference))
            .collect();
        let (mut spec, secrets) = objects.clone().into_spec(&name, &state.hash_key, pinned);
        spec.recreate_writers();
        spec.rollout.progress_deadline_seconds = spec.declared_deadline();
        Draft {
            spec,
            secrets,
            pending,
        }
        .with_running(state, &Selected::default(), None)
    };
    let expected = images.expected(deployment).await;
    let predicted = draft_with(expected, &deployment.state, images.pending(&namespace))?;
    review::before_changes(deployment, &predicted).await?;
    access::confirm(deployment, &predicted.spec.objects).await?;
    if deployment.flags.dry_run {
        return Ok(predicted);
    }

    let stored = images.store(deployment).await?;
    draft_with(stored, &deployment.state, Vec::new())
}

fn build(
    deployment: &Deployment<'_>,
    context: &Path,
    references: BTreeSet<String>,
) -> Result<Build> {
    deployment
        .watcher
        .track_build(context, Dockerfile::find(context).as_deref());
    let name = ImageName::new(&deployment.target.namespace, &deployment.target.name)?;
    let dockerfile = Dockerfile::read(context, None)?;
    let request = BuildRequest {
        context: context.to_owned(),
        dockerfile,
        ..BuildRequest::default()
    };
    let repositories = references
        .into_iter()
        .map(|reference| (reference, name.clone()))
        .collect();
    Ok(Build {
        label: deployment.target.name.clone(),
        repositories,
        request,
    })
}
