//! The writes that a policy or webhook must not be able to stop by failing (ADR 094).
//!
//! A *component* is the scheduler, a built-in controller or a node. Their Leases pass no policy or
//! webhook. Their *recovery writes* are needed to bring a webhook back: they report on nodes and
//! pods, publish endpoints, and replace the pods of the webhook itself. A webhook can change or
//! deny a recovery write, but a failed call is ignored.
//!
//! No request of another user is affected. Whoever can make a controller create a pod behind the
//! Service of a webhook can already answer in place of that webhook.

use super::Matcher;
use crate::admission::plugin::prelude::*;
use crate::cluster_state::admission_webhooks::AdmissionWebhook;

/// Users that take part in the leader elections of the control plane.
const ELECTED_USERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];
/// Start of the user name of each built-in controller.
const CONTROLLER_PREFIX: &str = "system:serviceaccount:kube-system:";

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

    /// Whether the request is a recovery write for this webhook.
    pub fn is_recovery_write(&self, hook: &AdmissionWebhook, object: &Value) -> bool {
        let call = self.call;
        if !self.is_from_component() {
            return false;
        }
        if call.is(kinds::NODE) {
            return self.attributes.operation == AdmissionOperation::Update;
        }
        if call.is(kinds::ENDPOINT_SLICE) || (call.is(kinds::POD) && call.subresource() == "status")
        {
            return true;
        }

        let Some((namespace, service)) = hook.client.service() else {
            return false;
        };
        if namespace != call.namespace() {
            return false;
        }
        match call.subresource() {
            "token" => call.user.node().is_some(),
            "binding" => call.is(kinds::POD),
            "" if call.is(kinds::POD) => match self.attributes.operation {
                // A node could otherwise put a mirror pod behind the Service.
                AdmissionOperation::Create => {
                    call.user.node().is_none() && self.is_selected(service, object)
                }
                _ => self.is_selected(service, self.attributes.old),
            },
            _ => false,
        }
    }

    fn is_from_component(&self) -> bool {
        let user = self.call.user;
        if let Some(account) = user.name.strip_prefix(CONTROLLER_PREFIX) {
            let roles = &self.call.state.config.component_roles;
            return roles.iter().any(|role| role.service_account == account);
        }
        user.node().is_some() || ELECTED_USERS.contains(&user.name.as_str())
    }

    /// Whether a Service in the namespace of the request selects a pod.
    fn is_selected(&self, service: &str, pod: &Value) -> bool {
        let snapshot = self.call.state.snapshot;
        let Some(service) = object::find(snapshot, "", "services", self.call.namespace(), service)
        else {
            return false;
        };
        let Some(selector) = service["spec"]["selector"].as_object() else {
            return false;
        };
        let labels = &pod["metadata"]["labels"];
        !selector.is_empty() && selector.iter().all(|(key, value)| labels[key] == *value)
    }
}
