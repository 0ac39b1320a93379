//! Round trips of images between a registry in memory and a repository in a temporary directory.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::num::NonZeroUsize;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use backup_core::image::Selected;
use backup_core::manifest::{ClusterId, Manifest};
use backup_core::report::Outcome;
use bytes::Bytes;
use jiff::Timestamp;
use oci::{Descriptor, Digest, ImageName, Reference, media_type};
use parking_lot::Mutex;
use registry_core::image::{ImageStatus, ManifestEntry};
use registry_core::repository::{Replicas, link_blob, link_manifest};

use super::restore::ImageRestore;
use crate::registry::{Registry, WriteContent};
use crate::repository::{Backup, Mode, Repository};

#[derive(Default)]
struct MemoryRegistry {
    status: Mutex<ImageStatus>,
    /// The copies on nodes. `None` is a corrupt one.
    files: Mutex<BTreeMap<Digest, Option<Vec<u8>>>>,
    downloads: Mutex<usize>,
}

impl MemoryRegistry {
    fn add(&self, bytes: &[u8]) -> Descriptor {
        let blob = Descriptor::of(media_type::OCI_CONFIG, bytes);
        let replicas = Replicas {
            digest: blob.digest.clone(),
            size: blob.size,
            holders: [].into(),
        };
        link_blob(&mut self.status.lock(), &replicas, Timestamp::UNIX_EPOCH);
        self.files
            .lock()
            .insert(blob.digest.clone(), Some(bytes.to_vec()));
        blob
    }

    fn push(&self, tag: &str, config: &str) {
        let manifest = oci::Manifest::image(self.add(config.as_bytes()), vec![self.add(b"")]);
        let entry = ManifestEntry {
            media_type: manifest.media_type.clone(),
            ..ManifestEntry::default()
        };
        self.put_manifest(&tag.parse().unwrap(), &entry, manifest.to_bytes().into())
            .unwrap();
    }
}

impl Registry for MemoryRegistry {
    fn status(&self) -> Result<ImageStatus> {
        Ok(self.status.lock().clone())
    }

    fn has_blob(&self, digest: &Digest) -> Result<bool> {
        Ok(self.files.lock().contains_key(digest))
    }

    fn download(&self, blob: &Descriptor) -> Result<Box<dyn Read + Send>> {
        *self.downloads.lock() += 1;
        let bytes = self.files.lock().get(&blob.digest).cloned().flatten();
        Ok(Box::new(Cursor::new(bytes.context("no node has it")?)))
    }

    fn upload(&self, blob: &Descriptor, content: WriteContent) -> Result<()> {
        let mut bytes = Vec::new();
        content(&mut bytes)?;
        assert_eq!(self.add(&bytes).digest, blob.digest);
        Ok(())
    }

    fn put_manifest(
        &self,
        reference: &Reference,
        entry: &ManifestEntry,
        bytes: Bytes,
    ) -> Result<()> {
        let manifest = oci::Manifest::parse(&bytes, Some(&entry.media_type))?;
        let digest = self.add(&bytes).digest;
        let tags = if let Reference::Tag(tag) = reference {
            vec![tag.clone()]
        } else {
            vec![]
        };
        Ok(link_manifest(
            &mut self.status.lock(),
            &digest,
            &manifest,
            None,
            &tags,
            Timestamp::UNIX_EPOCH,
        )?)
    }
}

fn name() -> ImageName {
    ImageName::new("shop", "team/web").unwrap()
}

fn cluster() -> ClusterId {
    ClusterId {
        id: "a".to_owned(),
        origin: "a".to_owned(),
    }
}

fn create() -> (tempfile::TempDir, Repository, Arc<MemoryRegistry>) {
    let directory = tempfile::tempdir().unwrap();
    let target = crate::Target::new(
        directory.path().to_str().unwrap().parse().unwrap(),
        "key".to_owned(),
    );
    (
        directory,
        Repository::open(&target, Mode::Create, |_| {}).unwrap(),
        Arc::default(),
    )
}

