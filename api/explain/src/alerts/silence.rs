//! Silences: times in which some root causes send no alert.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use serde::{Deserialize, Serialize};

use crate::ObjectId;

/// Annotation of the Secret [`NAME`](super::NAME) with the list of silences as JSON. Servers of earlier releases would
/// reject an unknown key.
pub const ANNOTATION: &str = "orlop.dev/silences";

/// Time in which the root causes of an object do not fire. One that outlasts it fires then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// Object whose alerts are silenced; `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<ObjectId>,
    /// End of the silence.
    pub until: Timestamp,
}

impl Silence {
    /// Returns the silences of a Secret, including those that have ended.
    ///
    /// # Errors
    /// When the annotation is invalid.
    pub fn list(secret: &Secret) -> serde_json::Result<Vec<Self>> {
        let annotation = secret
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(ANNOTATION));
        annotation.map_or(Ok(Vec::new()), |json| serde_json::from_str(json))
    }

    /// Whether it applies to a root cause in `source`. The silence of a workload does not hide that its node is down.
    pub fn covers(&self, source: &ObjectId, affected: &[ObjectId], now: Timestamp) -> bool {
        let applies = |object: &ObjectId| {
            object == source
                || (object.is::<Namespace>() && object.name == source.namespace)
                || (!source.namespace.is_empty()
                    && object.namespace == source.namespace
                    && affected.contains(object))
        };
        now < self.until && self.object.as_ref().is_none_or(applies)
    }
}
