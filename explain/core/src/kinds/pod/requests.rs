//! Ready pods that respond with errors: their logs, and what they connect to.

use explain_types::{Finding, Verdict};
use k8s_openapi::api::core::v1::Pod;

use super::subject::Subject;
use super::{dependencies, hints, log};
use crate::context::Context;

/// Maximum number of containers whose logs are read. A proxy often shares its pod with the application.
pub(super) const MAX_CONTAINERS: usize = 3;

/// Adds the logs of a pod to the finding that it responds with errors, and its broken dependencies as causes.
pub fn follow_errors(cx: &Context<'_>, pod: &Pod, mut finding: Finding) -> Finding {
    let Some(spec) = &pod.spec else {
        return finding;
    };
    let subject = Subject::new(cx, pod, spec);
    let containers = subject.containers();

    for container in containers
        .iter()
        .filter(|container| !container.is_init)
        .take(MAX_CONTAINERS)
    {
        let lines = log::read(container, false);
        finding.evidence.extend(log::evidence(&lines));
        finding.fixes.extend(hints::advice(&log::errors(&lines)));

        // Also without a connection error in the log: alerts have no logs, and should find the same root cause.
        let problems = dependencies::problems(container, &lines);
        finding = finding.because(
            problems
                .into_iter()
                .filter(|problem| problem.verdict == Verdict::Broken),
        );
    }
    finding
}
