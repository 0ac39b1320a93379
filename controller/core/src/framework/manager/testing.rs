//! Access of tests to the cache and the watches of a manager.

use std::sync::Arc;

use client_core::packed_pod::PackedPod;
use client_core::reflector::CacheChange;
use k8s_openapi::api::core::v1::Pod;

use super::{CacheUpdate, ControllerIndex, ControllerManager};
use crate::framework::write::RestMapping;

impl ControllerManager {
    /// Returns the resource with this plural name, and whether all its objects are watched.
    pub(crate) fn watched_kind(&self, plural: &str) -> Option<(RestMapping, bool)> {
        let kind = self
            .watched_kinds()
            .iter()
            .find(|kind| kind.resource().plural == plural)?;
        Some((kind.resource().clone(), kind.selector().is_none()))
    }

    /// Returns the kinds that a controller may read.
    pub(crate) fn kinds_of(&self, index: ControllerIndex) -> Vec<RestMapping> {
        let types = self.controllers[index].readable.types.iter();
        types
            .map(|id| self.watches.get(*id).unwrap().resource().clone())
            .collect()
    }
}

impl CacheUpdate<'_> {
    /// Applies a watch event, with an object in JSON.
    pub(crate) fn apply_document(
        &mut self,
        resource: &RestMapping,
        document: &str,
        is_deleted: bool,
    ) {
        let Some(watched) = self.manager.watches.of_resource(resource) else {
            return;
        };
        let mut kind = watched.kind();
        let mut new = kind.object_type().decode(document).unwrap();
        if !watched.is_watched(kind.entry(Arc::clone(&new)).object()) {
            return;
        }
        // As in production, cached pods do not have all fields.
        if let Some(pod) = new.downcast_ref::<Pod>() {
            kind = kind.packed_if_numerous();
            new = Arc::new(PackedPod::from(pod.clone()));
        }

        let change = if is_deleted {
            CacheChange::Deleted { last: new }
        } else {
            CacheChange::Applied { new, old: None }
        };
        self.apply_any(&kind, change);
    }
}
