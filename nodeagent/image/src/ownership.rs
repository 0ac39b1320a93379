//! Binds the cached images of the cluster to the UID of their namespace, so that a later namespace
//! with the same name, which may belong to another tenant, does not inherit them. Also checks that
//! their tags are current.

use std::sync::Arc;

use futures::future::BoxFuture;
use oci::{Digest, ImageName};
use serde::{Deserialize, Serialize};

use crate::{ImageError, ImageRecord, ImageStore};

/// Namespace from which an image of the cluster was pulled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Name of the namespace.
    pub namespace: String,
    /// Its UID at the time of the pull.
    pub uid: String,
    /// Whether the name is known to have another UID now. The image then only waits for garbage
    /// collection.
    pub is_gone: bool,
}

impl ImageRecord {
    /// Returns whether the image is known to be one of a deleted namespace.
    pub(crate) fn is_orphan(&self) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.is_gone)
    }
}

impl ImageStore {
    /// Returns whether a new container may use the stored image with this id. For an image of the
    /// cluster, it asks a server whether the namespace is still the same. If none answers soon,
    /// what the node last knew decides.
    pub fn is_usable<'a>(&'a self, id: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(record) = self.lock().records.get(id).cloned() else {
                return true;
            };
            let Some((owner, cluster)) = record.owner.as_ref().zip(self.cluster.get()) else {
                return !record.is_orphan();
            };
            // An image that is pulled during the request may be newer than the answer.
            let earlier = self.list();
            match cluster
                .client
                .text_soon(&format!("_namespaces/{}", owner.namespace))
                .await
            {
                Ok(uid) => {
                    hostfs::blocking::run(|| self.mark_orphans(&earlier, &owner.namespace, &uid));
                    uid == owner.uid
                }
                Err(ImageError::Unreachable(_)) => !owner.is_gone,
                Err(error) => {
                    tracing::info!(image = id, %error, "cannot confirm the namespace of a cached image");
                    false
                }
            }
        })
    }

    /// Returns whether a name is a tag of the cluster that now means another image than the one
    /// that the node has pulled.
    pub fn has_tag_moved<'a>(&'a self, reference_text: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let (Ok(name @ ImageName { digest: None, .. }), Ok(Some(record)), Some(cluster)) = (
                reference_text.parse::<ImageName>(),
                self.find(reference_text),
                self.cluster.get(),
            ) else {
                return false;
            };
            let path = format!("{}/manifests/{}", name.path(), name.reference());
            // Without an answer, or without the tag, the node's image is the best there is.
            let manifest = match cluster.client.text_soon(&path).await {
                Ok(manifest) => manifest,
                Err(error) => {
                    tracing::debug!(path, %error, "cannot check a tag; using the node's image");
                    return false;
                }
            };
            let digest = Digest::of(manifest.as_bytes());
            record.owner.is_some()
                && !record
                    .digests
                    .iter()
                    .any(|known| known.ends_with(digest.as_str()))
        })
    }

    /// Marks the `records` that are from an earlier namespace with this name. Blocks.
    fn mark_orphans(&self, records: &[Arc<ImageRecord>], namespace: &str, uid: &str) {
        let is_due =
            |owner: &&Owner| owner.namespace == namespace && owner.uid != uid && !owner.is_gone;
        for (id, owner) in records
            .iter()
            .filter_map(|record| Some((&record.id, record.owner.as_ref().filter(is_due)?)))
        {
            let mut index = self.lock();
            let Some(record) = index.records.get_mut(id) else {
                continue;
            };
            Arc::make_mut(record).owner = Some(Owner {
                is_gone: true,
                ..owner.clone()
            });
            if let Err(error) = self.content.write_record(&self.config.namespace, record) {
                tracing::warn!(image = id, %error, "cannot save that the namespace of an image is gone");
            }
        }
    }
}
