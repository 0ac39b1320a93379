//! Transfer of listings and files from the client into the cache.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use build_protocol::{Chunk, Event, MAX_NEEDED_DIGESTS};
use oci::Digest;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, mpsc};

use crate::cache::{Kind, Lease, WRITE};
use crate::error::{BuildError, Cannot, Result};
use crate::events::{Events, StepReport};
use crate::integrity;

/// Maximum number of chunks that wait for the disk.
const QUEUED_CHUNKS: usize = 32;
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Requests to the client, and its answers.
pub struct Transfer {
    lease: Arc<Lease>,
    events: Events,
    sender: mpsc::Sender<Chunk>,
    /// Locked during a fetch, so that no content is requested twice.
    receiver: Mutex<mpsc::Receiver<Chunk>>,
    /// Number of contents that were requested, and have not arrived.
    outstanding: AtomicUsize,
}

/// State of one fetch.
struct Download {
    /// Maximum sizes of the contents that have not begun to arrive.
    missing: BTreeMap<Digest, u64>,
    current: Option<PartialFile>,
    bytes: u64,
    max_bytes: u64,
}

struct PartialFile {
    digest: Digest,
    path: PathBuf,
    file: File,
    hash: Sha256,
    bytes_left: u64,
}

fn unrequested() -> BuildError {
    BuildError::new("the client has sent data that was not requested")
}

impl Transfer {
    pub fn new(lease: Arc<Lease>, events: Events) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        Self {
            lease,
            events,
            sender,
            receiver: Mutex::new(receiver),
            outstanding: AtomicUsize::new(0),
        }
    }

    /// Takes a chunk from the client.
    pub async fn deliver(&self, chunk: Chunk) -> Result<()> {
        // Data that was not requested has no reader: it would block the queue, and hide a closed connection.
        if self.outstanding.load(Ordering::Relaxed) == 0 {
            return Err(unrequested());
        }
        self.outstanding
            .fetch_sub(chunk.last.into(), Ordering::Relaxed);
        self.sender.send(chunk).await.map_err(|_| unrequested())
    }

    /// Pins contents, given with their maximum size, and gets those that are missing or damaged. At most `max_bytes` are taken.
    pub async fn fetch(
        &self,
        mut wanted: BTreeMap<Digest, u64>,
        max_bytes: u64,
        report: Option<&StepReport>,
    ) -> Result<()> {
        let mut receiver = self.receiver.lock().await;
        let find = move |lease: &Lease| {
            wanted.retain(|digest, _| !integrity::has_content(lease, digest));
            Ok(wanted)
        };
        let missing = self.lease.blocking(find).await?;
        let digests: Vec<Digest> = missing.keys().cloned().collect();
        let total = missing
            .values()
            .fold(0u64, |sum, size| sum.saturating_add(*size));
        self.outstanding.store(digests.len(), Ordering::Relaxed);
        let request = async {
            for part in digests.chunks(MAX_NEEDED_DIGESTS) {
                self.events.send(Event::Need(part.to_vec())).await;
            }
            Ok(())
        };
        let receive = async {
            let mut download = Download {
                missing,
                current: None,
                bytes: 0,
                max_bytes,
            };
            while !download.missing.is_empty() || download.current.is_some() {
                let mut chunks = Vec::new();
                let next = receiver.recv_many(&mut chunks, QUEUED_CHUNKS);
                tokio::time::timeout(STALL_TIMEOUT, next)
                    .await
                    .cannot("get the context from the client")?;
                download = self
                    .lease
                    .blocking(move |lease| download.write_all(lease, chunks))
                    .await?;
                if let Some(report) = report {
                    report.progress(download.bytes, Some(total));
                }
            }
            Ok(())
        };
        tokio::try_join!(request, receive).map(drop)
    }
}

impl Download {
    fn write_all(mut self, lease: &Lease, chunks: Vec<Chunk>) -> Result<Self> {
        let disk = File::open(&lease.cache.dir).cannot(WRITE)?;
        let bytes = chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum();
        image_store::disk_space::check(&disk, bytes).cannot("store the context")?;
        self.bytes += bytes;
        if self.bytes > self.max_bytes {
            return Err(BuildError::new(
                "the context is too large; exclude files with .dockerignore",
            ));
        }
        chunks
            .into_iter()
            .try_for_each(|chunk| self.write(lease, chunk))?;
        Ok(self)
    }

    fn write(&mut self, lease: &Lease, chunk: Chunk) -> Result<()> {
        let changed = || {
            BuildError::new("a file of the context has changed during the build; start it again")
        };
        let mut partial = match self.current.take() {
            Some(partial) if partial.digest == chunk.digest => partial,
            Some(_) => return Err(unrequested()),
            None => {
                let bytes_left = self.missing.remove(&chunk.digest).ok_or_else(unrequested)?;
                let path = lease.temporary();
                let file = File::create_new(&path).cannot(WRITE)?;
                PartialFile {
                    digest: chunk.digest,
                    path,
                    file,
                    hash: Sha256::new(),
                    bytes_left,
                }
            }
        };
        partial.bytes_left = partial
            .bytes_left
            .checked_sub(chunk.bytes.len() as u64)
            .ok_or_else(changed)?;
        partial.hash.update(&chunk.bytes);
        partial.file.write_all(&chunk.bytes).cannot(WRITE)?;
        if !chunk.last {
            self.current = Some(partial);
            return Ok(());
        }
        if Digest::from_hash(partial.hash.finalize().into()) != partial.digest {
            return Err(changed());
        }
        lease
            .insert(Kind::Context, partial.digest.hex(), &partial.path)
            .map(drop)
    }
}
