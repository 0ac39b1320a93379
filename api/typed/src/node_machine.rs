//! Annotation of a Node with the machine that runs it. A copy of its disk has the same certificate.

use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use crate::object::Object as _;

/// Annotation with a [`Claim`] as JSON. Agents write it.
pub const ANNOTATION: &str = "orlop.dev/machine";

/// Running host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Boot ID and network namespace. Neither is on the disk.
    pub id: String,
    /// IP address.
    pub address: String,
}

/// Machine that runs the pods of a node, and another one that asks to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Machine that runs the pods.
    pub holder: Machine,
    /// Request of another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub challenge: Option<Challenge>,
}

/// Request to become the holder. It succeeds unless the holder refuses it in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Challenge {
    /// Machine that asks.
    pub machine: Machine,
    /// Number that changes with each request. A refused machine increases it to show that it still runs.
    pub round: u64,
    /// Whether the holder has answered, which proves that both machines run.
    pub is_refused: bool,
}

impl Claim {
    /// Returns the claim on a node. `None` if it has no valid one.
    pub fn of(node: &Node) -> Option<Claim> {
        // Error ignored: the agent replaces an invalid claim.
        serde_json::from_str(node.annotation(ANNOTATION)?).ok()
    }
}
