//! Changes of all storage kinds that the scheduler watches, as one stream.

use std::sync::Arc;

use api_typed::object::TypedObject;
use client::{ChangeStream, InformerFactory, ListScope};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use scheduler_core::{StorageChange, StorageObject};

use crate::Error;

/// Changes of the storage objects, starting with the existing ones.
pub(crate) struct StorageChanges {
    claims: ChangeStream<PersistentVolumeClaim>,
    volumes: ChangeStream<PersistentVolume>,
    classes: ChangeStream<StorageClass>,
    drivers: ChangeStream<CSIDriver>,
    csi_nodes: ChangeStream<CSINode>,
    capacities: ChangeStream<CSIStorageCapacity>,
    attachments: ChangeStream<VolumeAttachment>,
}

// === impl StorageChanges ===

impl StorageChanges {
    /// Starts the informers, and waits until they are synced.
    pub(crate) async fn subscribe(informers: &InformerFactory) -> Self {
        async fn synced<K: TypedObject>(informers: &InformerFactory) -> ChangeStream<K> {
            let informer = informers.get::<K>(ListScope::all());
            informer.synced().await;
            informer.subscribe()
        }
        let (claims, volumes, classes, drivers, csi_nodes, capacities, attachments) = tokio::join!(
            synced(informers),
            synced(informers),
            synced(informers),
            synced(informers),
            synced(informers),
            synced(informers),
            synced(informers),
        );
        Self { claims, volumes, classes, drivers, csi_nodes, capacities, attachments }
    }

    /// Returns the next change, if there is one.
    pub(crate) fn try_next(&mut self) -> Option<StorageChange> {
        fn next<K: TypedObject>(
            changes: &mut ChangeStream<K>,
            variant: fn(Arc<K>) -> StorageObject,
        ) -> Option<StorageChange> {
            std::iter::from_fn(|| changes.try_next()).find_map(|change| StorageChange::of(change, variant))
        }
        next(&mut self.volumes, StorageObject::Volume)
            .or_else(|| next(&mut self.claims, StorageObject::Claim))
            .or_else(|| next(&mut self.classes, StorageObject::Class))
            .or_else(|| next(&mut self.drivers, StorageObject::Driver))
            .or_else(|| next(&mut self.csi_nodes, StorageObject::CsiNode))
            .or_else(|| next(&mut self.capacities, StorageObject::Capacity))
            .or_else(|| next(&mut self.attachments, StorageObject::Attachment))
    }

    /// Waits for the next change. Cancelling it loses no change.
    pub(crate) async fn next(&mut self) -> Result<StorageChange, Error> {
        async fn next<K: TypedObject>(
            changes: &mut ChangeStream<K>,
            variant: fn(Arc<K>) -> StorageObject,
        ) -> Option<StorageChange> {
            loop {
                if let Some(change) = StorageChange::of(changes.next().await?, variant) {
                    return Some(change);
                }
            }
        }
        let change = tokio::select! {
            change = next(&mut self.volumes, StorageObject::Volume) => change,
            change = next(&mut self.claims, StorageObject::Claim) => change,
            change = next(&mut self.classes, StorageObject::Class) => change,
            change = next(&mut self.drivers, StorageObject::Driver) => change,
            change = next(&mut self.csi_nodes, StorageObject::CsiNode) => change,
            change = next(&mut self.capacities, StorageObject::Capacity) => change,
            change = next(&mut self.attachments, StorageObject::Attachment) => change,
        };
        change.ok_or(Error::CacheEnded("storage objects"))
    }
}