fn back_up(repository: &mut Repository, registry: &Arc<MemoryRegistry>) -> Backup {
    let image = Selected {
        name: name(),
        content: registry.status().unwrap(),
    };
    let time = Timestamp::now();
    let mut manifest = Manifest {
        cluster: cluster(),
        ..Manifest::default()
    };
    let catalog = repository.catalog();
    let registry: Arc<dyn Registry> = registry.clone();
    super::back_up(
        &registry,
        repository,
        &image,
        time,
        &mut manifest,
        &catalog.manifests(),
    )
    .unwrap();
    let backup = repository
        .write_backup("state".into(), manifest, time)
        .unwrap();
    repository.reload().unwrap();
    backup
}

fn restore(
    (repository, backup): (&Repository, &Backup),
    registry: &MemoryRegistry,
    object: Option<&ImageStatus>,
    dry_run: bool,
) -> Result<(Outcome, String)> {
    ImageRestore::open(registry, &name(), repository, backup)?.run(object, dry_run)
}

#[test]
fn images_are_incremental_and_come_back_after_a_prune() {
    let (_directory, mut repository, registry) = create();
    registry.push("v1", "one");
    back_up(&mut repository, &registry);
    registry.push("v2", "two");
    back_up(&mut repository, &registry);
    // This changes neither the blobs nor the size of their list.
    registry.push("v1", "two");
    let backup = back_up(&mut repository, &registry);
    assert_eq!(*registry.downloads.lock(), 5, "each blob is read once");
    repository
        .apply_retention(&cluster(), NonZeroUsize::MIN.into())
        .unwrap();
    assert_eq!(repository.catalog().backups.len(), 1);
    assert!(repository.verify().unwrap().is_empty());
    let source = (&repository, &backup);
    let object = registry.status().unwrap();
    let files = registry.files.lock().clone();

    // After a restore of the cluster, the Image links blobs that no node has.
    *registry.files.lock() = [(Digest::of(b"one"), None)].into();
    assert_eq!(
        restore(source, &registry, None, true).unwrap().0,
        Outcome::Restored
    );
    assert_eq!(registry.files.lock().len(), 1, "a dry run uploads nothing");
    assert_eq!(
        restore(source, &registry, None, false).unwrap().1,
        "5 blobs were missing"
    );
    assert_eq!(*registry.files.lock(), files);
    assert_eq!(
        restore(source, &registry, None, false).unwrap().0,
        Outcome::Kept
    );

    let other = MemoryRegistry::default();
    other.push("v2", "newer");
    let newer = other.status().unwrap().tags["v2"].clone();
    let (outcome, reason) = restore(source, &other, Some(&object), false).unwrap();
    assert!(
        outcome == Outcome::Restored && reason.contains("stay as they are: v2"),
        "{reason}"
    );
    assert_eq!(
        Vec::from_iter(other.status().unwrap().tags.values()),
        [&object.tags["v1"], &newer]
    );
    assert!(files.keys().all(|digest| other.has_blob(digest).unwrap()));
}

#[test]
fn unreadable_image_keeps_its_previous_data_and_fails_its_restore() {
    let (_directory, mut repository, registry) = create();
    registry.push("v1", "one");
    let first = back_up(&mut repository, &registry);
    registry.push("v2", "two");
    registry.files.lock().remove(&Digest::of(b"two"));
    let second = back_up(&mut repository, &registry);
    assert!(second.manifest.failed_images["shop/team/web"].contains("no node has it"));
    assert_eq!(second.manifest.images, first.manifest.images);
    repository
        .apply_retention(&cluster(), NonZeroUsize::MIN.into())
        .unwrap();
    assert!(repository.verify().unwrap().is_empty());

    let source = (&repository, &second);
    let object = registry.status().unwrap();
    let empty = MemoryRegistry::default();
    for (registry, object, dry_run) in [
        (&*registry, None, true),
        (&*registry, None, false),
        (&empty, Some(&object), false),
    ] {
        let error = restore(source, registry, object, dry_run)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("because it could not read the image"),
            "{error}"
        );
    }
    assert_eq!(Vec::from_iter(empty.status().unwrap().tags.keys()), ["v1"]);
}
