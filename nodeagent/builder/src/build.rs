//! State of a running build, and the file systems that its steps read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use builder_core::{Plan, Source, directory_entry};
use cri::build::BuildPod;
use layers::{LayerStack, Selection, Tree};
use oci::Digest;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, Semaphore, SetOnce};

use crate::base_image::BaseImage;
use crate::cache::{Lease, key_of};
use crate::context::ContextTree;
use crate::error::{BuildError, Result};
use crate::events::{Events, StepReport};
use crate::secrets::{FoundSecrets, Secrets};
use crate::transfer::Transfer;

/// Everything that the steps of a build share.
pub struct Build {
    pub plan: Plan,
    pub no_cache: bool,
    pub pod: Arc<dyn BuildPod>,
    pub lease: Arc<Lease>,
    pub events: Events,
    pub secrets: Arc<Secrets>,
    /// IDs of the secrets that the image may have.
    pub secrets_allowed_in_image: BTreeSet<String>,
    pub transfer: Arc<Transfer>,
    pub images: BTreeMap<String, BaseImage>,
    pub context_root: Digest,
    pub context: OnceCell<Arc<ContextTree>>,
    /// Like the two above, for the tree that has the additional contexts as its directories.
    pub directories_root: Option<Digest>,
    pub directories: OnceCell<Arc<ContextTree>>,
    /// Results of the stages of the plan.
    pub stages: Vec<SetOnce<Snapshot>>,
    /// Set when the first step turns out not to be in the cache.
    pub missed: SetOnce<()>,
    /// Bounds the steps that run at once.
    pub slots: Semaphore,
}

/// File system of a stage after some of its steps.
#[derive(Clone)]
pub struct Snapshot {
    /// Identity of the content.
    pub key: Digest,
    /// Name of the image at the bottom.
    pub image: Option<String>,
    /// Layers above the image, lowest first.
    pub layers: Vec<PathBuf>,
    /// IDs of the secrets that were found in these layers.
    pub secrets: BTreeSet<String>,
}

/// Result of a step. It is the record under the step's cache key.
#[derive(Clone, Serialize, Deserialize)]
pub struct StepResult {
    /// Random name of the layer. The keys of later steps depend on it, so they are not reused on
    /// top of another run of this step, which may have given other files.
    pub id: String,
    /// Time at which the step ran, in seconds since 1970.
    pub created: i64,
    pub has_layer: bool,
    #[serde(default)]
    pub secrets: FoundSecrets,
    #[serde(skip)]
    pub layer: Option<PathBuf>,
}

/// File system that a step reads.
#[derive(Clone)]
pub enum Files {
    Context(Arc<ContextTree>),
    /// Unpacked layers, lowest first.
    Layers(Vec<PathBuf>),
}

impl Files {
    /// Calls `read` with the files. It blocks.
    pub fn read<T>(&self, read: impl FnOnce(&dyn Tree) -> Result<T>) -> Result<T> {
        match self {
            Files::Context(tree) => read(tree.as_ref()),
            Files::Layers(layers) => read(&LayerStack::open(layers)?),
        }
    }
}

impl Snapshot {
    /// Adds the result of a step.
    pub fn push(&mut self, result: &StepResult) {
        self.key = key_of(&[self.key.as_str(), &result.id]);
        self.layers.extend(result.layer.clone());
        self.secrets.extend(result.secrets.keys().cloned());
    }
}

impl Build {
    pub fn image(&self, name: &str) -> Result<&BaseImage> {
        self.images
            .get(name)
            .ok_or_else(|| BuildError::new(format!("image {name} was not resolved")))
    }

    /// Returns the file system of an image or a stage, once that is built. Any other source has an
    /// empty file system.
    pub async fn snapshot(&self, source: &Source) -> Result<Snapshot> {
        let (image, diff_ids) = match source {
            Source::Stage(index) => return Ok(self.stages[*index].wait().await.clone()),
            Source::Image(name) => (Some(name.clone()), self.image(name)?.diff_ids.as_slice()),
            Source::Context | Source::Directory(_) | Source::Scratch => (None, &[][..]),
        };
        Ok(Snapshot {
            key: self.plan.base_key(diff_ids),
            image,
            layers: Vec::new(),
            secrets: BTreeSet::new(),
        })
    }

