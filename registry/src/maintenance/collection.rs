//! Unlinks what [`registry_core::garbage`] finds unused, and deletes the files that [`registry_core::sweep`] names.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::{Method, StatusCode};
use registry_core::garbage::{self, Collector};
use registry_core::repair::Survey;
use registry_core::sweep::{self, File, Sweeper};
use registry_core::workloads::Uses;
use registry_core::{Image, Metadata};
use serde::Deserialize;
use serde_json::json;

use crate::clock::Instant;
use crate::error::Error;
use crate::objects::{Objects, now};
use crate::registry::Registry;

const PARALLEL_DELETIONS: usize = 8;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// Name of the Lease whose creation time is the mark of [`registry_core::sweep`].
const MARK: &str = "orlop-registry-sweep";

#[derive(Deserialize)]
struct Mark {
    metadata: Metadata,
}

/// The state of garbage collection.
pub(super) struct Collection {
    grace_period: Duration,
    /// Time between two runs.
    pub(super) interval: Duration,
    start: Instant,
    last_run: Instant,
    /// Whether nodes may have files. If not, they are rarely asked: only a failed build or push could leave one.
    has_files: bool,
    collector: Collector,
    sweeper: Sweeper,
}

impl Collection {
    pub(super) fn new(grace_period: Duration) -> Self {
        let start = Instant::now();
        let interval = (grace_period / 6).max(Duration::from_millis(200));
        let (collector, sweeper) = Default::default();
        Self {
            grace_period,
            interval,
            start,
            last_run: start,
            has_files: true,
            collector,
            sweeper,
        }
    }

    pub(super) fn is_due(&mut self, has_images: bool) -> bool {
        self.has_files |= has_images;
        self.last_run.elapsed()
            >= if self.has_files {
                self.interval
            } else {
                self.grace_period.saturating_mul(24)
            }
    }

    /// Collects once. `images` are all that existed at `listed_at` or later.
    pub(super) async fn run(
        &mut self,
        registry: &Registry,
        images: &[Image],
        listed_at: Instant,
        survey: &Survey,
    ) -> Result<(), Error> {
        self.last_run = Instant::now();
        self.has_files = !survey.is_empty() || !survey.silent.is_empty();
        self.collector.retain(images);
        let mut results = Vec::new();
        for images in images.chunk_by(|a, b| a.metadata.namespace == b.metadata.namespace) {
            results.push(self.collect_namespace(registry, images).await);
        }
        let mark = read_mark(&registry.objects).await;
        // Error ignored: without the age of the mark, files are kept longer; the error is returned below.
        let created = mark
            .as_ref()
            .ok()
            .and_then(|mark| mark.as_ref()?.metadata.creation_timestamp);
        let mark_age = created
            .and_then(|time| now().duration_since(time).try_into().ok())
            .unwrap_or_default();
        let files = self.sweeper.observe(
            images,
            survey,
            self.start.elapsed(),
            mark_age,
            self.grace_period,
        );
        results.push(
            async { write_mark(&registry.objects, mark?, self.sweeper.needs_mark()).await }.await,
        );
        let pending: Vec<_> = files
            .iter()
            .map(|file| self.delete(registry, file, listed_at))
            .collect();
        results.extend(
            stream::iter(pending)
                .buffer_unordered(PARALLEL_DELETIONS)
                .collect::<Vec<_>>()
                .await,
        );
        results.into_iter().collect()
    }

    async fn collect_namespace(
        &mut self,
        registry: &Registry,
        images: &[Image],
    ) -> Result<(), Error> {
        let uses = match images
            .iter()
            .find(|image| !garbage::is_all_tagged(&image.status))
        {
            Some(image) => registry.objects.uses(&image.metadata.namespace).await?,
            None => Uses::default(),
        };
        let mut results = Vec::new();
        for image in images {
            results.push(self.collect_image(registry, image, &uses).await);
        }
        results.into_iter().collect()
    }

    async fn collect_image(
        &mut self,
        registry: &Registry,
        observed: &Image,
        uses: &Uses,
    ) -> Result<(), Error> {
        let Some(name) = observed.name() else {
            return Ok(());
        };
        let uses = uses.of(&name.repository);
        let expired =
            self.collector
                .observe(observed, uses, self.start.elapsed(), self.grace_period);
        let collect = |image: &mut Image| {
            garbage::collect(&mut image.status, uses, &expired);
            Ok(())
        };
        let image = if expired.is_empty() {
            observed
        } else {
            &registry.objects.update(&name, collect).await?
        };
        if !garbage::is_disposable(image) || image.metadata.resource_version.is_empty() {
            return Ok(());
        }
        match registry.objects.delete_image(&name, &image.metadata).await {
            // A push has come first.
            Err(error) if error.status == StatusCode::CONFLICT => Ok(()),
            result => result,
        }
    }

    async fn delete(
        &self,
        registry: &Registry,
        file: &File,
        listed_at: Instant,
    ) -> Result<(), Error> {
        let min_age = sweep::min_age(self.grace_period).saturating_add(listed_at.elapsed());
        let deleted = registry
            .copies
            .nodes
            .delete(&file.node, &file.namespace, &file.digest, min_age)
            .await;
        deleted
            .map(drop)
            .map_err(|error| Error::unavailable(format!("cannot delete an unused blob: {error}")))
    }
}

async fn read_mark(objects: &Objects) -> Result<Option<Mark>, Error> {
    match objects.get(&format!("{LEASES}/{MARK}")).await {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

async fn write_mark(objects: &Objects, mark: Option<Mark>, is_needed: bool) -> Result<(), Error> {
    match mark {
        None if is_needed => {
            let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": MARK}});
            objects.submit(Method::POST, LEASES, &lease).await
        }
        Some(mark) if !is_needed => {
            objects
                .delete(
                    &format!("{LEASES}/{MARK}"),
                    json!({"uid": mark.metadata.uid}),
                )
                .await
        }
        _ => Ok(()),
    }
}
