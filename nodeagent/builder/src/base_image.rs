//! Images that a Dockerfile refers to. Their layers are downloaded and unpacked only when something
//! needs them.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cri::build::BuildPod;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use image_store::{ImageStore, RemoteImage};
use oci::{Descriptor, Digest, ImageName};
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, Semaphore};

use crate::cache::{Kind, Lease, WRITE, key_of};
use crate::error::{BuildError, Cannot, Result};
use crate::events::{Events, StepReport};
use crate::integrity::{self, Cancellable};

/// Maximum number of layers that a build downloads at once.
const PARALLEL_DOWNLOADS: usize = 4;
/// Maximum number of cached layers of images that a build checks at once.
const PARALLEL_CHECKS: usize = 4;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Access of a build to registries.
pub struct Registries {
    store: Arc<ImageStore>,
    pod: Arc<dyn BuildPod>,
    lease: Arc<Lease>,
    events: Events,
    downloads: Semaphore,
    checks: Semaphore,
}

/// What a name was resolved to.
#[derive(Clone, Serialize, Deserialize)]
struct Resolved {
    digest: Digest,
    config: String,
    layers: Vec<Descriptor>,
}

/// Image of `FROM` or `--from`.
pub struct BaseImage {
    registries: Arc<Registries>,
    pub name: String,
    resolved: Resolved,
    pub diff_ids: Vec<Digest>,
    /// Name of the download in the progress output.
    pub step_name: String,
    /// Line of an instruction that needs it.
    line: usize,
    remote: OnceCell<RemoteImage>,
    blobs: Vec<Blob>,
    downloaded: OnceCell<Vec<PathBuf>>,
    unpacked: OnceCell<Vec<PathBuf>>,
}

#[derive(Default)]
struct Blob {
    path: OnceCell<PathBuf>,
    received: AtomicU64,
}

/// Adds to the error about an image that the namespace was searched first, if its name is short.
fn with_namespace_hint(mut error: BuildError, name: &str, namespace: &str) -> BuildError {
    if !oci::name::is_in_cluster(name)
        && let Ok(own) = ImageName::parse_short(name, namespace)
    {
        let separator = if own.digest.is_some() { '@' } else { ':' };
        let wanted = format!("{}{separator}{}", own.repository, own.reference());
        error.0.message += &format!(
            "; namespace {namespace} has no image {wanted} either: `orlop image ls` lists its images"
        );
    }
    error
}

// === impl Registries ===

impl Registries {
    pub fn new(
        store: Arc<ImageStore>,
        pod: Arc<dyn BuildPod>,
        lease: Arc<Lease>,
        events: Events,
    ) -> Self {
        Self {
            store,
            pod,
            lease,
            events,
            downloads: Semaphore::new(PARALLEL_DOWNLOADS),
            checks: Semaphore::new(PARALLEL_CHECKS),
        }
    }

    /// Returns an image. Unless `pull` is set, a short name means the image of the namespace if
    /// there is one, as Docker prefers a local image, and a name outside the cluster keeps the
    /// digest of the last build.
    pub async fn image(
        self: Arc<Self>,
        name: String,
        line: usize,
        pull: bool,
    ) -> Result<BaseImage> {
        let own = if pull {
            Ok(None)
        } else {
            self.store
                .find_in_namespace(self.pod.namespace(), &name)
                .await
        };
        let own = own
            .cannot(format!("resolve image {name}"))
            .map_err(|error| error.at(line))?;
        let name = own.unwrap_or(name);
        let report = self
            .events
            .step(&format!("[internal] load metadata for {name}"));
        let mut resolved = self.resolve(&name, pull, &report).await;
        if !pull {
            resolved =
                resolved.map_err(|error| with_namespace_hint(error, &name, self.pod.namespace()));
        }
        let (resolved, remote) = report.end(resolved).await.map_err(|error| error.at(line))?;
        let diff_ids = builder_core::base_diff_ids(resolved.config.as_bytes());
        let diff_ids = diff_ids.map_err(|error| BuildError::from(error).at(line))?;
        if diff_ids.len() != resolved.layers.len() {
            let message =
                format!("the manifest and the configuration of {name} have different layers");
            return Err(BuildError::new(message).at(line));
        }
        Ok(BaseImage {
            registries: self,
            step_name: format!("FROM {name}"),
            name,
            blobs: diff_ids.iter().map(|_| Blob::default()).collect(),
            resolved,
            diff_ids,
            line,
            remote: OnceCell::new_with(remote),
            downloaded: OnceCell::new(),
            unpacked: OnceCell::new(),
        })
    }

