//! Writes holders and conditions, and makes the copies that [`registry_core::repair`] plans in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{StreamExt as _, stream};
use oci::ImageName;
use registry_core::Image;
use registry_core::placement::{COPIES, Redundancy};
use registry_core::repair::{self, Repaired, Survey};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use crate::copies::{Located, Source};
use crate::error::Error;
use crate::nodes::NodeError;
use crate::objects::set_conditions;
use crate::registry::Registry;

const PARALLEL_IMAGES: usize = 4;
const PARALLEL_BLOBS: usize = 2;

/// The repairs that are going on. They end when this is dropped.
pub(super) struct Repairs {
    /// At most one for each Image, by UID.
    tasks: BTreeMap<String, AbortOnDropHandle<Result<(), RepairError>>>,
    /// Why the last repair of an Image has failed, by UID.
    failures: BTreeMap<String, String>,
    turns: Arc<Semaphore>,
}

/// Why the repair of an Image failed.
#[derive(Debug, thiserror::Error)]
enum RepairError {
    /// Too few nodes stored a blob.
    #[error("{}", NodeError::join(.0))]
    Replicate(Vec<NodeError>),
    /// The new holders could not be written to the Image.
    #[error(transparent)]
    Record(#[from] Error),
}

impl Repairs {
    pub(super) fn new() -> Self {
        Self {
            tasks: BTreeMap::new(),
            failures: BTreeMap::new(),
            turns: Arc::new(Semaphore::new(PARALLEL_IMAGES)),
        }
    }

    /// Reports on all Images, and starts their repair without waiting for it: copying can take hours, and another loss
    /// must be noticed meanwhile. An Image that fails does not affect the others.
    pub(super) async fn run(
        &mut self,
        registry: &Arc<Registry>,
        images: &[Image],
        survey: &Survey,
    ) -> Result<(), Error> {
        self.reap(images).await;
        if images.is_empty() {
            return Ok(());
        }
        let redundancy = registry.objects.redundancy().await?;
        let mut pending = Vec::new();
        for image in images {
            let is_repairable = !repair::plan(image, survey).is_empty();
            let failure = self
                .failures
                .get(&image.metadata.uid)
                .map_or("they are being copied", String::as_str);
            pending.push(report(
                registry,
                image,
                survey,
                &redundancy,
                is_repairable.then_some(failure),
            ));
        }
        let results: Vec<_> = stream::iter(pending)
            .buffer_unordered(PARALLEL_IMAGES)
            .collect()
            .await;
        images
            .iter()
            .for_each(|image| self.start(registry, image, survey));
        results.into_iter().collect()
    }

    /// Takes the results of finished repairs, and ends the repairs of deleted Images.
    async fn reap(&mut self, images: &[Image]) {
        let finished: Vec<_> = self
            .tasks
            .extract_if(.., |_, task| task.is_finished())
            .collect();
        for (uid, task) in finished {
            let error = match task.await {
                Ok(Ok(())) => {
                    self.failures.remove(&uid);
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };

            // The next report shows the error in the Image's conditions.
            tracing::debug!(%error, %uid, "cannot repair an Image; will retry");
            self.failures.insert(uid, error);
        }

        let uids: BTreeSet<&String> = images.iter().map(|image| &image.metadata.uid).collect();
        self.tasks.retain(|uid, _| uids.contains(uid));
        self.failures.retain(|uid, _| uids.contains(uid));
    }

    fn start(&mut self, registry: &Arc<Registry>, image: &Image, survey: &Survey) {
        let uid = &image.metadata.uid;
        let plan = repair::plan(image, survey);
        if plan.is_empty() {
            self.failures.remove(uid);
            return;
        }
        if self.tasks.contains_key(uid) {
            return;
        }
        let Some(name) = image.name() else {
            return;
        };

        let blobs: Vec<_> = plan
            .into_iter()
            .map(|blob| Located::new(&name, &blob.digest, blob.size, blob.sources))
            .collect();
        let registry = registry.clone();
        let turns = self.turns.clone();
        let image = image.clone();
        let nodes = survey.nodes();
        let task = tokio::spawn(async move {
            let _turn = turns.acquire().await;
            copy(&registry, &name, &image, &blobs, &nodes).await
        });
        self.tasks.insert(uid.clone(), AbortOnDropHandle::new(task));
    }
}

/// Writes what a survey says of an Image, if that is news.
async fn report(
    registry: &Registry,
    observed: &Image,
    survey: &Survey,
    redundancy: &Redundancy,
    failure: Option<&str>,
) -> Result<(), Error> {
    if observed.status.blobs.is_empty() {
        return Ok(());
    }
    let Some(name) = observed.name() else {
        return Ok(());
    };

    let record = |image: &mut Image| {
        if image.metadata.uid == observed.metadata.uid {
            let conditions =
                repair::assess(&mut image.status, observed, survey, redundancy, failure);
            set_conditions(&mut image.status, conditions);
        }
        Ok(())
    };
    let mut expected = observed.clone();
    record(&mut expected)?;
    if expected.status != observed.status {
        registry.objects.update(&name, record).await?;
    }
    Ok(())
}

/// Copies blobs and records their holders. It leaves the conditions to the next round, whose survey is recent.
async fn copy(
    registry: &Registry,
    name: &ImageName,
    observed: &Image,
    blobs: &[Located],
    nodes: &[String],
) -> Result<(), RepairError> {
    let pending: Vec<_> = blobs
        .iter()
        .map(|blob| {
            registry
                .copies
                .replicate(name, blob, &Source::Existing, nodes.to_vec())
        })
        .collect();
    let mut repaired = Repaired::new();
    let mut result = Ok(());
    for (replicas, errors) in stream::iter(pending)
        .buffered(PARALLEL_BLOBS)
        .collect::<Vec<_>>()
        .await
    {
        if replicas.holders.len() < COPIES && !errors.is_empty() {
            result = Err(RepairError::Replicate(errors));
        }
        if !replicas.holders.is_empty() {
            repaired.insert(replicas.digest, replicas.holders);
        }
    }

    let record = |image: &mut Image| {
        if image.metadata.uid == observed.metadata.uid {
            repair::record_copies(&mut image.status, &observed.status, &repaired);
        }
        Ok(())
    };
    let updated = registry.objects.update(name, record).await?;
    if updated.status.blobs != observed.status.blobs {
        registry.copies.needs_repair.store(true, Ordering::Relaxed);
    }
    result
}
