//! `orlop image inspect`: shows the configuration of images, with Docker's field names.

use anyhow::Result;
use clap::Args;
use kubectl::client_config::CliSession;
use kubectl::printers::{OutputFormat, write_json};
use oci::{ImageName, Platform};
use serde_json::{Value, json};

use super::objects::{self, Health, NamedImage};
use crate::output::{OutputArgs, Report, by_digest};
use crate::tree;

/// Show the configuration, layers and copies of images as JSON
#[derive(Args, Debug)]
pub struct InspectArgs {
    /// Names of the images
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Platform to show, if an image has several. Default: Linux on this host's architecture, or else the first
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<Platform>,
    /// Go template to print for each image, such as '{{.Config.Cmd}}'
    #[arg(short, long, value_name = "TEMPLATE", conflicts_with = "output")]
    format: Option<String>,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image inspect`.
pub async fn run(arguments: &InspectArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let template = arguments
        .format
        .as_deref()
        .filter(|format| *format != "json");
    let template = template
        .map(|text| OutputFormat::with_template(None, Some(text), false))
        .transpose()?;
    let mut items = Vec::new();
    for name in &arguments.names {
        items.push(describe(session, name, arguments.platform.as_ref()).await?);
    }
    let mut text = Vec::new();
    match template {
        Some(template) => {
            for item in &items {
                template.print(item, &mut text)?;
                text.push(b'\n');
            }
        }
        None => write_json(&json!(items), &mut text)?,
    }
    report
        .lines
        .extend(String::from_utf8_lossy(&text).lines().map(str::to_owned));
    report.items = items;
    Ok(())
}

async fn describe(session: &CliSession, text: &str, platform: Option<&Platform>) -> Result<Value> {
    let NamedImage {
        name,
        repository,
        root,
    } = NamedImage::read(session, text).await?;
    let digest = &root.descriptor.digest;
    let (object, _) = objects::resolve(&session.client, &by_digest(&name, digest)).await?;
    let image = tree::single_image(&repository, &root, platform).await?;
    let config = tree::configuration(&repository, &image).await?;
    let platforms = tree::images(&repository, &root).await?;
    let tagged = |tag: &String| {
        ImageName {
            tag: Some(tag.clone()),
            digest: None,
            ..name.clone()
        }
        .to_string()
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let last_step = config["history"]
        .as_array()
        .and_then(|history| history.last())
        .unwrap_or(&Value::Null);
    let health = Health::of(&object, digest);
    Ok(json!({
        "Id": digest,
        "RepoTags": objects::tags(&object, digest).into_iter().map(tagged).collect::<Vec<_>>(),
        "RepoDigests": [by_digest(&name, digest).to_string()],
        "Descriptor": root.descriptor,
        "Comment": text(&last_step["comment"]),
        "Created": text(&config["created"]),
        "Author": text(&config["author"]),
        "Config": config["config"],
        "Architecture": text(&config["architecture"]),
        "Variant": text(&config["variant"]),
        "Os": text(&config["os"]),
        "Platforms": platforms.iter().map(|(platform, _)| platform.to_string()).collect::<Vec<_>>(),
        "Size": object.status.content_size(&image.descriptor.digest),
        "RootFS": {"Type": config["rootfs"]["type"], "Layers": config["rootfs"]["diff_ids"]},
        "Copies": health.copies,
        "Status": health.status,
    }))
}
