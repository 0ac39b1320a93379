//! Deployments that are scaled to zero because they are idle (docs/adr/058-scale-to-zero.md).

pub use api::component::idle::{InvalidIdleAfter, SCALED_TO_ZERO, ScaledToZero, parse_idle_after};
use k8s_openapi::api::apps::v1::Deployment;

use crate::object::Object as _;

/// Returns the record of a Deployment that is scaled to zero because it is idle.
pub fn scaled_to_zero(deployment: &Deployment) -> Option<ScaledToZero> {
    ScaledToZero::of(
        deployment.spec.replicas.map(i64::from),
        deployment.annotation(SCALED_TO_ZERO),
    )
}

/// Returns whether a Deployment is scaled to zero because it is idle. All pods of its current template were available
/// before: a change of the template scales it up in the same write.
pub fn is_scaled_to_zero(deployment: &Deployment) -> bool {
    scaled_to_zero(deployment).is_some()
}
