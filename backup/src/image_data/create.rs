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
use tracing::{debug, error_span};

use crate::registry::Registry;
use crate::repository::{Archived, Repository};

/// Maximum number of attempts for an image. A node deletes a corrupt copy of a blob when it is
/// read, so the next attempt receives another copy.
const MAX_ATTEMPTS: usize = 3;
/// Number of added bytes after which the index is read again, so that layers that images share are
/// stored once.
const RELOAD_BYTES: u64 = 16 << 20;

/// Downloads a blob when it is first read.
struct BlobReader {
    registry: Arc<dyn Registry>,
    blob: Descriptor,
    download: Option<Box<dyn Read + Send>>,
    /// First error of all blobs of the attempt. rustic_core only logs it.
    error: Arc<Mutex<Option<String>>>,
}

/// Result of all attempts to copy an image to the repository.
enum CopyOutcome {
    /// The snapshot with this root tree contains all blobs.
    Complete { tree: String },
    /// The registry did not send all blobs.
    Incomplete { reason: String },
}

/// Backs up an image, adds it to `manifest`, and returns a line for the user.
///
/// If the image cannot be read, the manifest records the failure and refers to its data in the
/// `earlier` backups.
pub(crate) fn back_up(
    registry: &Arc<dyn Registry>,
    repository: &mut Repository,
    image: &Selected,
    time: Timestamp,
    manifest: &mut Manifest,
    earlier: &[&Manifest],
) -> Result<String> {
    let name = image.name.path();
    let _span = error_span!("backup", image = %name).entered();
    let mut attempts = Vec::new();
    let outcome = copy_image(registry, repository, image, time, &mut attempts)?;
    let added = attempts.iter().map(Archived::added_bytes).sum();

    let line = match outcome {
        CopyOutcome::Complete { tree } => {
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
        CopyOutcome::Incomplete { reason } => {
            manifest.add_image_failure(&name, &reason, earlier);
            format!("cannot back up image {name}: {reason}")
        }
    };

    let used_tree = manifest.images.get(&name).map(|data| data.tree.as_str());
    repository.delete_attempts(&attempts, used_tree.as_slice())?;
    if added >= RELOAD_BYTES {
        repository.reload()?;
    }
    Ok(line)
}

/// Copies an image to the repository, and adds each snapshot to `attempts`. An attempt reads only
/// the blobs that the previous attempt lacks.
fn copy_image(
    registry: &Arc<dyn Registry>,
    repository: &mut Repository,
    image: &Selected,
    time: Timestamp,
    attempts: &mut Vec<Archived>,
) -> Result<CopyOutcome> {
    let first_error = Arc::new(Mutex::new(None));
    for attempt in 1..=MAX_ATTEMPTS {
        *first_error.lock() = None;
        let registry = registry.clone();
        let error = first_error.clone();
        let archived = repository.write_image(image, time, move |blob| {
            Box::new(BlobReader {
                registry: registry.clone(),
                blob,
                download: None,
                error: error.clone(),
            })
        })?;

        let is_complete = archived.is_complete;
        let tree = archived.tree();
        attempts.push(archived);
        if is_complete {
            return Ok(CopyOutcome::Complete { tree });
        }
        debug!(attempt, error = ?first_error.lock(), "cannot read all blobs of the image");
        repository.reload()?;
    }

    let error = first_error.lock().take();
    let reason = error.unwrap_or_else(|| "a blob was not stored".to_owned());
    Ok(CopyOutcome::Incomplete { reason })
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