    async fn resolve(
        &self,
        name: &str,
        pull: bool,
        report: &StepReport,
    ) -> Result<(Resolved, Option<RemoteImage>)> {
        let key = key_of(&["image", name]);
        let is_remembered = !oci::name::is_in_cluster(name);
        if is_remembered && !pull {
            let key = key.clone();
            if let Some(resolved) = self
                .lease
                .blocking(move |lease| Ok(lease.record(&key)))
                .await?
            {
                return Ok((resolved, None));
            }
        }
        report.start().await;
        let remote = self
            .remote(name)
            .await
            .cannot(format!("resolve image {name}"))?;
        let config =
            String::from_utf8(remote.config.clone()).cannot(format!("read image {name}"))?;
        let resolved = Resolved {
            digest: remote.digest.clone(),
            config,
            layers: remote.layers.clone(),
        };
        if is_remembered {
            let record = resolved.clone();
            self.lease
                .blocking(move |lease| lease.set_record(&key, &record))
                .await?;
        }
        Ok((resolved, Some(remote)))
    }

    async fn remote(&self, name: &str) -> Result<RemoteImage, image_store::ImageError> {
        self.store
            .resolve(
                self.pod.namespace(),
                name,
                self.pod.pull_credentials(name).await,
            )
            .await
    }
}

// === impl BaseImage ===

impl BaseImage {
    pub fn config(&self) -> &[u8] {
        self.resolved.config.as_bytes()
    }

    pub fn layers(&self) -> &[Descriptor] {
        &self.resolved.layers
    }

    /// Returns the files of the compressed layers, lowest first.
    pub async fn download(&self) -> Result<&[PathBuf]> {
        let download = || async {
            let report = self.registries.events.step(&self.step_name);
            let mut all: FuturesUnordered<_> = (0..self.blobs.len())
                .map(|index| self.blob(index))
                .collect();
            let result = async {
                let names = self
                    .layers()
                    .iter()
                    .map(|layer| layer.digest.hex().to_owned())
                    .collect();
                if self.find_all(Kind::Blob, names).await?.is_none() {
                    report.start().await;
                    let done = async {
                        while all.try_next().await?.is_some() {}
                        Ok::<_, BuildError>(())
                    };
                    tokio::select! {
                        result = done => result?,
                        () = self.report_progress(&report) => {}
                    }
                }
                let mut paths = Vec::new();
                for index in 0..self.blobs.len() {
                    paths.push(self.blob(index).await?);
                }
                Ok(paths)
            };
            report
                .end(result.await)
                .await
                .map_err(|error| error.at(self.line))
        };
        Ok(self.downloaded.get_or_try_init(download).await?)
    }

    /// Returns the directories of the unpacked layers, lowest first.
    pub async fn unpack(&self) -> Result<&[PathBuf]> {
        let unpack = || async {
            // A layer is unpacked onto those below it, so its name covers them.
            let mut key = key_of(&["base"]);
            let name = |diff_id: &Digest| {
                key = key_of(&[key.as_str(), diff_id.as_str()]);
                key.hex()[..32].to_owned()
            };
            let names: Vec<String> = self.diff_ids.iter().map(name).collect();
            let found = futures::future::try_join_all(
                names.iter().cloned().map(|name| self.find_layer(name)),
            );
            if let Some(paths) = found.await?.into_iter().collect() {
                return Ok(paths);
            }
            let report = self
                .registries
                .events
                .step(&format!("[internal] unpack {}", self.name));
            let result = tokio::try_join!(self.download(), self.unpack_layers(names, &report));
            report
                .end(result.map(|(_, paths)| paths))
                .await
                .map_err(|error| error.at(self.line))
        };
        Ok(self.unpacked.get_or_try_init(unpack).await?)
    }

    /// Pins items, and returns them if all exist.
    async fn find_all(&self, kind: Kind, names: Vec<String>) -> Result<Option<Vec<PathBuf>>> {
        let find = move |lease: &Lease| {
            Ok(names
                .iter()
                .map(|name| lease.find(kind, name))
                .collect::<Vec<_>>())
        };
        Ok(self
            .registries
            .lease
            .blocking(find)
            .await?
            .into_iter()
            .collect())
    }

