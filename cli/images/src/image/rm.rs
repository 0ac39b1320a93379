//! `orlop image rm`: removes tags and images.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use client::Client;
use image_repository::Repository;
use kubectl::client_config::CliSession;
use kubectl::error::Error;
use oci::{ImageName, Reference};
use registry_core::workloads::{RESOURCES, Uses};
use serde_json::{Value, json};

use super::objects;
use crate::error::command_error;
use crate::names;
use crate::output::{OutputArgs, Report};

/// Remove tags, or images by their digest. `orlop image prune` frees their space at once, garbage collection within hours
#[derive(Args, Debug)]
pub struct RmArgs {
    /// Names of the images: NAME[:TAG] or NAME@DIGEST
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Also remove a name that pods or workloads use, and by its digest an image with several tags
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image rm`. As in Docker, it continues after a name that cannot be removed.
pub async fn run(arguments: &RmArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let names = arguments
        .names
        .iter()
        .map(|name| names::existing(name, &session.namespace));
    let mut errors = Vec::new();
    for name in names.collect::<Result<Vec<_>>>()? {
        errors.extend(
            remove(&session.client, &name, arguments.force, report)
                .await
                .err()
                .map(command_error),
        );
    }
    Ok(Error::all(errors)?)
}

async fn remove(client: &Client, name: &ImageName, force: bool, report: &mut Report) -> Result<()> {
    let (image, digest) = objects::resolve(client, name).await?;
    let mut removed = vec![name.reference()];
    if name.digest.is_some() {
        removed.extend(
            objects::tags(&image, &digest)
                .into_iter()
                .cloned()
                .map(Reference::Tag),
        );
        ensure!(
            force || removed.len() <= 2,
            "{name} has several tags; to remove it with all of them, set --force"
        );
    }
    if !force {
        require_unused(client, name, &removed).await?;
    }
    let repository = Repository::in_cluster(client, name);
    repository
        .delete_manifest(&name.reference())
        .await
        .with_context(|| format!("cannot remove {name}"))?;
    for reference in removed.into_iter().rev() {
        let (action, tag, digest) = match reference {
            Reference::Tag(tag) => ("Untagged", Some(tag), None),
            Reference::Digest(digest) => ("Deleted", None, Some(digest)),
        };
        let name = ImageName {
            tag,
            digest,
            ..name.clone()
        }
        .to_string();
        report.lines.push(format!("{action}: {name}"));
        report.items.push(json!({action.to_lowercase(): name}));
    }
    Ok(())
}

/// Fails if a pod or a pod template names one of these references of a repository. Its pods could not start any more.
async fn require_unused(client: &Client, name: &ImageName, references: &[Reference]) -> Result<()> {
    let mut forbidden = Vec::new();
    for resource in RESOURCES {
        let mut uses = Uses::default();
        let add = |object: Value| {
            if !has_finished(&object) {
                uses.add(resource.kind, &object);
            }
        };
        let path = format!(
            "{}/namespaces/{}/{}",
            resource.api, name.namespace, resource.plural
        );
        match image_repository::for_each_object(client, &path, add).await {
            Err(error) if error.code() == Some(403) => forbidden.push(resource.plural),
            listed => listed.with_context(|| {
                format!(
                    "cannot check whether {} use {name}, which --force skips",
                    resource.plural
                )
            })?,
        }
        if let Some(used) = uses
            .of(&name.repository)
            .iter()
            .find(|usage| references.contains(&usage.reference))
        {
            bail!(
                "{} uses {name}; to remove it nevertheless, set --force",
                used.workload
            );
        }
    }
    if !forbidden.is_empty() {
        kubectl::report!(
            "warning: you may not list {}, so they may still use {name}",
            forbidden.join(", ")
        );
    }
    Ok(())
}

/// Whether an object is a pod or a Job that starts no more containers.
fn has_finished(object: &Value) -> bool {
    let status = &object["status"];
    let is_final = |condition: &Value| {
        condition["status"] == "True"
            && (condition["type"] == "Complete" || condition["type"] == "Failed")
    };
    matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
        || status["conditions"]
            .as_array()
            .is_some_and(|conditions| conditions.iter().any(is_final))
}
