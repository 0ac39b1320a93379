//! `/metrics/probes`: number of probes by container, type and result, as in the kubelet.

use std::collections::BTreeMap;

use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Pod;
use metrics::{Labels, Snapshot};
use nodeagent_core::probe_worker::{ProbeResult, ProbeType};

/// Counters by pod uid and labels.
#[derive(Debug, Default)]
pub(crate) struct ProbeMetrics(BTreeMap<String, BTreeMap<Labels, u64>>);

impl ProbeMetrics {
    /// Counts one probe.
    pub(crate) fn count(
        &mut self,
        pod: &Pod,
        container: &str,
        kind: ProbeType,
        result: &ProbeResult,
    ) {
        let result = match result {
            ProbeResult::Success | ProbeResult::Warning(_) => "successful",
            ProbeResult::Failure(_) => "failed",
            ProbeResult::Unknown(_) => "unknown",
        };
        let uid = pod.uid();
        let labels = Labels::new([
            ("container", container),
            ("namespace", pod.namespace()),
            ("pod", pod.name()),
            ("pod_uid", uid),
            ("probe_type", kind.as_str()),
            ("result", result),
        ]);

        let pod_counters = self.0.entry(uid.to_owned()).or_default();
        *pod_counters.entry(labels).or_default() += 1;
    }

    /// Drops the counters of all pods for whose uid `exists` returns false.
    pub(crate) fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.0.retain(|uid, _| exists(uid));
    }

    /// Returns the counters in the Prometheus text format.
    pub(crate) fn render(&self) -> String {
        let series = self
            .0
            .values()
            .flatten()
            .map(|(labels, count)| (labels.clone(), *count as f64));
        let mut snapshot = Snapshot::default();
        snapshot.add("prober_probe_total", "Number of probes", series);
        snapshot.text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_count_as_success() {
        let mut metrics = ProbeMetrics::default();
        for result in [ProbeResult::Success, ProbeResult::Warning(String::new())] {
            metrics.count(&Pod::default(), "web", ProbeType::Liveness, &result);
        }
        assert!(
            metrics
                .render()
                .ends_with("probe_type=\"Liveness\",result=\"successful\"} 2\n")
        );
    }
}
