//! Scenario and result: `spec` and `status` of a `Plan` in the API group `orlop.dev`.

mod render;

use serde::{Deserialize, Serialize};

pub use self::render::render;
use crate::finding::Verdict;
use crate::fix::WriteRequest;
use crate::object_id::ObjectId;
use crate::permission::Permission;
use crate::replica::Replica;

/// Path to which a `Plan` is posted.
pub const PATH: &str = "/apis/orlop.dev/v1/plans";

/// What to simulate. At most one field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlanSpec {
    /// Requests to make, in order.
    pub writes: Vec<WriteRequest>,
    /// Name of a node to cordon and drain.
    pub drain: String,
    /// Name of a node that fails without notice.
    pub lose: String,
}

/// Server that counts towards the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// Name of the server, and of the node on its host.
    pub name: String,
    /// Whether it works now.
    pub is_reachable: bool,
}

/// What would happen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// `Broken` if there are problems, otherwise `Unknown` if the report is incomplete, otherwise `Healthy`.
    pub verdict: Verdict,
    /// Harm that the scenario does, one line each.
    pub problems: Vec<String>,
    /// Why the report is incomplete, as the end of a sentence with "because"; empty if it is complete.
    pub incomplete: String,
    /// Permissions that a complete report needs.
    pub missing_permissions: Vec<Permission>,
    /// Result of each write.
    pub changes: Vec<ObjectChange>,
    /// Workloads whose pods change.
    pub workloads: Vec<WorkloadEffect>,
    /// Services whose number of ready endpoints changes.
    pub services: Vec<ServiceEffect>,
    /// Claims whose volumes no other ready node can use.
    pub stranded_volumes: Vec<ObjectId>,
    /// Volumes that move from a lost node to their replicas. The client adds their lag, which a simulation does not know.
    pub failovers: Vec<Replica>,
    /// Claims whose replicas are on the node.
    pub lost_replicas: Vec<ObjectId>,
    /// State of the servers without the node, if one runs on its host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<Quorum>,
    /// What the simulation takes for granted, one line each.
    pub assumptions: Vec<String>,
    /// Number of items that were left out of the lists.
    pub omitted: usize,
}

/// Result of a write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectChange {
    /// Object that is written.
    pub object: ObjectId,
    /// What happens to it.
    pub action: Action,
    /// Changed fields, one line each: `spec.replicas: 4 -> 3`. The values of a Secret are omitted.
    pub fields: Vec<String>,
}

/// What a write does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The object is created.
    Created,
    /// The object is changed.
    Configured,
    /// The object is deleted.
    Deleted,
    /// The object stays as it is.
    #[default]
    Unchanged,
    /// The API server refuses the write. The reason is among the problems.
    Refused,
}

/// What happens to the pods of a workload, or to a pod without a controller.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadEffect {
    /// The workload.
    pub workload: ObjectId,
    /// Number of ready pods before.
    pub ready_before: usize,
    /// Number of ready pods afterwards.
    pub ready_after: usize,
    /// Number of existing pods that are stopped, including the preempted ones.
    pub stopped: usize,
    /// Number of existing pods that are preempted.
    pub preempted: usize,
    /// Number of pods that start.
    pub started: usize,
    /// Number of new pods that stay pending.
    pub pending: usize,
    /// Why one of them stays pending.
    pub pending_reason: String,
}

/// Ready endpoints of a Service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceEffect {
    /// The Service.
    pub service: ObjectId,
    /// Number before.
    pub before: usize,
    /// Smallest number at any time.
    pub fewest: usize,
    /// Number afterwards.
    pub after: usize,
}

/// Servers without one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quorum {
    /// Number of servers that count towards the quorum.
    pub voters: usize,
    /// Number of those that still work.
    pub remaining: usize,
    /// Number of those that the cluster needs.
    pub needed: usize,
}

// === impl PlanSpec ===

impl PlanSpec {
    /// Returns the node that is drained or lost.
    pub fn node(&self) -> Option<&str> {
        [self.drain.as_str(), self.lose.as_str()]
            .into_iter()
            .find(|name| !name.is_empty())
    }
}
