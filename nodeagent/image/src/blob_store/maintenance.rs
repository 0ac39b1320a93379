//! Background work of a blob store: it deletes abandoned uploads, and verifies each blob once a day.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use registry_core::node_api::StoredBlob;

use super::{BlobError, BlobStore, age};
use crate::blob_file::CHUNK_BYTES;

/// Interval at which the store looks for work.
const INTERVAL: Duration = Duration::from_secs(600);

/// Interval between verifications of all blobs.
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Rate of the verification. It leaves the disk to the pods.
const VERIFY_BYTES_PER_SECOND: u64 = 16 << 20;

/// File whose modification time is the end of the last verification, so that restarts do not postpone the next.
const VERIFIED_FILE: &str = "verified";

impl BlobStore {
    /// Maintains the store, and never returns. It has no timer until the store is first written to.
    pub fn maintain(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.maintenance_loop())
    }

    async fn maintenance_loop(self: Arc<Self>) {
        if let Ok(false) = self.blocking(|store| Ok(store.dir.exists())).await {
            self.written.notified().await;
        }
        let expiry = async {
            loop {
                if let Err(error) = self.blocking(|store| Ok(store.expire_uploads()?)).await {
                    tracing::warn!(%error, "cannot delete expired uploads");
                }
                tokio::time::sleep(INTERVAL).await;
            }
        };
        let verification = async {
            loop {
                if let Err(error) = self.verify_if_due().await {
                    tracing::warn!(%error, "cannot verify the blobs");
                }
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::join!(expiry, verification);
    }

    async fn verify_if_due(self: &Arc<Self>) -> Result<(), BlobError> {
        let due = self.blocking(|store| {
            let verified = fs::metadata(store.dir.join(VERIFIED_FILE));
            let is_recent = verified.is_ok_and(|metadata| age(&metadata) < VERIFY_INTERVAL);
            if is_recent {
                Ok(None)
            } else {
                store.inventory().map(Some)
            }
        });
        let Some(inventory) = due.await? else {
            return Ok(());
        };
        for blob in inventory.blobs {
            match self.verify_slowly(blob.clone()).await {
                // A corrupt blob was logged and deleted. The API server sees that in the next inventory.
                Ok(()) | Err(BlobError::NotFound) => {}
                Err(error) => {
                    tracing::warn!(namespace = blob.namespace, digest = %blob.digest, %error, "cannot verify a blob");
                }
            }
        }
        self.blocking(|store| {
            Ok(File::create(store.dir.join(VERIFIED_FILE))?.set_modified(SystemTime::now())?)
        })
        .await
    }

    async fn verify_slowly(self: &Arc<Self>, blob: StoredBlob) -> Result<(), BlobError> {
        let mut file = self
            .blocking(move |store| store.open_blob(&blob.namespace, &blob.digest))
            .await?;
        loop {
            file = self
                .blocking(move |_| Ok(file.read_chunk().map(|_| file)?))
                .await?;
            if file.is_at_end() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(
                1000 * CHUNK_BYTES / VERIFY_BYTES_PER_SECOND,
            ))
            .await;
        }
    }
}
