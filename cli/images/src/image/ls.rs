//! `orlop image ls`: lists images with their copies.

use std::collections::BTreeSet;

use anyhow::Result;
use api::time::human_duration;
use clap::Args;
use formats::units::format_size;
use jiff::Timestamp;
use kubectl::client_config::CliSession;
use oci::{Digest, ImageName};
use registry_core::Image;
use serde_json::json;

use super::objects::{self, Health};
use crate::output::{OutputArgs, Report, by_digest};

/// List images, with the number of nodes that have a copy
#[derive(Args, Debug)]
pub struct LsArgs {
    /// Show only this repository, or this tag of it
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// List the images of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Also list images without a tag
    #[arg(short, long)]
    all: bool,
    /// Print only the full names
    #[arg(short, long, conflicts_with = "output")]
    quiet: bool,
    /// Show whole digests
    #[arg(long, alias = "no-trunc")]
    digests: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image ls`.
pub async fn run(arguments: &LsArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let filter = arguments
        .name
        .as_deref()
        .map(|name| ImageName::parse_short(name, &session.namespace))
        .transpose()?;
    let namespace = filter
        .as_ref()
        .map_or(&session.namespace, |filter| &filter.namespace);
    let images = match &filter {
        Some(name) if !arguments.all_namespaces => {
            Vec::from_iter(objects::get(&session.client, name).await?)
        }
        _ => {
            let scope = if arguments.all_namespaces {
                None
            } else {
                Some(namespace.as_str())
            };
            image_repository::list_images(&session.client, scope).await?
        }
    };
    let id = if arguments.digests { "DIGEST" } else { "ID" };
    let headings = [
        "NAMESPACE",
        "REPOSITORY",
        "TAG",
        id,
        "AGE",
        "SIZE",
        "COPIES",
        "STATUS",
    ];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for image in &images {
        for (name, digest) in entries(image, arguments.all)
            .into_iter()
            .filter(|(name, digest)| {
                filter.as_ref().is_none_or(|filter| {
                    filter.repository == name.repository
                        && (filter.tag.is_none() || filter.tag == name.tag)
                        && filter
                            .digest
                            .as_ref()
                            .is_none_or(|wanted| wanted == *digest)
                })
            })
        {
            rows.push(add(arguments, image, &name, digest, report));
        }
    }
    if report.items.is_empty() {
        kubectl::report!("{}", nothing_found(arguments, namespace));
    } else if !arguments.quiet {
        let first_column = usize::from(!arguments.all_namespaces);
        report.table(
            rows.into_iter()
                .map(|mut row| row.split_off(first_column))
                .collect(),
        );
    }
    Ok(())
}

fn nothing_found(arguments: &LsArgs, namespace: &str) -> String {
    let place = if arguments.all_namespaces {
        String::new()
    } else {
        format!(" in {namespace} namespace")
    };
    match &arguments.name {
        Some(name) => {
            format!("No image named {name} found{place}. Without a name, all images are listed.")
        }
        None => format!("No images found{place}."),
    }
}

/// Returns the names of a repository's images with their digests, the newest first.
fn entries(image: &Image, with_untagged: bool) -> Vec<(ImageName, &Digest)> {
    let Some(name) = image.name() else {
        return Vec::new();
    };
    let status = &image.status;
    let tagged = status.tags.iter().map(|(tag, digest)| {
        (
            ImageName {
                tag: Some(tag.clone()),
                ..name.clone()
            },
            digest,
        )
    });
    let mut entries: Vec<_> = tagged.collect();
    if with_untagged {
        let children = status
            .manifests
            .values()
            .flat_map(|manifest| &manifest.children);
        let listed: BTreeSet<&Digest> = status.tags.values().chain(children).collect();
        let untagged = status
            .manifests
            .keys()
            .filter(|digest| !listed.contains(digest));
        entries.extend(untagged.map(|digest| (by_digest(&name, digest), digest)));
    }
    entries.sort_by_key(|(_, digest)| {
        std::cmp::Reverse(
            status
                .manifests
                .get(*digest)
                .map(|manifest| manifest.push_time),
        )
    });
    entries
}

/// Adds an image to the report, and returns its row of the table.
fn add(
    arguments: &LsArgs,
    image: &Image,
    name: &ImageName,
    digest: &Digest,
    report: &mut Report,
) -> Vec<String> {
    let Health {
        copies,
        status,
        message,
    } = Health::of(image, digest);
    let size = image.status.content_size(digest);
    let pushed = image
        .status
        .manifests
        .get(digest)
        .map(|manifest| manifest.push_time);
    report.items.push(json!({
        "name": name.to_string(), "namespace": name.namespace, "repository": name.repository, "tag": name.tag,
        "digest": digest, "pushTime": pushed, "size": size, "copies": copies, "status": status, "message": message,
    }));
    if let Some(message) = message {
        kubectl::report!("warning: {name}: {message}");
    }
    if arguments.quiet {
        report.lines.push(name.to_string());
    }
    vec![
        name.namespace.clone(),
        name.repository.clone(),
        name.tag.clone().unwrap_or_else(|| "<none>".to_owned()),
        if arguments.digests {
            digest.as_str()
        } else {
            digest.short()
        }
        .to_owned(),
        pushed.map_or_else(
            || "<unknown>".to_owned(),
            |time| human_duration(Timestamp::now().duration_since(time)),
        ),
        format_size(size),
        copies.map_or_else(|| "?".to_owned(), |copies| copies.to_string()),
        status.to_owned(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_list_names_its_filter() {
        let name = Some("shpo".to_owned());
        let output = OutputArgs::default();
        let arguments = LsArgs {
            name,
            all_namespaces: false,
            all: false,
            quiet: false,
            digests: false,
            output,
        };
        assert!(
            nothing_found(&arguments, "dev")
                .starts_with("No image named shpo found in dev namespace.")
        );
    }
}
