//! Pins the images that an application does not build to their digests.
//!
//! An image is looked for in the namespace, in the App's last revision, in `kube-public`, and in
//! its registry: first by this host, and then by a node, which may have a mirror, a pull secret, or
//! another network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_typed::app::{App, AppSpec};
use command_plan::{Action, Object, Step};
use compose_core::{Image, PullPolicy};
use futures::future::try_join_all;
use image_commands::build::{BuildRequest, Dockerfile};
use image_commands::lookup;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kubectl::report;
use oci::name::{FETCHED_PREFIX, is_in_cluster};
use oci::{ContainerConfig, ImageName};
use serde_json::Value;

use crate::cluster::{self, State, Target};
use crate::flags::RolloutArgs;
use crate::record::Record;

/// Namespace whose images every application can use.
const PUBLIC_NAMESPACE: &str = "kube-public";
/// Time after which this host gives up on a registry.
pub const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// How an image gets into the namespace.
enum Missing {
    /// It is copied from this name.
    Public(ImageName),
    /// A node fetches it. This host could not, for this reason.
    Unreachable(String),
}

/// Result of the search for an image.
enum Found {
    /// The image was found without asking its registry.
    Known(Image),
    /// The registry has resolved the tag now.
    Resolved(Image),
    /// The image must get into the namespace first.
    Missing(Missing),
}

/// The images of a deployment.
#[derive(Default)]
pub struct Pins {
    /// Images by their references in the application.
    pub images: BTreeMap<String, Image>,
    missing: BTreeMap<String, Missing>,
    /// References that were resolved now.
    fresh: Vec<String>,
    /// References of the services that stay as they run.
    kept: Vec<String>,
}

/// Returns the part of an image's configuration that the translation uses. Only that is stored on
/// the App.
pub fn parse_config(config: &Value) -> Result<ContainerConfig> {
    let all: Option<ContainerConfig> = serde_json::from_value(config["config"].clone())
        .context("the configuration of the image is invalid")?;
    let ContainerConfig {
        exposed_ports,
        volumes,
        healthcheck,
        shell,
        cmd,
        ..
    } = all.unwrap_or_default();
    Ok(ContainerConfig {
        exposed_ports,
        volumes,
        healthcheck,
        shell,
        cmd,
        ..ContainerConfig::default()
    })
}

/// Returns an image of the cluster, whose name has a digest.
pub async fn in_cluster(target: &Target, record: &Record, name: &ImageName) -> Result<Image> {
    let reference = ImageName {
        tag: None,
        ..name.clone()
    }
    .to_string();
    let config = match known_config(record, &reference) {
        Some(config) => config,
        None => {
            let config = lookup::config_in_cluster(&target.client, name).await;
            parse_config(&config.with_context(|| format!("cannot read {reference}"))?)?
        }
    };
    Ok(Image {
        reference,
        config: Some(config),
    })
}

/// Copies those base images into the namespace that only `kube-public` has. Returns whether there
/// were any.
pub async fn copy_public_bases(target: &Target, state: &State, bases: &[String]) -> Result<bool> {
    let names = bases
        .iter()
        .filter_map(|base| ImageName::parse_short(base, &target.namespace).ok());
    let mut names: Vec<_> = names
        .filter(|name| lookup::find(&state.images, name).is_none())
        .collect();
    names.retain(|name| name.namespace == target.namespace && name.digest.is_none());
    names.sort();
    names.dedup();
    if names.is_empty() {
        return Ok(false);
    }

    let public = cluster::list_images(&target.client, PUBLIC_NAMESPACE).await?;
    names.retain(|name| lookup::find(&public, name).is_some());
    for name in &names {
        copy_public(
            target,
            &ImageName {
                namespace: PUBLIC_NAMESPACE.to_owned(),
                ..name.clone()
            },
        )
        .await?;
    }
    Ok(!names.is_empty())
}

async fn copy_public(target: &Target, source: &ImageName) -> Result<ImageName> {
    let name = ImageName {
        namespace: target.namespace.clone(),
        digest: None,
        ..source.clone()
    };
    let digest = lookup::copy_in_cluster(&target.client, source, &name).await;
    let digest = digest.with_context(|| format!("cannot copy {source}"))?;
    report!("Copied {source} into the namespace");
    Ok(ImageName {
        digest: Some(digest),
        ..name
    })
}

