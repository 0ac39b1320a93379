//! Images that a node pulls for the successor of a pod, while that pod still runs (ADR 098).
//!
//! The App controller writes the request into the annotation [`NEXT_IMAGES`] of the pod. The node
//! pulls with the credentials of that pod, and answers with the pod condition [`CONDITION`].

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod, PodCondition};
use serde::{Deserialize, Serialize};

use crate::condition::HasConditions as _;
use crate::object::Object as _;

/// Annotation of a pod with [`NextImages`] as JSON.
pub const NEXT_IMAGES: &str = "orlop.dev/next-images";
/// Type of the pod condition with the result of the pulls.
pub const CONDITION: &str = "orlop.dev/NextImagesPulled";
/// Item of `status.declaredFeatures` of a node that answers requests.
pub const NODE_FEATURE: &str = "OrlopNextImages";

/// Request to pull images.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct NextImages {
    /// Revision of the App that needs the images.
    pub revision: i64,
    /// Names of the images.
    pub images: BTreeSet<String>,
}

/// Answer of a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PullResult {
    /// The node has all images.
    Pulled,
    /// A pull failed with this message. The node tries again.
    Failed(String),
}

/// Returns whether a node answers requests. Other kubelets and earlier agents do not.
pub fn is_supported(node: &Node) -> bool {
    let features = node
        .status
        .iter()
        .flat_map(|status| &status.declared_features);
    features.flatten().any(|feature| feature == NODE_FEATURE)
}

impl NextImages {
    /// Returns the request at a pod.
    pub fn of(pod: &Pod) -> Option<Self> {
        // Error ignored: another text requests nothing, and the controller replaces it.
        serde_json::from_str(pod.annotation(NEXT_IMAGES)?).ok()
    }

    /// Returns the condition that answers this request.
    pub fn condition(&self, result: &PullResult) -> PodCondition {
        let (status, message) = match result {
            PullResult::Pulled => ("True", "the node has the images"),
            PullResult::Failed(message) => ("False", message.as_str()),
        };
        PodCondition {
            type_: CONDITION.to_owned(),
            status: status.to_owned(),
            reason: Some(self.reason()),
            message: Some(message.to_owned()),
            ..PodCondition::default()
        }
    }

    /// Returns the answer to this request, if the pod has it.
    pub fn result(&self, pod: &Pod) -> Option<PullResult> {
        let condition = pod.condition(CONDITION)?;
        if condition.reason != Some(self.reason()) {
            None
        } else if condition.status == "True" {
            Some(PullResult::Pulled)
        } else {
            Some(PullResult::Failed(
                condition.message.clone().unwrap_or_default(),
            ))
        }
    }

    fn reason(&self) -> String {
        format!("Revision{}", self.revision)
    }
}
