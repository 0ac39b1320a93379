//! Pushes the images of a backup to the cluster, and checks the result by reading it.
//!
//! An Image object *links* a blob by listing it in its status. The content of the blob is on the
//! nodes, so a linked blob can be missing, for example after the cluster was restored on new hosts.

use std::collections::BTreeSet;
use std::io;

use anyhow::{Context as _, Error, Result, ensure};
use backup_core::image::{self, Plan, Scope};
use backup_core::report::{Outcome, Report, Subject};
use oci::{Descriptor, Digest, ImageName, Reference};
use registry_core::image::ImageStatus;
use tracing::debug;

use crate::registry::{ClusterRegistry, Registry};
use crate::repository::{Backup, Damaged, Repository, StoredImage};
use crate::volume_data::Restore;

/// Restore of one image.
pub(super) struct ImageRestore<'a> {
    registry: &'a dyn Registry,
    name: &'a ImageName,
    /// Data of the image, if the backup contains any.
    stored: Option<StoredImage<'a>>,
    /// Why the backup could not read the image. `stored` then comes from an earlier backup.
    failure: Option<&'a String>,
}

/// Restores the blobs that the Images of the cluster link, and reports each image of the cluster
/// and of the backup.
pub(crate) fn add_linked_images(restore: &Restore, report: &mut Report) -> Result<()> {
    let cluster = restore.cluster;
    let manifest = &restore.backup.manifest;
    let stored: BTreeSet<_> = manifest
        .images
        .keys()
        .chain(manifest.failed_images.keys())
        .collect();

    // The loop below replaces these entries for the images that still exist.
    for name in &stored {
        let reason = "it no longer exists; use `orlop backup restore-namespace`";
        report.set(Subject::image(name), Outcome::LeftOut, reason);
    }

    let present = cluster.block_on(image_repository::list_images(&cluster.client, None))?;
    for name in present
        .iter()
        .filter(|image| !image.status.blobs.is_empty())
        .filter_map(|image| image.name())
    {
        let (outcome, reason) = restore_image(restore, &name, &name, None);
        report.set(Subject::image(&name.path()), outcome, reason);
    }
    Ok(())
}

/// Restores the image that is called `source` in the backup as `name`, and returns its entry for a
/// report.
///
/// To restore the whole image, pass the status of its Image in the backup as `object`. With `None`,
/// only the blobs that the cluster's Image links are restored.
pub(crate) fn restore_image(
    restore: &Restore,
    source: &ImageName,
    name: &ImageName,
    object: Option<&ImageStatus>,
) -> (Outcome, String) {
    if !restore.dry_run {
        (restore.cluster.report)(&format!("checking image {}", name.path()));
    }

    let registry = ClusterRegistry::new(restore.cluster, name);
    let image = ImageRestore::open(&registry, source, restore.repository, restore.backup);
    let result =
        image.and_then(|image| ImageRestore { name, ..image }.run(object, restore.dry_run));
    result.unwrap_or_else(|error| describe_failure(restore, source, &error))
}

/// Returns the report entry of an image that was not restored completely.
fn describe_failure(restore: &Restore, source: &ImageName, error: &Error) -> (Outcome, String) {
    if !error.is::<Damaged>() {
        return (Outcome::Failed, format!("{error:#}"));
    }
    match restore.check_image(source) {
        Ok(Some(advice)) if restore.skip_damaged => (Outcome::LeftOut, advice),
        Ok(Some(advice)) => (
            Outcome::Failed,
            format!("{advice}, or go on without it with --skip-damaged"),
        ),
        Ok(None) => (Outcome::Failed, format!("{error:#}")),
        Err(check_error) => (Outcome::Failed, format!("{error:#}; {check_error:#}")),
    }
}

/// Keeps the first error about damage in `damage`, so that the intact tags are still restored.
/// Later errors are only logged, because the registry refuses each manifest that lacks a blob.
fn defer_damage(result: Result<()>, damage: &mut Option<Error>) -> Result<()> {
    match result {
        Err(error) if damage.is_some() => debug!(%error, "skipping a part of a damaged image"),
        Err(error) if error.is::<Damaged>() => *damage = Some(error),
        result => return result,
    }
    Ok(())
}

impl<'a> ImageRestore<'a> {
    pub fn open(
        registry: &'a dyn Registry,
        name: &'a ImageName,
        repository: &'a Repository,
        Backup { manifest, .. }: &'a Backup,
    ) -> Result<Self> {
        let stored = manifest
            .images
            .get(&name.path())
            .map(|data| repository.read_image(name, data));
        let stored = stored
            .transpose()
            .context("cannot read it from the backup")?;
        Ok(Self {
            registry,
            name,
            stored,
            failure: manifest.failed_images.get(&name.path()),
        })
    }

