//! What the API server records in a CronJob for its controller.

/// Annotation with the time of the last change of `spec.schedule` or `spec.timeZone`, in RFC 3339. Earlier times of the
/// schedule get no Job. Kubernetes does not have it.
pub const SCHEDULE_CHANGED_AT: &str = "orlop.dev/schedule-changed-at";
