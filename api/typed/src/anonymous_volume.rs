//! Anonymous volumes of Compose services, which include the `VOLUME` of an image (docs/adr/069-anonymous-volumes.md).

/// Label of the claim with the anonymous volumes of one replica. The value is the name of its workload.
pub const ANONYMOUS_LABEL: &str = "app.orlop.dev/anonymous";
/// Name of that claim's volume in the pod. Each anonymous volume is a `subPath` of it.
pub const ANONYMOUS_VOLUME: &str = "anonymous";
/// Annotation of a workload whose anonymous volumes are meant to be emptied with its pods.
pub const RENEWS_VOLUMES: &str = "app.orlop.dev/renews-volumes";