    /// Returns all layers of a file system, lowest first. It unpacks the image if need be.
    pub async fn layers(&self, snapshot: &Snapshot) -> Result<Vec<PathBuf>> {
        let base = match &snapshot.image {
            Some(name) => self.image(name)?.unpack().await?,
            None => &[],
        };
        Ok([base, &snapshot.layers].concat())
    }

    async fn files(&self, source: &Source) -> Result<Files> {
        match source {
            Source::Context => Ok(Files::Context(
                self.tree(&self.context, &self.context_root).await?,
            )),
            Source::Directory(name) => {
                let missing = || {
                    BuildError::new(format!("the build context {name} has not reached the node"))
                };
                let all = self
                    .tree(
                        &self.directories,
                        self.directories_root.as_ref().ok_or_else(missing)?,
                    )
                    .await?;
                Ok(Files::Context(Arc::new(
                    all.subtree(&directory_entry(name)).ok_or_else(missing)?,
                )))
            }
            _ => Ok(Files::Layers(
                self.layers(&self.snapshot(source).await?).await?,
            )),
        }
    }

    /// Returns the tree with a root listing, which the first call loads into `loaded`.
    async fn tree(
        &self,
        loaded: &OnceCell<Arc<ContextTree>>,
        root: &Digest,
    ) -> Result<Arc<ContextTree>> {
        let load = || async {
            let report = self.events.step("[internal] load build context");
            report.start().await;
            let tree = ContextTree::load(&self.lease, &self.transfer, root.clone()).await;
            report.end(tree).await.map(Arc::new)
        };
        Ok(Arc::clone(loaded.get_or_try_init(load).await?))
    }

    /// Returns the digest of the names, attributes and contents of some files.
    pub async fn checksum(&self, source: &Source, query: layers::Source) -> Result<Digest> {
        // Files of layers have to be read for it, so the result is remembered.
        let mut key = None;
        if source.context_name().is_none() {
            let snapshot = self.snapshot(source).await?;
            let record = key_of(&["checksum", snapshot.key.as_str(), &format!("{query:?}")]);
            key = Some(record.clone());
            if let Some(checksum) = self
                .lease
                .blocking(move |lease| Ok(lease.record(&record)))
                .await?
            {
                return Ok(checksum);
            }
        }
        let files = self.files(source).await?;
        let compute = move |lease: &Lease| {
            let checksum = files.read(|tree| {
                Ok(layers::select(tree, &query, &lease.budget)?.checksum(
                    tree,
                    true,
                    &lease.budget,
                )?)
            })?;
            key.iter()
                .try_for_each(|key| lease.set_record(key, &checksum))?;
            Ok(checksum)
        };
        self.lease.blocking(compute).await
    }

    /// Returns a file system and some of its files. Files of the context are fetched from the
    /// client if need be.
    pub async fn select(
        &self,
        source: &Source,
        query: layers::Source,
        report: &StepReport,
    ) -> Result<(Files, Selection)> {
        let files = self.files(source).await?;
        let select = move |lease: &Lease| {
            let (selection, contents) = files.read(|tree| {
                let selection = layers::select(tree, &query, &lease.budget)?;
                let contents = selection
                    .files()
                    .filter_map(|(path, file)| Some((tree.content_digest(path)?, file.size)));
                let contents: BTreeMap<Digest, u64> = contents.collect();
                Ok((selection, contents))
            })?;
            Ok((files, selection, contents))
        };
        let (files, selection, contents) = self.lease.blocking(select).await?;
        if matches!(files, Files::Context(_)) {
            self.transfer
                .fetch(contents, u64::MAX, Some(report))
                .await?;
        }
        Ok((files, selection))
    }
}
