//! Finds the claim and the directory that hold a volume of a service.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_typed::app::{App, AppObjects, PodOwner};
use api_typed::object::Object as _;
use client::Client;
use client::params::ListParams;
use directory_core::{DIRECTORY, FILES};
use k8s_openapi::api::core::v1::{Container, PodTemplateSpec};

use crate::claims;

/// Directory of a claim that is imported or exported as a whole.
#[derive(Clone, Debug)]
pub struct Volume {
    /// Name of the claim.
    pub claim: String,
    /// Path in the claim. It is empty for the root.
    pub directory: PathBuf,
    /// Pod template of a service that uses the claim.
    pub service: Option<PodTemplateSpec>,
}

/// Returns the container with a name, or else the main container of the service with that name.
pub fn find_container<'a>(
    objects: &'a AppObjects<'a>,
    name: &str,
) -> Option<(&'a PodOwner<'a>, &'a Container)> {
    for owner in objects.pod_owners() {
        if let Some(container) = owner
            .all_containers()
            .find(|container| container.name == name)
        {
            return Some((owner, container));
        }
    }
    let owner = objects.pod_owner(name)?;
    Some((owner, owner.main_containers().first()?))
}

// === impl Volume ===

impl Volume {
    /// Returns where a replica stores a path of its container, or `None` if not in a claim.
    pub fn at(
        owner: &PodOwner<'_>,
        container: &Container,
        path: &Path,
        ordinal: usize,
    ) -> Option<Self> {
        let mounts = container.volume_mounts.iter().flatten();
        let (mount, rest) = mounts
            .filter_map(|mount| Some((mount, path.strip_prefix(&mount.mount_path).ok()?)))
            .max_by_key(|(mount, _)| mount.mount_path.len())?;

        let claim = if owner
            .claim_templates
            .iter()
            .any(|template| template.name() == mount.name)
        {
            format!("{}-{}-{ordinal}", mount.name, owner.id.name)
        } else {
            let volume = owner
                .volumes()
                .iter()
                .find(|volume| volume.name == mount.name)?;
            volume.persistent_volume_claim.as_ref()?.claim_name.clone()
        };

        // The path is for Linux, so `join` would be wrong on Windows.
        let directory = format!(
            "{}/{}",
            mount.sub_path.as_deref().unwrap_or(""),
            rest.display()
        );
        Some(Self {
            claim,
            directory: directory.trim_matches('/').into(),
            service: Some(owner.template().clone()),
        })
    }

    /// Resolves `CLAIM` or `SERVICE:PATH`. The claim need not exist.
    pub(crate) async fn find(client: &Client, namespace: &str, argument: &str) -> Result<Self> {
        let apps = client
            .list::<App>(Some(namespace), &ListParams::all())
            .await;
        let apps = apps.context("cannot list Apps")?.items;
        let mut all = Vec::new();
        for app in &apps {
            all.push(AppObjects::parse(&app.spec)?);
        }
        let Some((service, path)) = argument.split_once(':') else {
            return Self::of_claim(client, namespace, argument, &all).await;
        };

        let mut found = all
            .iter()
            .filter_map(|objects| find_container(objects, service));
        let (owner, container) = found.next().with_context(|| {
            format!(
                "the namespace {namespace} has no service {service}; deploy it first, or \
                 select its namespace with -n"
            )
        })?;
        let advice = format!("name a claim that `orlop get pvc -n {namespace}` lists");
        ensure!(
            found.next().is_none(),
            "several Apps have a service {service}; {advice}"
        );
        ensure!(
            owner.claim_templates.is_empty() || owner.replicas.unwrap_or(1) <= 1,
            "the replicas of {service} have separate volumes; {advice}"
        );
        Self::at(owner, container, Path::new(path), 0).with_context(|| {
            format!("{service} has no claim at {path}; correct the path, or {advice}")
        })
    }

    async fn of_claim(
        client: &Client,
        namespace: &str,
        claim: &str,
        apps: &[AppObjects<'_>],
    ) -> Result<Self> {
        let mut owners = apps.iter().flat_map(|objects| objects.pod_owners());
        let owner = owners.find(|owner| {
            let volumes = owner.volumes().iter();
            let mut sources = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
            sources.any(|source| source.claim_name == claim)
        });
        let service = match owner {
            Some(owner) => Some(owner.template().clone()),
            None => {
                let user = claims::users(client, namespace, claim).await?.pop();
                user.map(|pod| PodTemplateSpec {
                    metadata: None,
                    spec: pod.spec,
                })
            }
        };

        let stored = claims::find(client, namespace, claim).await?;
        let is_project_directory =
            stored.is_some_and(|stored| stored.annotation(DIRECTORY).is_some());
        let directory = PathBuf::from(if is_project_directory { FILES } else { "" });
        Ok(Self {
            claim: claim.to_owned(),
            directory,
            service,
        })
    }
}
