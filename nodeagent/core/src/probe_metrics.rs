//! `/metrics/probes`: number of probes by container, type and result, as in the kubelet.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;

use crate::pod;
use crate::probe_worker::{ProbeResult, ProbeType};

/// Counters by pod uid and labels.
#[derive(Debug, Default)]
pub struct ProbeMetrics(BTreeMap<String, BTreeMap<String, u64>>);

impl ProbeMetrics {
    /// Counts one probe.
    pub fn count(&mut self, pod: &Pod, container: &str, kind: ProbeType, result: &ProbeResult) {
        let result = match result {
            ProbeResult::Success | ProbeResult::Warning(_) => "successful",
            ProbeResult::Failure(_) => "failed",
            ProbeResult::Unknown(_) => "unknown",
        };
        let (namespace, name, uid, kind) =
            (pod::namespace(pod), pod::name(pod), pod::uid(pod), kind.as_str());
        let labels = format!(
            "container={container:?},namespace={namespace:?},pod={name:?},pod_uid={uid:?},\
             probe_type={kind:?},result={result:?}"
        );
        *self.0.entry(uid.to_owned()).or_default().entry(labels).or_default() += 1;
    }

    /// Drops the counters of all pods for whose uid `exists` returns false.
    pub fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.0.retain(|uid, _| exists(uid));
    }

    /// Returns the counters in the Prometheus text format.
    pub fn render(&self) -> String {
        let mut out =
            "# HELP prober_probe_total Number of probes\n# TYPE prober_probe_total counter\n".to_owned();
        out.extend(
            self.0
                .values()
                .flatten()
                .map(|(labels, count)| format!("prober_probe_total{{{labels}}} {count}\n")),
        );
        out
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
        assert!(metrics.render().ends_with("probe_type=\"Liveness\",result=\"successful\"} 2\n"));
    }
}
