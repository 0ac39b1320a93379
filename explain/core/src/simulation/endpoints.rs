//! Counts the ready endpoints of each Service, and remembers the fewest.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::{Object as _, ObjectKey};
use k8s_openapi::api::discovery::v1::EndpointSlice;

/// Label of an EndpointSlice with the name of its Service.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Ready endpoints of all Services.
#[derive(Default)]
pub(crate) struct EndpointCounts {
    /// Whether it is IPv6, and the ready endpoints, by Service and EndpointSlice.
    slices: BTreeMap<ObjectKey, BTreeMap<String, (bool, usize)>>,
    /// Services whose slices have changed since the last sample.
    changed: BTreeSet<ObjectKey>,
    /// First and smallest number of each Service that has changed since [`EndpointCounts::reset`].
    history: BTreeMap<ObjectKey, (usize, usize)>,
}

// === impl EndpointCounts ===

impl EndpointCounts {
    pub(super) fn observe(&mut self, slice: &EndpointSlice, is_deleted: bool) {
        let Some(name) = slice.label(SERVICE_LABEL) else {
            return;
        };
        let service = ObjectKey::new(slice.namespace(), name);
        let before = self.ready(&service);
        self.history
            .entry(service.clone())
            .or_insert((before, before));
        let slices = self.slices.entry(service.clone()).or_default();
        if is_deleted {
            slices.remove(slice.name());
        } else {
            let conditions = slice
                .endpoints
                .iter()
                .flatten()
                .map(|endpoint| endpoint.conditions.as_ref());
            let ready = conditions.filter(|conditions| {
                conditions.and_then(|conditions| conditions.ready) != Some(false)
            });
            slices.insert(
                slice.name().to_owned(),
                (slice.address_type == "IPv6", ready.count()),
            );
        }
        self.changed.insert(service);
    }

    /// Records the present numbers. Call it between reconciles, because one can replace a slice by another.
    pub(super) fn sample(&mut self) {
        for service in std::mem::take(&mut self.changed) {
            let ready = self.ready(&service);
            if let Some((_, fewest)) = self.history.get_mut(&service) {
                *fewest = ready.min(*fewest);
            }
        }
    }

    pub(super) fn reset(&mut self) {
        self.changed.clear();
        self.history.clear();
    }

    /// Iterates over the changed Services, with their ready endpoints: before, fewest, and now.
    pub fn changes(&self) -> impl Iterator<Item = (&ObjectKey, [usize; 3])> {
        self.history
            .iter()
            .map(|(service, (before, fewest))| (service, [*before, *fewest, self.ready(service)]))
    }

    fn ready(&self, service: &ObjectKey) -> usize {
        // A pod with two addresses is in a slice of each family.
        let slices = self
            .slices
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::values);
        let count = |is_ipv6| {
            slices
                .clone()
                .filter(|slice| slice.0 == is_ipv6)
                .map(|slice| slice.1)
                .sum::<usize>()
        };
        count(false).max(count(true))
    }
}
