//! Makes an image of a base, one more layer and `--change` instructions, for `import` and `commit`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use builder_core::{BuildOptions, Planned};
use image_repository::Document;
use jiff::Timestamp;
use oci::{Descriptor, Manifest, media_type};
use serde_json::{Value, json};

use crate::archive::layer;
use crate::archive::spool::{LocalBlobs, Slice};
use crate::progress::Progress;

/// Instructions that `--change` allows, as in Docker.
const CHANGES: [&str; 11] = [
    "CMD",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "HEALTHCHECK",
    "LABEL",
    "ONBUILD",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];
/// Name of the base in the Dockerfile that applies the changes.
const BASE: &str = "base";

/// Image that lacks its last layer.
pub struct NewImage {
    /// The whole configuration, with the history and the `rootfs` of `layers`.
    pub config: Value,
    /// Layers of the base.
    pub layers: Vec<Descriptor>,
    /// The command that makes the image, for its history.
    pub created_by: String,
    /// Comment in the history.
    pub comment: Option<String>,
}

/// Applies Dockerfile instructions to the `config` field of an image's configuration.
pub fn apply_changes(config: &mut Value, changes: &[String]) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let dockerfile = format!("FROM {BASE}\n{}\n", changes.join("\n"));
    for instruction in dockerfile_core::parse(&dockerfile)
        .context("invalid --change")?
        .instructions
        .iter()
        .skip(1)
    {
        let keyword = instruction.keyword.as_str();
        ensure!(
            CHANGES.contains(&keyword),
            "--change does not support {keyword}, only {}",
            CHANGES.join(", ")
        );
    }
    // A build would run the triggers of its base. Here they stay in the image.
    let triggers = config["config"]
        .as_object_mut()
        .and_then(|fields| fields.remove("OnBuild"));
    let platform = serde_json::from_value::<oci::Platform>(config.clone())?
        .to_string()
        .parse()?;
    let images = BTreeMap::from([(BASE.to_owned(), serde_json::to_vec(config)?)]);
    let plan = match builder_core::plan(
        &dockerfile,
        &BuildOptions {
            platform,
            ..BuildOptions::default()
        },
        &images,
    ) {
        Ok(Planned::Ready(plan)) => plan,
        Ok(Planned::NeedsImages(_)) => bail!("--change must not refer to other images"),
        Err(error) => bail!("invalid --change: {}", error.message),
    };
    let mut changed: Value = serde_json::from_slice(&plan.config_without_layers()?)?;
    config["config"] = changed["config"].take();
    let triggers = [triggers.as_ref(), config["config"].get("OnBuild")];
    let triggers: Vec<Value> = triggers
        .into_iter()
        .flatten()
        .filter_map(Value::as_array)
        .flatten()
        .cloned()
        .collect();
    if !triggers.is_empty() {
        config["config"]["OnBuild"] = triggers.into();
    }
    Ok(())
}

// === impl NewImage ===

impl NewImage {
    /// Adds a tar file as the last layer. Returns the manifest, and the blobs that do not come from
    /// the base image.
    pub async fn finish(
        mut self,
        tar: Slice,
        progress: &Progress,
    ) -> Result<(Document, LocalBlobs)> {
        let bar = progress.bar("Compressing", None);
        let layer = tokio::task::spawn_blocking(move || {
            layer::prepare(&tar, &mut Slice::temporary()?, &bar)
        })
        .await??;
        let now = Timestamp::now();
        let list = |list: &Value| list.as_array().cloned().unwrap_or_default();
        let mut diff_ids = list(&self.config["rootfs"]["diff_ids"]);
        let mut history = list(&self.config["history"]);
        // Tools match layers to the history by their position.
        let described = history
            .iter()
            .filter(|step| step["empty_layer"] != true)
            .count();
        history.extend(std::iter::repeat_n(
            json!({}),
            diff_ids.len().saturating_sub(described),
        ));
        history.push(json!({"created": now, "created_by": self.created_by, "comment": self.comment.unwrap_or_default()}));
        diff_ids.push(json!(layer.diff_id));
        self.config["created"] = json!(now);
        self.config["history"] = history.into();
        self.config["rootfs"] = json!({"type": "layers", "diff_ids": diff_ids});
        let mut blobs = LocalBlobs(BTreeMap::from([(
            layer.descriptor.digest.clone(),
            layer.content,
        )]));
        let content = serde_json::to_vec(&self.config)?;
        let config = blobs.add(&mut Slice::temporary()?, media_type::OCI_CONFIG, &content)?;
        for layer in self
            .layers
            .iter_mut()
            .filter(|layer| layer.media_type == media_type::DOCKER_LAYER_GZIP)
        {
            media_type::OCI_LAYER_GZIP.clone_into(&mut layer.media_type);
        }
        self.layers.push(layer.descriptor);
        Ok((
            Document::encode(Manifest::image(config, self.layers)),
            blobs,
        ))
    }
}