    /// Pushes what the registry lacks, and verifies the result. See [`restore_image`] for `object`.
    pub fn run(&self, object: Option<&ImageStatus>, dry_run: bool) -> Result<(Outcome, String)> {
        let scope = if object.is_some() {
            Scope::All
        } else {
            Scope::Linked
        };
        let mut plan = self.plan(scope)?;

        let mut uploads = 0;
        let mut damage = None;
        for digest in &plan.blobs {
            if !self.registry.has_blob(digest)? {
                uploads += 1;
                if !dry_run {
                    defer_damage(self.upload(digest), &mut damage)?;
                }
            }
        }

        if !dry_run {
            // A tag may have been pushed during the uploads.
            plan = self.plan(scope)?;
            for digest in &plan.manifests {
                let pushed = self.put_manifest(&Reference::Digest(digest.clone()), digest);
                defer_damage(pushed, &mut damage)?;
            }
            for (tag, digest) in &plan.tags {
                let pushed = self.put_manifest(&Reference::Tag(tag.clone()), digest);
                defer_damage(pushed, &mut damage)?;
            }
        }
        if let Some(error) = damage {
            return Err(error);
        }

        // Verify that all linked blobs can be read, and that all tags exist.
        let mut present = self.registry.status()?;
        for (digest, blob) in &present.blobs {
            let descriptor = Descriptor::new("", digest.clone(), blob.size);
            if self.repair_blob(&descriptor, dry_run)? {
                uploads += 1;
            }
        }

        if dry_run {
            present.tags.extend(plan.tags.clone());
        }
        for (tag, digest) in object.iter().flat_map(|object| &object.tags) {
            let is_moved = plan.moved.get(tag) == Some(digest);
            ensure!(
                is_moved || present.tags.get(tag) == Some(digest),
                self.missing_part_message(&format!("tag {tag}"))
            );
        }
        Ok(self.describe(&plan, uploads, scope))
    }

    fn plan(&self, scope: Scope) -> Result<Plan> {
        let Some(stored) = &self.stored else {
            return Ok(Plan::default());
        };
        Ok(image::plan(
            &stored.content,
            &self.registry.status()?,
            scope,
        ))
    }

    /// Reads a blob, and uploads it if that fails, because only a read detects a corrupt copy.
    /// Returns whether the blob was uploaded.
    fn repair_blob(&self, blob: &Descriptor, dry_run: bool) -> Result<bool> {
        let part = format!("blob {}", blob.digest.short());
        let is_stored = self
            .stored
            .as_ref()
            .is_some_and(|stored| stored.content.blobs.contains_key(&blob.digest));
        if dry_run {
            ensure!(
                is_stored || self.registry.has_blob(&blob.digest)?,
                self.missing_part_message(&part)
            );
            return Ok(false);
        }

        let read = || -> Result<u64> {
            Ok(io::copy(
                &mut self.registry.download(blob)?,
                &mut io::sink(),
            )?)
        };
        let Err(error) = read() else { return Ok(false) };
        debug!(%error, digest = %blob.digest, "cannot read the blob; looking for another copy");
        if !is_stored {
            // The backup cannot help, but the failure may be harmless. The node has deleted its
            // corrupt copy by now, so a second read may find an intact copy. Garbage collection may
            // also have unlinked the blob.
            if read().is_ok() || !self.registry.status()?.blobs.contains_key(&blob.digest) {
                return Ok(false);
            }
            return Err(error.context(self.missing_part_message(&part)));
        }

        self.upload(&blob.digest)?;
        read().with_context(|| format!("cannot read {part} after its upload"))?;
        Ok(true)
    }

    fn upload(&self, digest: &Digest) -> Result<()> {
        let part = format!("blob {}", digest.short());
        let stored = self
            .stored
            .as_ref()
            .with_context(|| self.missing_part_message(&part))?;
        let entry = stored
            .content
            .blobs
            .get(digest)
            .with_context(|| self.missing_part_message(&part))?;

        let blob = Descriptor::new("", digest.clone(), entry.size);
        let uploaded = self
            .registry
            .upload(&blob, &|output| stored.read_blob(digest, output));
        uploaded.with_context(|| format!("cannot upload {part}"))
    }

    fn put_manifest(&self, reference: &Reference, digest: &Digest) -> Result<()> {
        let missing = || self.missing_part_message(digest.as_str());
        let stored = self.stored.as_ref().with_context(missing)?;
        let entry = stored.content.manifests.get(digest).with_context(missing)?;

        let mut bytes = Vec::new();
        stored.read_blob(digest, &mut bytes)?;
        let pushed = self.registry.put_manifest(reference, entry, bytes.into());
        pushed.with_context(|| format!("cannot push manifest {reference}"))
    }

    /// Returns the message for a part of the image that neither the cluster nor the backup has.
    fn missing_part_message(&self, part: &str) -> String {
        let cause = self
            .failure
            .map(|reason| format!(", because it could not read the image ({reason})"));
        format!(
            "the backup does not have {part}{}; choose another one with --backup, or build or push \
             the image again",
            cause.unwrap_or_default()
        )
    }

    fn describe(&self, plan: &Plan, uploads: usize, scope: Scope) -> (Outcome, String) {
        let manifests = plan.manifests.len();
        let tags = plan.tags.len();
        let (outcome, mut reason) = match (uploads, manifests + tags) {
            (0, 0) => (Outcome::Kept, "the nodes have its content".to_owned()),
            (_, 0) => (Outcome::Restored, format!("{uploads} blobs were missing")),
            _ => (
                Outcome::Restored,
                format!("{uploads} blobs, {manifests} manifests and {tags} tags were missing"),
            ),
        };

        if let Some((tag, digest)) = plan.moved.first_key_value() {
            let moved_tags: Vec<_> = plan.moved.keys().map(String::as_str).collect();
            let tags = moved_tags.join(", ");
            reason.push_str(&format!(
                "; tags that were moved since the backup stay as they are: {tags}"
            ));
            if scope == Scope::All {
                let name = self.name;
                reason.push_str(&format!(
                    "; to move one back: orlop image tag {name}@{digest} {name}:{tag}"
                ));
            }
        }
        (outcome, reason)
    }
}
