//! Blocking access to the images of a cluster, through the distribution API.

use std::io::{self, Read, Write};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use client::{Client, unless_missing};
use futures::StreamExt as _;
use image_repository::{Document, verified};
use oci::{Descriptor, Digest, ImageName, Reference};
use registry_core::image::{ImageStatus, ManifestEntry};
use registry_core::{API_VERSION, Image};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use crate::chunk_reader::read_chunks;
use crate::cluster::Cluster;

/// Maximum number of downloads at the same time. rustic_core reads one file for each CPU.
const PARALLEL_DOWNLOADS: usize = 4;
/// Number of chunks that wait between the network and the repository of the backups.
const QUEUED_CHUNKS: usize = 4;

/// Callback that writes the content of a blob to the output that it receives.
pub(crate) type WriteContent<'a> = &'a dyn Fn(&mut dyn Write) -> Result<()>;

/// One repository of a registry.
pub(crate) trait Registry: Send + Sync {
    /// Returns the tags, manifests and blobs of the repository. They are empty if its Image does
    /// not exist.
    fn status(&self) -> Result<ImageStatus>;

    /// Returns whether a node has a copy of a blob.
    fn has_blob(&self, digest: &Digest) -> Result<bool>;

    /// Starts a download. The reader fails before the end unless the content matches the size and
    /// digest of `blob`.
    fn download(&self, blob: &Descriptor) -> Result<Box<dyn Read + Send>>;

    /// Uploads a blob.
    fn upload(&self, blob: &Descriptor, write_content: WriteContent) -> Result<()>;

    /// Pushes the manifest in `bytes`. `entry` is the backup's record of that manifest, and
    /// supplies its media type and the time of its original push.
    fn put_manifest(
        &self,
        reference: &Reference,
        entry: &ManifestEntry,
        bytes: Bytes,
    ) -> Result<()>;
}

/// Repository in the registry of a cluster.
#[derive(Clone)]
pub(crate) struct ClusterRegistry {
    client: Client,
    runtime: Handle,
    name: ImageName,
    downloads: Arc<Semaphore>,
}

/// Sends a blob to the thread that uploads it.
struct Upload {
    sender: mpsc::Sender<Bytes>,
}

// === impl ClusterRegistry ===

impl ClusterRegistry {
    pub fn new(cluster: &Cluster, name: &ImageName) -> Self {
        let downloads = Arc::new(Semaphore::new(PARALLEL_DOWNLOADS));
        Self {
            client: cluster.client.clone(),
            runtime: cluster.runtime.clone(),
            name: name.clone(),
            downloads,
        }
    }

    fn repository(&self) -> image_repository::Repository {
        image_repository::Repository::in_cluster(&self.client, &self.name)
    }

    /// Downloads a blob into `sender`. Fails if the content does not match its digest.
    async fn download_to_channel(
        &self,
        blob: &Descriptor,
        sender: &mpsc::Sender<Result<Bytes>>,
    ) -> Result<()> {
        let _permit = self.downloads.acquire().await?;
        let mut chunks = verified(self.repository().blob(&blob.digest).await?, blob);
        while let Some(chunk) = chunks.next().await.transpose()? {
            // Skip empty chunks, because the reader takes an empty chunk for the end of the blob.
            if !chunk.is_empty() {
                sender.send(Ok(chunk)).await?;
            }
        }
        Ok(())
    }

    /// Uploads the chunks from `receiver` as one blob.
    async fn upload_from_channel(
        &self,
        blob: &Descriptor,
        mut receiver: mpsc::Receiver<Bytes>,
    ) -> Result<()> {
        let repository = self.repository();
        let location = repository
            .start_upload(&blob.digest, None)
            .await?
            .context("no upload was started")?;
        let chunks = futures::stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok);
        repository
            .upload(location, blob, verified(chunks.boxed(), blob))
            .await
    }
}

impl Registry for ClusterRegistry {
    fn status(&self) -> Result<ImageStatus> {
        let namespace = &self.name.namespace;
        let name = self.name.object_name();
        let path = format!("/apis/{API_VERSION}/namespaces/{namespace}/images/{name}");
        let image = unless_missing(self.runtime.block_on(self.client.get_path::<Image>(&path)))?;
        Ok(image.map(|image| image.status).unwrap_or_default())
    }

    fn has_blob(&self, digest: &Digest) -> Result<bool> {
        self.runtime.block_on(self.repository().has_blob(digest))
    }

    fn download(&self, blob: &Descriptor) -> Result<Box<dyn Read + Send>> {
        let (sender, mut chunks) = mpsc::channel::<Result<Bytes>>(QUEUED_CHUNKS);
        let registry = self.clone();
        let blob = blob.clone();

        // The reader must be `Send`, but the client's streams are not, so a thread owns the stream.
        std::thread::Builder::new().spawn(move || {
            let result = registry
                .runtime
                .block_on(registry.download_to_channel(&blob, &sender));
            // Without a reader, nobody needs the result.
            let _ = sender.blocking_send(result.map(|()| Bytes::new()));
        })?;

        // The end is an empty chunk, which is sent only after the content was verified.
        Ok(read_chunks(Box::new(move || {
            let chunk = chunks
                .blocking_recv()
                .unwrap_or_else(|| Err(anyhow!("the download has stopped")));
            chunk.map_err(|error| io::Error::other(format!("{error:#}")))
        })))
    }

    fn upload(&self, blob: &Descriptor, write_content: WriteContent) -> Result<()> {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        std::thread::scope(|scope| {
            // `write_content` may block on the runtime, which is not allowed within a future. So it
            // runs on this thread, and the upload runs on another thread.
            let upload = || {
                self.runtime
                    .block_on(self.upload_from_channel(blob, receiver))
            };
            let thread = std::thread::Builder::new().spawn_scoped(scope, upload)?;

            let mut output = Upload { sender };
            let written = write_content(&mut output);
            let upload_ended_first = output.sender.is_closed();
            drop(output);

            // If the upload ended first, a failed write is only a consequence of the upload's
            // result.
            let uploaded = thread
                .join()
                .map_err(|_| anyhow!("the upload has stopped"))?;
            if !upload_ended_first {
                written?;
            }
            uploaded
        })
    }

    fn put_manifest(
        &self,
        reference: &Reference,
        entry: &ManifestEntry,
        bytes: Bytes,
    ) -> Result<()> {
        let document = Document::parse(bytes, Some(&entry.media_type))?;
        self.runtime.block_on(self.repository().restore_manifest(
            reference,
            &document,
            entry.push_time,
        ))
    }
}

// === impl Upload ===

impl Write for Upload {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.sender
            .blocking_send(Bytes::copy_from_slice(data))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
