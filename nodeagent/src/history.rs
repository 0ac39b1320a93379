//! Feeds the history of the node, and answers the queries of servers.

use std::time::{Duration, Instant};

use api::history::Query;
use api_typed::observation::NodeStorage;
use hostfs::blocking::may_block;
use nodeagent_core::eviction::Observation;
use nodeagent_core::history::{Instance, Recorder, Sample};
use nodeagent_core::pod;
use nodeagent_core::stats::StatsSample;
use parking_lot::Mutex;

use crate::context::KubeletContext;
use crate::pod_worker::PodHandle;

/// Maximum time for which the gateway delays a sample.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// History of the node, with its clock.
pub(crate) struct NodeHistory {
    recorder: Mutex<Recorder>,
    started: Instant,
}

impl NodeHistory {
    pub(crate) fn new() -> Self {
        Self {
            recorder: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Records a sample if one is due. It consists of `stats`, the usage of the disk and the
    /// volumes, and the metrics of the gateway.
    pub(crate) async fn record(
        &self,
        node: &KubeletContext,
        pods: Vec<PodHandle>,
        stats: StatsSample,
    ) {
        let now = self.started.elapsed();
        if !self.recorder.lock().is_due(now) {
            return;
        }

        let instances = pods.iter().flat_map(instances).collect();
        // The socket of the gateway is in the data directory, whose disk can stall.
        let metrics = may_block((node.config.gateway_metrics)(node.config.data_dir.clone()));
        let gateway = tokio::time::timeout(GATEWAY_TIMEOUT, metrics)
            .await
            .inspect_err(|error| tracing::debug!(%error, "omitting the gateway from a sample"))
            .ok();
        let volumes = node.volumes.claim_usage();
        let disk = node.volumes.local_disk.last_measured();

        let sample = Sample {
            node: node.config.node_name.clone(),
            stats,
            instances,
            disk,
            volumes,
            gateway,
        };
        self.recorder.lock().record(now, &sample);
    }

    /// Returns a report in which only the shortages are set: the disk and the claims that are about
    /// to be full. `reserve` is the part of the disk that must stay free.
    pub(crate) fn storage_report(
        &self,
        node: &KubeletContext,
        disk: Observation,
        reserve: u64,
    ) -> NodeStorage {
        let volumes = node.volumes.claim_usage();
        self.recorder
            .lock()
            .shortages(self.started.elapsed(), disk, reserve, &volumes)
    }

    /// Returns the report for the query string of a request as JSON, or `None` if the query is
    /// invalid.
    pub(crate) fn report(&self, query: &str) -> Option<String> {
        let json = api::url_encoding::decode_segment(query)?;
        let query: Query = serde_json::from_str(&json)
            .inspect_err(|error| tracing::debug!(%error, "refusing an invalid history query"))
            .ok()?;

        let report = self.recorder.lock().query(self.started.elapsed(), &query);
        serde_json::to_string(&report).ok()
    }
}

/// Returns the latest instance of each container of a pod.
fn instances(handle: &PodHandle) -> Vec<Instance> {
    let machine = handle.state_machine();
    let pod = machine.pod();
    pod::all_containers(pod)
        .filter_map(|container| {
            let (current, previous) = machine.container_instances(&container.name)?;
            let status = current.or(previous)?;
            let container = container.name.clone();
            let id = status.id.clone();
            Some(Instance {
                pod: pod.clone(),
                container,
                id,
                attempt: status.attempt,
            })
        })
        .collect()
}
