//! Readiness of a Compose service by the ports that it exposes, which it may never open.

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use crate::object::Object as _;

/// Annotation of a pod: [`AwaitedPorts`] as JSON. It applies to the first container, if that has no startup probe.
pub const AWAITED_PORTS: &str = "app.orlop.dev/awaited-ports";

/// Ports that a starting container is expected to open.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct AwaitedPorts {
    /// TCP ports.
    pub ports: Vec<u16>,
    /// Time after which the container has started without them.
    pub seconds: i32,
    /// Whether all these ports must be open. Otherwise one port is enough.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
}

impl AwaitedPorts {
    /// Returns the awaited ports of a pod.
    pub fn of(pod: &Pod) -> Option<Self> {
        // Error ignored: the container then starts as it does on a node that does not know the annotation.
        serde_json::from_str(pod.annotation(AWAITED_PORTS)?).ok()
    }
}
