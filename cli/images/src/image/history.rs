//! `orlop image history`: shows the steps that have made an image.

use anyhow::Result;
use api::time::human_duration;
use clap::Args;
use formats::units::format_size;
use jiff::Timestamp;
use kubectl::client_config::CliSession;
use oci::Platform;
use serde_json::{Value, json};

use super::objects::NamedImage;
use crate::output::{OutputArgs, Report};
use crate::tree;

/// Maximum number of characters of an instruction in the table.
const MAX_INSTRUCTION_CHARS: usize = 45;

/// Show the steps that have made an image, the last one first
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Name of the image
    name: String,
    /// Platform to show, if the image has several. Default: Linux on this host's architecture, or else the first
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<Platform>,
    /// Show whole instructions and digests
    #[arg(long)]
    no_trunc: bool,
    /// Print only the digests of the layers
    #[arg(short, long, conflicts_with = "output")]
    quiet: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

/// Runs `orlop image history`.
pub async fn run(arguments: &HistoryArgs, session: &CliSession, report: &mut Report) -> Result<()> {
    let NamedImage {
        repository, root, ..
    } = NamedImage::read(session, &arguments.name).await?;
    let image = tree::single_image(&repository, &root, arguments.platform.as_ref()).await?;
    let config = tree::configuration(&repository, &image).await?;
    let mut layers = image.manifest.layers.iter();
    let history = config["history"].as_array().into_iter().flatten();
    let mut steps: Vec<_> = history
        .map(|step| {
            (
                step,
                if step["empty_layer"] == true {
                    None
                } else {
                    layers.next()
                },
            )
        })
        .collect();
    steps.extend(layers.map(|layer| (&Value::Null, Some(layer))));
    let mut rows = vec![
        ["LAYER", "AGE", "CREATED BY", "SIZE", "COMMENT"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for (step, layer) in steps.into_iter().rev() {
        let digest = layer.map(|layer| &layer.digest);
        let size = layer.map_or(0, |layer| layer.size);
        let [instruction, comment] =
            ["created_by", "comment"].map(|field| step[field].as_str().unwrap_or_default());
        report.items.push(
            json!({"layer": digest, "created": step["created"], "createdBy": instruction, "size": size, "comment": comment}),
        );
        let id = digest.map(|digest| {
            if arguments.no_trunc {
                digest.as_str()
            } else {
                digest.short()
            }
            .to_owned()
        });
        if arguments.quiet {
            report.lines.extend(id.clone());
        }
        let instruction =
            if arguments.no_trunc || instruction.chars().count() <= MAX_INSTRUCTION_CHARS {
                instruction.to_owned()
            } else {
                instruction
                    .chars()
                    .take(MAX_INSTRUCTION_CHARS - 1)
                    .chain(['…'])
                    .collect()
            };
        let age = step["created"]
            .as_str()
            .and_then(|time| Some(Timestamp::now().duration_since(time.parse().ok()?)));
        let age = age.map_or_else(|| "<unknown>".to_owned(), human_duration);
        let id = id.unwrap_or_else(|| "<none>".to_owned());
        rows.push(vec![
            id,
            age,
            instruction,
            format_size(size),
            comment.to_owned(),
        ]);
    }
    if !arguments.quiet {
        report.table(rows);
    }
    Ok(())
}