/// Returns the configuration of the image that the App has for a reference, or else for another tag
/// of its repository.
pub fn last_config(state: &State, record: &Record, reference: &str) -> Option<ContainerConfig> {
    let pinned = &state.app.as_ref()?.spec.images;
    let repository = reference
        .rsplit_once(':')
        .map_or(reference, |(repository, _)| repository);
    if let Some(image) = pinned.get(reference) {
        return known_config(record, image);
    }

    let prefix = format!("{repository}:");
    let (_, image) = pinned
        .iter()
        .find(|(other, _)| other.starts_with(&prefix))?;
    known_config(record, image)
}

fn known_config(record: &Record, reference: &str) -> Option<ContainerConfig> {
    record.configs.get(reference.split_once('@')?.1).cloned()
}

/// Returns whether the digest of the last deployment is used again. `age` is the time since it was
/// resolved.
fn is_reused(policy: PullPolicy, is_pull: bool, age: Option<Duration>) -> bool {
    match policy {
        PullPolicy::Never => true,
        PullPolicy::Missing => !is_pull,
        PullPolicy::After(period) => !is_pull && age.is_some_and(|age| age < period),
        PullPolicy::Always => false,
    }
}

async fn in_registry(reference: &str) -> Result<Image> {
    let found = tokio::time::timeout(REGISTRY_TIMEOUT, lookup::in_registry(reference)).await;
    let (digest, config) = found.map_err(|_| anyhow!("the registry does not respond"))??;
    let name = reference.split('@').next().unwrap_or(reference);
    Ok(Image {
        reference: format!("{name}@{digest}"),
        config: Some(parse_config(&config)?),
    })
}

/// Returns the image of `compose pull` or of the last deployment, unless it is gone.
async fn remembered(
    target: &Target,
    state: &State,
    record: &Record,
    reference: &str,
) -> Result<Option<Image>> {
    let app = state.app.as_ref();
    let spec = match &state.running {
        Some(running) if app.is_some_and(App::has_rejected_image) => Some(running),
        _ => app.map(|app| &app.spec),
    };
    let deployed = spec.and_then(|spec| spec.images.get(reference));

    // A followed tag may have moved on since `compose pull`.
    let tag = app.and_then(|app| app.tag_states().remove(reference));
    let is_outdated = |image: &str| tag.as_ref().is_some_and(|tag| tag.has_tried(image));
    let pulled = record
        .pulled
        .get(reference)
        .filter(|image| !is_outdated(image));
    let Some(pinned) = pulled.or(deployed) else {
        return Ok(None);
    };

    if let Ok(name) = pinned.parse::<ImageName>() {
        if lookup::find(&state.images, &name).is_none() {
            return Ok(None);
        }
        return in_cluster(target, record, &name).await.map(Some);
    }

    let config = known_config(record, pinned);
    if config.is_none() && pinned.contains('@') {
        // After `rollout undo` or a followed tag, the record has the configurations of another
        // revision.
        let warn = |error: &anyhow::Error| {
            report!(
                "warning: {reference} is resolved again, because {pinned} cannot be read: {error:#}"
            );
        };
        return Ok(in_registry(pinned).await.inspect_err(warn).ok());
    }
    Ok(Some(Image {
        reference: pinned.clone(),
        config,
    }))
}

/// Lets a node store an image in the namespace, as the result of a build without steps.
async fn fetch(target: &Target, reference: &str, flags: &RolloutArgs) -> Result<ImageName> {
    let name = lookup::name_in_namespace(reference, &target.namespace)?;
    let name = ImageName {
        repository: format!("{FETCHED_PREFIX}/{}", name.repository),
        ..name
    };

    let context = tempfile::tempdir().context("cannot create a temporary directory")?;
    let text = format!("FROM {reference}\n");
    let mut request = BuildRequest {
        context: context.path().to_owned(),
        dockerfile: Dockerfile {
            name: reference.to_owned(),
            text,
            path: None,
        },
        tags: vec![name.to_string()],
        pull: true,
        ..BuildRequest::default()
    };

    flags.builds.apply_to_pod(&mut request.pod);
    let built =
        image_commands::build::build(&target.client, &target.namespace, &request, flags.progress)
            .await?;
    Ok(ImageName {
        digest: Some(built.digest),
        ..name
    })
}

