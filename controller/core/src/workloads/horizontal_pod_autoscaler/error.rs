//! Reasons why an autoscaler cannot read its target or use a metric.

/// Reason why a metric or a scale is missing. The messages appear in conditions and events.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MetricError {
    #[error("no matches for kind {kind:?} in version {api_version:?}")]
    UnknownKind { kind: String, api_version: String },
    #[error("no APIService for {0} is available; install or repair a metrics adapter")]
    NoApiService(&'static str),
    #[error("the selector of the metric is invalid")]
    InvalidSelector,
    #[error("the target has no positive value")]
    InvalidTarget,
    /// The API server has answered with this message.
    #[error("{0}")]
    Read(String),
    #[error("no metrics returned from the metrics API")]
    NoMetrics,
    #[error("the metrics API returned an invalid value")]
    InvalidValue,
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoPodMetrics,
    #[error("the requests of the pods are zero")]
    ZeroRequests,
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    NoPodRequest { resource: String, pod: String },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    NoContainerRequest {
        resource: String,
        container: String,
        pod: String,
    },
    #[error("container {container} not found in Pod {pod}")]
    NoContainer { container: String, pod: String },
}
