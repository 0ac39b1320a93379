//! Chooses the pod that the record of a failed revision names.

use api_typed::app::WorkloadKind;
use api_typed::object::Object as _;
use api_typed::pod_failure::FailedPod;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::rollout::Progress;
use super::view::View;

/// Returns the pod by which a workload has failed.
pub(super) fn of_workload(view: &View, workload: &Progress) -> Option<FailedPod> {
    if workload.workload.kind != WorkloadKind::Job {
        return FailedPod::among(&workload.readiness.pods, view.now);
    }

    // The readiness of a Job that has ended has no pods.
    let job = view
        .cache
        .named::<Job>(view.app.namespace(), &workload.status.name)?;
    let pods: Vec<&Pod> = view
        .cache
        .owned_by::<Pod>(job.uid())
        .map(AsRef::as_ref)
        .collect();
    FailedPod::among(&pods, view.now)
}

/// Returns the pod whose log most likely explains errors at the gateway: preferably a pod that the
/// revision has changed, and among these a pod that gets the requests.
pub(super) fn of_routes(view: &View, workloads: &[Progress]) -> Option<FailedPod> {
    let running = workloads
        .iter()
        .filter(|workload| !workload.readiness.pods.is_empty());
    let workload =
        running.max_by_key(|progress| (progress.is_changed(), progress.workload.has_route))?;
    FailedPod::among(&workload.readiness.pods, view.now)
}