/// Returns whether a node lists an image, as it does after `orlop image load --local`.
async fn is_on_a_node(target: &Target, reference: &str) -> Result<bool> {
    let nodes = cluster::list::<Node>(&target.client, None)
        .await?
        .unwrap_or_default();
    let images = nodes
        .iter()
        .filter_map(|node| node.status.as_ref()?.images.as_ref())
        .flatten();
    Ok(images
        .flat_map(|image| image.names.iter().flatten())
        .any(|name| lookup::is_same_name(name, reference)))
}

// === impl Pins ===

impl Pins {
    /// Looks for images, and changes nothing. `is_pull` is `--pull`.
    pub async fn find(
        target: &Target,
        state: &State,
        record: &Record,
        wanted: &BTreeMap<String, PullPolicy>,
        is_pull: bool,
    ) -> Result<Self> {
        let public = tokio::sync::OnceCell::new();
        let find = async |reference: &String, policy: PullPolicy| -> Result<Found> {
            let name = if is_in_cluster(reference) {
                reference.parse()?
            } else {
                let digest = reference
                    .split_once('@')
                    .map(|(_, digest)| digest.parse())
                    .transpose()?;
                ImageName {
                    digest,
                    ..lookup::name_in_namespace(reference, &target.namespace)?
                }
            };
            if name.namespace != target.namespace {
                bail!(
                    "pods cannot use the images of another namespace; copy it with `orlop image tag`"
                );
            }

            if let Some(digest) = lookup::find(&state.images, &name) {
                if is_pull && !is_in_cluster(reference) {
                    report!(
                        "warning: {reference} is not pulled, because the namespace has it as {name}; replace that \
                         image with `orlop image pull` or `load`"
                    );
                }
                let image = in_cluster(
                    target,
                    record,
                    &ImageName {
                        digest: Some(digest),
                        ..name
                    },
                )
                .await?;
                return Ok(Found::Known(image));
            }

            let age = record
                .resolved
                .get(reference)
                .and_then(|at| Timestamp::now().duration_since(*at).try_into().ok());
            if is_reused(policy, is_pull, age)
                && let Some(image) = remembered(target, state, record, reference).await?
            {
                return Ok(Found::Known(image));
            }

            let public = public
                .get_or_try_init(|| cluster::list_images(&target.client, PUBLIC_NAMESPACE))
                .await?;
            if lookup::find(public, &name).is_some() {
                let source = ImageName {
                    namespace: PUBLIC_NAMESPACE.into(),
                    ..name
                };
                return Ok(Found::Missing(Missing::Public(source)));
            }

            if policy == PullPolicy::Never && is_on_a_node(target, reference).await? {
                return Ok(Found::Known(Image {
                    reference: reference.clone(),
                    config: None,
                }));
            }
            if policy == PullPolicy::Never || is_in_cluster(reference) {
                bail!(
                    "the namespace does not have it; add it with `orlop image load`, `pull` or `orlop build`"
                );
            }

            Ok(match in_registry(reference).await {
                Ok(image) => Found::Resolved(image),
                Err(error) => Found::Missing(Missing::Unreachable(format!("{error:#}"))),
            })
        };

        let all = wanted.iter().map(async |(reference, policy)| {
            find(reference, *policy)
                .await
                .with_context(|| format!("cannot use the image {reference}"))
        });

        let mut pins = Self::default();
        for ((reference, policy), found) in wanted.iter().zip(try_join_all(all).await?) {
            let is_fresh = matches!(
                found,
                Found::Resolved(_) | Found::Missing(Missing::Unreachable(_))
            );
            if is_fresh && matches!(policy, PullPolicy::After(_)) {
                pins.fresh.push(reference.clone());
            }
            match found {
                Found::Known(image) | Found::Resolved(image) => {
                    pins.images.insert(reference.clone(), image);
                }
                Found::Missing(missing) => {
                    pins.missing.insert(reference.clone(), missing);
                }
            }
        }
        Ok(pins)
    }

    /// Returns the images, and an entry without a configuration for each that is missing.
    pub fn expected(&self) -> BTreeMap<String, Image> {
        let unknown = |reference: &String| {
            (
                reference.clone(),
                Image {
                    reference: reference.clone(),
                    config: None,
                },
            )
        };
        self.missing
            .keys()
            .map(unknown)
            .chain(self.images.clone())
            .collect()
    }

