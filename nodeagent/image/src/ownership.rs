//! Binds the cached images of the cluster to the UID of their namespace, so that a later namespace with the same name,
//! which may be that of another tenant, does not inherit them.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::{ImageError, ImageRecord, ImageStore};

/// Namespace from which an image of the cluster was pulled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Name of the namespace.
    pub namespace: String,
    /// Its UID at the time of the pull.
    pub uid: String,
    /// Whether the name is known to have another UID now. The image then only waits for garbage collection.
    pub is_gone: bool,
}

impl ImageRecord {
    /// Returns whether the image is known to be one of a deleted namespace.
    pub(crate) fn is_orphan(&self) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.is_gone)
    }
}

impl ImageStore {
    /// Returns whether a new container may use the stored image with this id. For an image of the cluster, it asks a
    /// server whether the namespace is still the same. If none answers soon, what the node last knew decides.
    pub fn is_usable<'a>(&'a self, id: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(record) = self.lock().records.get(id).cloned() else { return true };
            let Some((owner, cluster)) = record.owner.as_ref().zip(self.cluster.get()) else {
                return !record.is_orphan();
            };
            // An image that is pulled during the request may be newer than the answer.
            let earlier = self.list();
            match cluster.client.namespace_uid_soon(&owner.namespace).await {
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

    /// Marks those of `records` that are from an earlier namespace with this name. Blocks.
    fn mark_orphans(&self, records: &[Arc<ImageRecord>], namespace: &str, uid: &str) {
        let is_due = |owner: &&Owner| owner.namespace == namespace && owner.uid != uid && !owner.is_gone;
        for (id, owner) in records.iter().filter_map(|it| Some((&it.id, it.owner.as_ref().filter(is_due)?))) {
            let mut index = self.lock();
            let Some(record) = index.records.get_mut(id) else { continue };
            Arc::make_mut(record).owner = Some(Owner { is_gone: true, ..owner.clone() });
            if let Err(error) = self.content.write_record(&self.config.namespace, record) {
                tracing::warn!(image = id, %error, "cannot save that the namespace of an image is gone");
            }
        }
    }
}
