//! Pushes the images of a backup to the cluster, and checks the result by reading it.

use std::collections::BTreeSet;
use std::io;

use anyhow::{Context as _, Result, ensure};
use backup_core::image::{self, Plan, Scope};
use backup_core::report::{Outcome, Report, Subject};
use oci::{Descriptor, Digest, ImageName, Reference};
use registry_core::image::ImageStatus;

use crate::registry::{ClusterRegistry, Registry};
use crate::repository::{Backup, Repository, StoredImage};
use crate::volume_data::Restore;

/// Restore of one image.
pub(super) struct ImageRestore<'a> {
    registry: &'a dyn Registry,
    name: &'a ImageName,
    /// Its data, if the backup has any.
    stored: Option<StoredImage<'a>>,
    /// Why the backup could not read it. Its data is that of an earlier backup then.
    failure: Option<&'a String>,
}

/// Restores the blobs that the Images of the cluster link, and reports each image of the cluster and of the backup.
pub(crate) fn add_linked_images(restore: &Restore, report: &mut Report) -> Result<()> {
    let cluster = restore.cluster;
    let manifest = &restore.backup.manifest;
    let stored: BTreeSet<_> = manifest
        .images
        .keys()
        .chain(manifest.failed_images.keys())
        .collect();
    for name in &stored {
        let reason = "it no longer exists; use `orlop backup restore-namespace`";
        report.set(Subject::image(name), Outcome::LeftOut, reason);
    }
    let present = cluster.block_on(image_repository::list_images(&cluster.client, None))?;
    for name in present
        .iter()
        .filter(|it| !it.status.blobs.is_empty())
        .filter_map(|it| it.name())
    {
        let (outcome, reason) = restore_image(restore, &name, &name, None);
        report.set(Subject::image(&name.path()), outcome, reason);
    }
    Ok(())
}

/// Restores an image, and returns its entry for a report. `object` is its status among the objects of the backup, if all
/// of it is to be restored. Otherwise, only what the cluster's Image links is. `source` is its name in the backup.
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
    result.unwrap_or_else(|error| (Outcome::Failed, format!("{error:#}")))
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

    pub fn run(&self, object: Option<&ImageStatus>, dry_run: bool) -> Result<(Outcome, String)> {
        let scope = if object.is_some() {
            Scope::All
        } else {
            Scope::Linked
        };
        let mut plan = self.plan(scope)?;
        let mut uploads = 0;
        for digest in &plan.blobs {
            if !self.registry.has_blob(digest)? {
                uploads += 1;
                if !dry_run {
                    self.upload(digest)?;
                }
            }
        }
        if !dry_run {
            // A tag may have been pushed during the uploads.
            plan = self.plan(scope)?;
            for digest in &plan.manifests {
                self.put_manifest(&Reference::Digest(digest.clone()), digest)?;
            }
            for (tag, digest) in &plan.tags {
                self.put_manifest(&Reference::Tag(tag.clone()), digest)?;
            }
        }
        let mut present = self.registry.status()?;
        for (digest, blob) in &present.blobs {
            uploads +=
                usize::from(self.check(&Descriptor::new("", digest.clone(), blob.size), dry_run)?);
        }
        if dry_run {
            present.tags.extend(plan.tags.clone());
        }
        for (tag, digest) in object.iter().flat_map(|object| &object.tags) {
            let is_moved = plan.moved.get(tag) == Some(digest);
            ensure!(
                is_moved || present.tags.get(tag) == Some(digest),
                self.lacks(&format!("tag {tag}"))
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

    /// Reads a blob, and uploads it if that fails: only a read finds a corrupt copy. Returns whether it has uploaded it.
    fn check(&self, blob: &Descriptor, dry_run: bool) -> Result<bool> {
        let what = format!("blob {}", blob.digest.short());
        let is_stored = self
            .stored
            .as_ref()
            .is_some_and(|it| it.content.blobs.contains_key(&blob.digest));
        if dry_run {
            ensure!(
                is_stored || self.registry.has_blob(&blob.digest)?,
                self.lacks(&what)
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
        if !is_stored {
            // The node has deleted a corrupt copy by now, and garbage collection may have unlinked the blob.
            let is_needless =
                read().is_ok() || !self.registry.status()?.blobs.contains_key(&blob.digest);
            return if is_needless {
                Ok(false)
            } else {
                Err(error.context(self.lacks(&what)))
            };
        }
        self.upload(&blob.digest)?;
        read().with_context(|| format!("cannot read {what} after its upload"))?;
        Ok(true)
    }

    fn upload(&self, digest: &Digest) -> Result<()> {
        let what = format!("blob {}", digest.short());
        let found = self
            .stored
            .as_ref()
            .and_then(|it| Some((it, it.content.blobs.get(digest)?.size)));
        let (stored, size) = found.with_context(|| self.lacks(&what))?;
        let blob = Descriptor::new("", digest.clone(), size);
        let uploaded = self
            .registry
            .upload(&blob, &|output| stored.read_blob(digest, output));
        uploaded.with_context(|| format!("cannot upload {what}"))
    }

    fn put_manifest(&self, reference: &Reference, digest: &Digest) -> Result<()> {
        let found = self
            .stored
            .as_ref()
            .and_then(|it| Some((it, it.content.manifests.get(digest)?)));
        let (stored, entry) = found.with_context(|| self.lacks(digest.as_str()))?;
        let mut bytes = Vec::new();
        stored.read_blob(digest, &mut bytes)?;
        let pushed = self.registry.put_manifest(reference, entry, bytes.into());
        pushed.with_context(|| format!("cannot push manifest {reference}"))
    }

    /// Returns the message for a part of the image that neither the cluster nor the backup has.
    fn lacks(&self, what: &str) -> String {
        let cause = self
            .failure
            .map(|why| format!(", because it could not read the image ({why})"));
        format!(
            "the backup does not have {what}{}; choose another one with --backup, or build or push the image again",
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
            let tags = Vec::from_iter(plan.moved.keys().map(String::as_str)).join(", ");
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