    /// Returns what [`Self::store_missing`] would do in a namespace, in one step for each image.
    pub fn pending(&self, namespace: &str) -> Vec<Step> {
        let step = |(reference, missing): (&String, &Missing)| {
            let message = match missing {
                Missing::Public(name) => format!("copy {name}"),
                Missing::Unreachable(reason) => {
                    format!("let a node fetch {reference}, which this host cannot: {reason}")
                }
            };
            Step::new(
                Action::Copy,
                Object::new("Image", namespace, reference),
                message,
            )
        };
        self.missing.iter().map(step).collect()
    }

    /// Adds the images that run and were not looked for, so that the whole project can be
    /// translated.
    pub fn keep_others(&mut self, running: &AppSpec, record: &Record) {
        for (reference, pinned) in &running.images {
            if !self.images.contains_key(reference) && !self.missing.contains_key(reference) {
                let image = Image {
                    reference: pinned.clone(),
                    config: known_config(record, pinned),
                };
                self.images.insert(reference.clone(), image);
                self.kept.push(reference.clone());
            }
        }
    }

    /// Leaves an image to its pods if this host cannot read the image. `references` are the images
    /// whose pods have pull secrets.
    pub fn leave_to_pods(&mut self, references: &BTreeSet<String>) {
        for reference in references {
            if let Some(Missing::Unreachable(reason)) = self.missing.get(reference) {
                report!(
                    "warning: {reference} is not pinned to a digest, because this host cannot read it: {reason}"
                );
                self.missing.remove(reference);
            }
        }
    }

    /// Brings the images that were not found into the namespace.
    pub async fn store_missing(
        &mut self,
        target: &Target,
        record: &Record,
        flags: &RolloutArgs,
    ) -> Result<()> {
        for (reference, missing) in std::mem::take(&mut self.missing) {
            let name = match missing {
                Missing::Public(source) => copy_public(target, &source).await?,
                Missing::Unreachable(reason) => {
                    report!("Fetching {reference} on a node, because this host cannot: {reason}");
                    match fetch(target, &reference, flags).await {
                        Ok(name) => name,
                        Err(_) if is_on_a_node(target, &reference).await? => {
                            report!(
                                "warning: only nodes have {reference}, so it is not pinned to a \
                                 digest, and its EXPOSE, VOLUME and HEALTHCHECK are unknown; store \
                                 it with `orlop image load -n {}`",
                                target.namespace
                            );
                            self.images.insert(
                                reference.clone(),
                                Image {
                                    reference,
                                    config: None,
                                },
                            );
                            continue;
                        }
                        Err(error) => {
                            return Err(error.context(format!("cannot get the image {reference}")));
                        }
                    }
                }
            };
            self.images
                .insert(reference, in_cluster(target, record, &name).await?);
        }
        Ok(())
    }

    /// Records the configurations of `images`, which are all of the application, and when tags were
    /// resolved.
    pub fn record(&self, images: &BTreeMap<String, Image>, record: &mut Record) {
        let entry = |image: &Image| {
            Some((
                image.reference.split_once('@')?.1.to_owned(),
                image.config.clone()?,
            ))
        };
        record.configs = images.values().filter_map(entry).collect();
        record
            .pulled
            .retain(|reference, _| self.kept.contains(reference));
        record
            .resolved
            .retain(|reference, _| images.contains_key(reference));
        record.resolved.extend(
            self.fresh
                .iter()
                .map(|reference| (reference.clone(), Timestamp::now())),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_and_pull_decide_whether_a_tag_is_resolved_again() {
        let hour = Duration::from_secs(3600);
        let day = Duration::from_secs(86400);
        for (policy, is_pull, age, expected) in [
            (PullPolicy::Missing, false, None, true),
            (PullPolicy::Missing, true, None, false),
            (PullPolicy::Never, true, None, true),
            (PullPolicy::Always, false, Some(hour), false),
            (PullPolicy::After(day), false, Some(hour), true),
            (PullPolicy::After(hour), false, Some(day), false),
            (PullPolicy::After(day), false, None, false),
        ] {
            assert_eq!(
                is_reused(policy, is_pull, age),
                expected,
                "{policy:?} {is_pull} {age:?}"
            );
        }
    }
}
