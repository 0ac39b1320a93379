//! Annotations in which a ReplicaSet has the sizes of its Deployment.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::object::Object as _;

/// `spec.replicas` of the Deployment when the ReplicaSet was last scaled.
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// The same plus the surge.
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";

/// Returns the `maxSurge` of the Deployment that controls a ReplicaSet. It is 0 for the strategy `Recreate`.
pub fn max_surge(meta: &ObjectMeta) -> Option<usize> {
    let size = |key| meta.annotation(key)?.parse::<usize>().ok();
    size(MAX_REPLICAS)?.checked_sub(size(DESIRED_REPLICAS)?)
}
