//! Runs the pods from the disk cache while no API server is available, and keeps their saved
//! endpoints up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_typed::object::Object as _;
use api_typed::storage;
use client::{ListScope, SharedInformer};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent_core::offline::{self, LocalPod, SavedPodPlan};
use nodeagent_core::pod;

use super::PodManager;
use crate::context::retry_until_listed;

/// Interval at which the saved endpoints are compared with the pods.
const ENDPOINTS_INTERVAL: Duration = Duration::from_millis(250);

impl PodManager {
    /// Starts workers for the saved pods that may run without a server. Returns their uids.
    pub(super) async fn run_saved_pods(&self, pods: &SharedInformer<Pod>) -> BTreeSet<String> {
        let sandboxes = retry_until_listed(|| self.node.runtime.list_sandboxes()).await;
        let mut uids = BTreeSet::new();
        let saved = pods.store().iter_shared().collect::<Vec<_>>();
        for pod in saved {
            let plan = offline::plan_saved_pod(&pod, &sandboxes, &self.saved_volumes(&pod).await);
            // A server may have answered meanwhile. Its pods then replace the saved pods.
            if !pods.is_restored() {
                break;
            }

            let uid = pod.uid().to_owned();
            let has_worker = self.workers().contains_key(&uid);
            match plan {
                SavedPodPlan::Run if !has_worker => {
                    self.start_worker(pod, &uid, None);
                    uids.insert(uid);
                }
                SavedPodPlan::Run | SavedPodPlan::Ignore => {}
                SavedPodPlan::Wait(reason) => {
                    tracing::warn!(
                        pod = pod::full_name(&pod),
                        "the pod waits for an API server: {reason}"
                    );
                }
            }
        }

        tracing::warn!(
            pods = uids.len(),
            "running pods from the disk cache until an API server is available"
        );
        uids
    }

    /// Returns the saved volumes of a pod, by the names of their claims.
    async fn saved_volumes(&self, pod: &Pod) -> BTreeMap<String, PersistentVolume> {
        let saved = &self.node.objects.saved;
        let mut volumes = BTreeMap::new();
        let names: Vec<String> = storage::pod_claims(pod)
            .map(|claim| claim.name.into_owned())
            .collect();
        for name in names {
            let claim = saved
                .saved::<PersistentVolumeClaim>(pod, Some(pod.namespace()), &name)
                .await;
            if let Some(volume) = claim.and_then(|claim| claim.spec?.volume_name)
                && let Some(volume) = saved.saved(pod, None, &volume).await
            {
                volumes.insert(name, volume);
            }
        }
        volumes
    }

    /// Does the work of the EndpointSlice controller for this node's pods, until a server is
    /// available. Proxy, DNS and gateway get the result from the informer that they share with the
    /// node agent.
    pub(super) async fn amend_saved_endpoints(&self, pods: &SharedInformer<Pod>) {
        let slices = self.node.informers.get::<EndpointSlice>(ListScope::all());
        let services = self.node.informers.get::<Service>(ListScope::all());
        slices.synced().await;
        services.synced().await;

        let mut applied = None;
        while pods.is_restored() || slices.is_restored() {
            let local = self.local_pods().await;
            if applied.as_ref() != Some(&local) {
                let store = slices.store();
                let services = services.store();
                let amended = store.iter().filter_map(|slice| {
                    let name = slice
                        .label("kubernetes.io/service-name")
                        .unwrap_or_default();
                    let service = services.get_by_name(slice.namespace(), name);
                    offline::with_local_endpoints(
                        slice,
                        service,
                        &self.node.config.node_name,
                        &local,
                    )
                });
                slices.amend_restored(amended.collect());
                applied = Some(local);
            }
            tokio::time::sleep(ENDPOINTS_INTERVAL).await;
        }
    }

    /// Returns the pods that run, by uid.
    async fn local_pods(&self) -> BTreeMap<String, LocalPod> {
        let sandboxes = retry_until_listed(|| self.node.runtime.list_sandboxes()).await;
        let workers = self.workers().clone();

        let mut local_pods = BTreeMap::new();
        for sandbox in sandboxes {
            if sandbox.ready && !workers.contains_key(&sandbox.pod_uid) {
                local_pods.insert(sandbox.pod_uid, LocalPod::Unknown);
            }
        }
        for (uid, handle) in &workers {
            if let Some(local_pod) = handle.state_machine().local_pod() {
                local_pods.insert(uid.clone(), local_pod);
            }
        }
        local_pods
    }
}
