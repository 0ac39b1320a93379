//! The writes that a policy or webhook must not be able to stop by failing (ADR 094).
//!
//! The *control plane* is the scheduler and the built-in controllers. A *component* is a part of
//! the control plane, or a node. The Leases of components pass no policy or webhook.
//!
//! *Recovery writes* record which nodes and pods work: their status, the taints of nodes, and the
//! endpoints of Services. A webhook can change or deny a recovery write, but a failed call is
//! ignored. Tenants and nodes can make calls fail, so no recovery write creates a pod, or changes
//! the metadata of a pod or a node.

use super::Matcher;
use crate::admission::plugin::prelude::*;
use crate::cluster_state::admission_webhooks::AdmissionWebhook;

/// Users that take part in the leader elections of the control plane.
const ELECTED_USERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];
/// Start of the user name of each built-in controller.
const CONTROLLER_PREFIX: &str = "system:serviceaccount:kube-system:";
/// Account of the controller that derives EndpointSlices from admitted Services and pods.
const SLICE_CONTROLLER: &str = "endpointslice-controller";
/// Fields of `metadata` that an update can change, also through the subresource `status`.
const WRITABLE_METADATA: [&str; 5] = [
    "annotations",
    "finalizers",
    "generateName",
    "labels",
    "ownerReferences",
];

// === impl Matcher ===

impl Matcher<'_> {
    /// Whether a component writes its Lease.
    pub(super) fn is_component_lease(&self) -> bool {
        let call = self.call;
        if !call.is(kinds::LEASE) {
            return false;
        }
        match call.namespace() {
            "kube-system" => ELECTED_USERS.contains(&call.user.name.as_str()),
            "kube-node-lease" => call.user.node().is_some(),
            _ => false,
        }
    }

    /// Whether the request, which writes `object`, is a recovery write.
    pub(super) fn is_recovery_write(&self, object: &Value) -> bool {
        let call = self.call;
        if call.is(kinds::ENDPOINT_SLICE) {
            return call.user.name.strip_prefix(CONTROLLER_PREFIX) == Some(SLICE_CONTROLLER);
        }

        let is_report = if call.subresource() == "status" {
            (call.is(kinds::NODE) || call.is(kinds::POD))
                && (call.user.node().is_some() || self.is_from_control_plane())
        } else {
            call.is(kinds::NODE) && self.is_from_control_plane()
        };
        let old = self.attributes.old;
        is_report
            && self.attributes.operation == AdmissionOperation::Update
            && WRITABLE_METADATA
                .into_iter()
                .all(|field| object["metadata"][field] == old["metadata"][field])
    }

    /// Whether the call may get a shorter timeout while the webhook is silent. That must not let a
    /// user's request or a new pod pass unchecked.
    pub(super) fn may_shorten_call(&self, hook: &AdmissionWebhook, object: &Value) -> bool {
        if self.is_recovery_write(object) {
            return true;
        }
        if hook.ignore_failures && self.call.is(kinds::POD) {
            return false;
        }
        self.is_from_control_plane()
    }

    fn is_from_control_plane(&self) -> bool {
        let user = self.call.user;
        if let Some(account) = user.name.strip_prefix(CONTROLLER_PREFIX) {
            let roles = &self.call.state.config.component_roles;
            return roles.iter().any(|role| role.service_account == account);
        }
        ELECTED_USERS.contains(&user.name.as_str())
    }
}