    async fn find(&self, kind: Kind, name: &str) -> Result<Option<PathBuf>> {
        Ok(self
            .find_all(kind, vec![name.to_owned()])
            .await?
            .and_then(|mut paths| paths.pop()))
    }

    async fn find_layer(&self, name: String) -> Result<Option<PathBuf>> {
        // The semaphore is never closed.
        let _slot = self.registries.checks.acquire().await;
        self.registries
            .lease
            .blocking(move |lease| integrity::find_layer(lease, &name))
            .await
    }

    async fn report_progress(&self, report: &StepReport) {
        let total = self
            .layers()
            .iter()
            .fold(0u64, |sum, layer| sum.saturating_add(layer.size));
        loop {
            let received = self
                .blobs
                .iter()
                .map(|blob| blob.received.load(Ordering::Relaxed));
            report.progress(received.fold(0, u64::saturating_add), Some(total));
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    async fn blob(&self, index: usize) -> Result<PathBuf> {
        let blob = &self.blobs[index];
        let layer = &self.layers()[index];
        let lease = &self.registries.lease;
        let get = || async {
            let name = layer.digest.hex().to_owned();
            let _claim = lease.claim(&format!("blob/{name}")).await;
            if let Some(path) = self.find(Kind::Blob, &name).await? {
                return Ok(path);
            }
            let path = lease.temporary();
            self.receive(layer, &path, &blob.received).await?;
            lease
                .blocking(move |lease| lease.insert(Kind::Blob, &name, &path))
                .await
        };
        let path = blob.path.get_or_try_init(get).await?;
        blob.received.store(layer.size, Ordering::Relaxed);
        Ok(path.clone())
    }

    async fn receive(&self, layer: &Descriptor, path: &Path, received: &AtomicU64) -> Result<()> {
        // The semaphore is never closed.
        let _slot = self.registries.downloads.acquire().await;
        let what = format!("download image {}", self.name);
        // The tag may have moved since it was resolved.
        let pinned = format!(
            "{}@{}",
            self.name.split('@').next().unwrap_or_default(),
            self.resolved.digest
        );
        let remote = self
            .remote
            .get_or_try_init(|| self.registries.remote(&pinned))
            .await
            .cannot(&what)?;
        let watch = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                // Error ignored: the file does not exist before the first bytes arrive.
                let bytes = tokio::fs::metadata(path).await.map_or(0, |file| file.len());
                received.store(bytes, Ordering::Relaxed);
            }
        };
        tokio::select! {
            result = remote.download(layer, path) => result.cannot(&what),
            never = watch => never,
        }
    }

    /// Unpacks each layer as soon as it is downloaded.
    async fn unpack_layers(&self, names: Vec<String>, report: &StepReport) -> Result<Vec<PathBuf>> {
        let lease = &self.registries.lease;
        let mut paths: Vec<PathBuf> = Vec::new();
        for (index, name) in names.into_iter().enumerate() {
            let blob = self.blob(index).await?;
            let _claim = lease.claim(&format!("layer/{name}")).await;
            if let Some(path) = self.find_layer(name.clone()).await? {
                paths.push(path);
                continue;
            }
            report.start().await;
            let lower: Vec<PathBuf> = paths.iter().rev().cloned().collect();
            let diff_id = self.diff_ids[index].clone();
            let unpack = move |lease: &Lease| {
                let root = lease.temporary();
                let what = format!("unpack layer {diff_id}");
                fs::create_dir(&root).cannot(WRITE)?;
                fs::set_permissions(&root, fs::Permissions::from_mode(0o755)).cannot(WRITE)?;
                let source = Cancellable(File::open(blob).cannot(&what)?, lease);
                let actual =
                    image_store::unpack::unpack_onto(source, &root, &lower).cannot(&what)?;
                if actual != diff_id.as_str() {
                    return Err(BuildError::new(format!(
                        "cannot {what}: its content has the digest {actual}"
                    )));
                }
                integrity::insert_layer(lease, &name, &root)
            };
            paths.push(lease.blocking(unpack).await?);
        }
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_error_of_a_short_name_mentions_the_namespace() {
        let message = |name| {
            with_namespace_hint(BuildError::new("failed"), name, "team")
                .0
                .message
        };
        assert!(message("base").starts_with("failed; namespace team has no image base:latest"));
        assert_eq!(
            ["ghcr.io/a/base", "cluster.local/team/base"].map(message),
            ["failed"; 2]
        );
    }
}
