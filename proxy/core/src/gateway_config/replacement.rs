//! Finds the Services whose requests wait for the next pod when they have no endpoint
//! (docs/adr/058-scale-to-zero.md).
//!
//! An App is a resource that holds all objects of one revision of an application
//! (docs/adr/055-apps.md). All Services of Apps qualify. The gateway knows them before any pod is
//! deleted, so it can hold even the first request that arrives after the deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::app::APP_LABEL;
use api_typed::endpoints::STOPPED_LABEL;
use api_typed::object::Object as _;
use client_core::reflector::CacheChange;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::services::backends::{is_ready, is_terminating};

/// Services of Apps that have a selector, by `NAMESPACE/NAME`.
#[derive(Default)]
pub(super) struct AppServices(BTreeMap<String, AppService>);

#[derive(Default)]
struct AppService {
    /// UIDs of the most recent non-empty set of ready pods.
    ready_pods: BTreeSet<String>,
    /// Whether the Service was deleted. Its requests keep waiting until their route changes too.
    is_deleted: bool,
}

// === impl AppServices ===

impl AppServices {
    /// Applies a change of a Service. Returns whether the configuration must be computed again.
    pub(super) fn apply(&mut self, change: &CacheChange<Service>) -> bool {
        match change {
            CacheChange::Applied { new, .. }
                if new.label(APP_LABEL).is_some() && has_selector(new) =>
            {
                let service = self.0.entry(new.key().to_string()).or_default();
                service.is_deleted = false;
                true
            }
            CacheChange::Applied { new, .. } => self.0.remove(&new.key().to_string()).is_some(),
            CacheChange::Deleted { last } => {
                let Some(service) = self.0.get_mut(&last.key().to_string()) else {
                    return false;
                };
                service.is_deleted = true;
                true
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => false,
        }
    }

    /// Forgets the deleted Services that are no longer in `routed`, and records the ready pods of
    /// the Services in `routed`. Returns those whose requests are held while there is no endpoint.
    pub(super) fn refresh_services_awaiting_pod(
        &mut self,
        routed: &BTreeSet<Arc<str>>,
        slices_of: &dyn Fn(&str) -> Vec<Arc<EndpointSlice>>,
    ) -> BTreeSet<String> {
        self.0
            .retain(|name, service| !service.is_deleted || routed.contains(name.as_str()));

        let mut awaiting_pod = BTreeSet::new();
        for (name, service) in &mut self.0 {
            if !routed.contains(name.as_str()) {
                continue;
            }
            let expects_pod = service.observe_endpoints(&slices_of(name.as_str()));
            if expects_pod {
                awaiting_pod.insert(name.clone());
            }
        }
        awaiting_pod
    }
}

// === impl AppService ===

impl AppService {
    /// Records the ready pods, and returns whether it is worth waiting for a pod. It is not if the
    /// last ready pods became unready, or if the workloads are scaled to 0.
    fn observe_endpoints(&mut self, slices: &[Arc<EndpointSlice>]) -> bool {
        let endpoints = slices
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten());
        let mut ready_pods = BTreeSet::new();
        let mut has_failed_pod = false;
        for endpoint in endpoints.filter(|endpoint| !is_terminating(endpoint)) {
            let Some(uid) = pod_uid(endpoint) else {
                continue;
            };
            if is_ready(endpoint) {
                ready_pods.insert(uid.clone());
            } else if self.ready_pods.contains(uid) {
                has_failed_pod = true;
            }
        }

        if !ready_pods.is_empty() {
            self.ready_pods = ready_pods;
        } else if has_failed_pod {
            return false;
        }
        slices
            .iter()
            .all(|slice| slice.label(STOPPED_LABEL).is_none())
    }
}

/// Returns the slices without the pods that are being stopped. A request waits for the next pod
/// instead.
pub(super) fn without_terminating(mut slices: Vec<Arc<EndpointSlice>>) -> Vec<Arc<EndpointSlice>> {
    for slice in &mut slices {
        if let Some(endpoints) = &mut Arc::make_mut(slice).endpoints {
            endpoints.retain(|endpoint| !is_terminating(endpoint));
        }
    }
    slices
}

fn has_selector(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.selector.is_some())
}

fn pod_uid(endpoint: &Endpoint) -> Option<&String> {
    endpoint.target_ref.as_ref()?.uid.as_ref()
}
