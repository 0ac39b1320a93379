//! Runs the rebalancer of `scheduler-core`: passes it the cached objects, and sends its requests.

use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use client::core::clock::MonotonicTime;
use client::core::event_correlator::{EventInfo, EventType};
use client::core::packed_object::PackedObject;
use client::core::packed_pod::PackedPod;
use client::core::writes::{PatchType, Precondition};
use client::event_recorder::EventRecorder;
use client::params::{DeleteOptions, Patch};
use client::{Client, InformerFactory, ListScope, SharedInformer, clock};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use rand::RngCore;
use scheduler_core::rebalancer::{
    POD_METRICS_PATH, PodUpdate, RebalanceAction, Rebalancer, RebalancerInput,
};
use scheduler_core::state_machine::{DEFAULT_SCHEDULER_NAME, Scheduler};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::pod_reference::reference;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Rebalancer with its informers and its requests in flight.
pub(crate) struct Rebalancing {
    rebalancer: Rebalancer,
    client: Client,
    recorder: EventRecorder,
    pods: SharedInformer<PackedPod>,
    replica_sets: SharedInformer<PackedObject<ReplicaSet>>,
    budgets: SharedInformer<PodDisruptionBudget>,
    pod_metrics: JoinSet<Value>,
    writes: JoinSet<()>,
}

// === impl Rebalancing ===

impl Rebalancing {
    /// Creates a rebalancer. It need not wait until the ReplicaSets are listed, because a pod whose
    /// ReplicaSet is unknown is never moved.
    pub(crate) fn new(
        client: Client,
        recorder: EventRecorder,
        informers: &InformerFactory,
    ) -> Self {
        Self {
            rebalancer: Rebalancer::new(DEFAULT_SCHEDULER_NAME),
            client,
            recorder,
            pods: informers.packed_pods(),
            replica_sets: informers.packed(),
            budgets: informers.get(ListScope::all()),
            pod_metrics: JoinSet::new(),
            writes: JoinSet::new(),
        }
    }

    /// Returns when [`Self::poll`] must be called.
    pub(crate) fn poll_timeout(&self) -> MonotonicTime {
        self.rebalancer.poll_timeout()
    }

    /// Runs one step of the rebalancer. Does not wait for requests.
    pub(crate) fn poll(&mut self, scheduler: &mut Scheduler, rng: &mut dyn RngCore) {
        let now = clock::now();

        // Collect the requests that have finished. Writes log their own errors.
        while self.writes.try_join_next().is_some() {}
        if let Some(result) = self.pod_metrics.try_join_next() {
            let list = result.unwrap_or_else(|error| {
                tracing::debug!(%error, "reading the usage of pods was aborted; assuming no data");
                Value::Null
            });
            self.rebalancer.set_pod_usage(&list, now.moment);
        }

        let pods = || self.pods.store().iter_shared().collect::<Vec<_>>();
        let replica_sets: Vec<_> = self.replica_sets.store().iter_shared().collect();
        let budgets: Vec<_> = self.budgets.store().iter_shared().collect();
        let input = RebalancerInput {
            pods: &pods,
            replica_sets: &replica_sets,
            budgets: &budgets,
            now,
        };

        for action in scheduler.poll_rebalancer(&mut self.rebalancer, &input, rng) {
            let client = self.client.clone();
            let recorder = self.recorder.clone();
            match action {
                RebalanceAction::ReadPodUsage => self.pod_metrics.spawn(read_pod_metrics(client)),
                RebalanceAction::Start(update) => self.writes.spawn(update_pod(
                    client,
                    recorder,
                    update,
                    EventType::Normal,
                    "Rebalancing",
                )),
                RebalanceAction::Evict(pod) => self.writes.spawn(evict(client, pod)),
                RebalanceAction::Cancel(update) => self.writes.spawn(update_pod(
                    client,
                    recorder,
                    update,
                    EventType::Warning,
                    "FailedRebalancing",
                )),
            };
        }
    }
}

/// Returns the PodMetricsList of all pods, or `null` after an error.
async fn read_pod_metrics(client: Client) -> Value {
    let request = client.get_path::<Value>(POD_METRICS_PATH);
    let error = match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(list)) => return list,
        Ok(Err(error)) => error.to_string(),
        Err(timeout) => timeout.to_string(),
    };
    tracing::warn!(
        error,
        "cannot read the usage of pods, so none is moved off an overloaded node"
    );
    Value::Null
}

/// Patches the annotation of a pod, and records an event if that succeeds.
async fn update_pod(
    client: Client,
    recorder: EventRecorder,
    update: PodUpdate,
    kind: EventType,
    reason: &str,
) {
    let PodUpdate {
        pod,
        patch,
        message,
    } = update;

    // Annotations can be written through `status`. That avoids the permission to patch pods, which
    // would also allow changing their images.
    let patch = Patch::new(PatchType::Merge, patch).with_subresource("status");
    match client
        .patch::<Pod>(Some(pod.namespace()), pod.name(), &patch)
        .await
    {
        Ok(_) => recorder.record(EventInfo {
            regarding: reference(&pod.key(), pod.uid()),
            kind,
            reason: reason.to_owned(),
            action: "Rebalancing".to_owned(),
            message,
        }),
        // A deleted pod needs no move.
        Err(error) if error.is_not_found() => {}
        Err(error) => tracing::warn!(pod = %pod.key(), %error, "cannot annotate a pod to move"),
    }
}

async fn evict(client: Client, pod: Arc<Pod>) {
    let precondition = Precondition {
        uid: Some(pod.uid().to_owned()),
        resource_version: None,
    };
    let options = DeleteOptions {
        precondition,
        ..DeleteOptions::default()
    };

    // The rebalancer repeats the eviction, and records an event if it never succeeds.
    if let Err(error) = client.evict(&pod.key(), &options).await {
        tracing::debug!(pod = %pod.key(), %error, "cannot evict a pod to move");
    }
}
