//! Adds an image to a backup.

use std::io::{self, Read};
use std::sync::Arc;

use anyhow::Result;
use api_typed::size::human_size;
use backup_core::image::Selected;
use backup_core::manifest::{ImageBackup, Manifest};
use jiff::Timestamp;
use oci::Descriptor;
use parking_lot::Mutex;

use crate::registry::Registry;
use crate::repository::{Archived, Repository};

/// Maximum number of attempts for an image. A node deletes a corrupt copy when it is read, so the next one gets another.
const MAX_ATTEMPTS: usize = 3;
/// Number of added bytes after which the index is read again, so that layers that images share are stored once.
const RELOAD_BYTES: u64 = 16 << 20;

/// Downloads a blob when it is first read.
struct BlobReader {
    registry: Arc<dyn Registry>,
    blob: Descriptor,
    download: Option<Box<dyn Read + Send>>,
    /// First error of all blobs of the attempt. rustic_core only logs it.
    error: Arc<Mutex<Option<String>>>,
}

/// Adds an image to a manifest, or else its failure and its data in the `earlier` backups. Returns a line for the user.
pub(crate) fn back_up(
    registry: &Arc<dyn Registry>,
    repository: &mut Repository,
    (image, time): (&Selected, Timestamp),
    manifest: &mut Manifest,
    earlier: &[&Manifest],
) -> Result<String> {
    let name = image.name.path();
    let mut attempts = Vec::new();
    let read = read(registry, repository, (image, time), &mut attempts)?;
    let added = attempts.iter().map(Archived::added_bytes).sum();
    let line = match read {
        Ok(tree) => {
            let bytes = image
                .content
                .blobs
                .values()
                .fold(0, |sum, blob| blob.size.saturating_add(sum));
            manifest.images.insert(
                name.clone(),
                ImageBackup {
                    tree,
                    time,
                    bytes,
                    tags: image.content.tags.len(),
                },
            );
            format!("backed up image {name}: {} added", human_size(added))
        }
        Err(why) => {
            manifest.add_image_failure(&name, &why, earlier);
            format!("cannot back up image {name}: {why}")
        }
    };
    repository.delete_attempts(
        &attempts,
        &Vec::from_iter(manifest.images.get(&name).map(|it| &*it.tree)),
    )?;
    if added >= RELOAD_BYTES {
        repository.reload()?;
    }
    Ok(line)
}

/// Returns the tree of an image, or why the registry has not sent it. Each attempt reads only what the previous one lacks.
fn read(
    registry: &Arc<dyn Registry>,
    repository: &mut Repository,
    (image, time): (&Selected, Timestamp),
    attempts: &mut Vec<Archived>,
) -> Result<Result<String, String>> {
    let error = Arc::new(Mutex::new(None));
    for _ in 0..MAX_ATTEMPTS {
        *error.lock() = None;
        let registry = registry.clone();
        let error = error.clone();
        let archived = repository.write_image(image, time, move |blob| {
            Box::new(BlobReader {
                registry: registry.clone(),
                blob,
                download: None,
                error: error.clone(),
            })
        })?;
        let tree = archived.is_complete.then(|| archived.tree());
        attempts.push(archived);
        if let Some(tree) = tree {
            return Ok(Ok(tree));
        }
        repository.reload()?;
    }
    let why = error.lock().take();
    Ok(Err(
        why.unwrap_or_else(|| "a blob was not stored".to_owned())
    ))
}

impl BlobReader {
    fn read_download(&mut self, output: &mut [u8]) -> Result<usize> {
        let download = match &mut self.download {
            Some(download) => download,
            None => {
                // Each further blob could wait for the same timeout.
                anyhow::ensure!(self.error.lock().is_none(), "another blob has failed");
                self.download.insert(self.registry.download(&self.blob)?)
            }
        };
        Ok(download.read(output)?)
    }
}

impl Read for BlobReader {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        self.read_download(output).map_err(|error| {
            self.error
                .lock()
                .get_or_insert_with(|| format!("blob {}: {error:#}", self.blob.digest.short()));
            io::Error::other(error)
        })
    }
}
