//! Access of explanations to observations.
//!
//! An observation that was not collected yet is [`Unavailable::NotCollected`], and is requested. The explanations then
//! run again. Those that stay unavailable are named in the answer.

use std::collections::BTreeSet;

use api_typed::app::pod_inputs;
use api_typed::object::Object;
use api_typed::pod_failure::FailedPod;
use explain_types::ObjectId;
use gateway_core::error_counts::failures::{Series, service_name};
use k8s_openapi::api::core::v1::{Pod, Secret};
use serde_json::{Value, json};

use super::Context;
use crate::observation::{
    ControlPlane, DeniedRequest, FailedLookup, Failures, GatewayError, ListeningSocket,
    NetworkStatus, NodeHeartbeat, NodeStorage, Observation, ObservationRequest, PodRef, PodUsage,
    PolicyDrop, Unavailable,
};

/// Maximum number of observations for one answer.
const MAX_OBSERVATIONS: usize = 256;
/// Maximum number of nodes that are asked about their storage for one answer.
const MAX_STORAGE_NODES: usize = 64;
/// Minimum length of a value of a Secret that is masked. Shorter ones, such as `true`, occur in any text.
const MIN_SECRET_BYTES: usize = 6;
/// Maximum size of a text in which masks name their keys.
const MAX_MASKED_BYTES: usize = 128 * 1024;

// === impl Context ===

impl<'a> Context<'a> {
    /// Returns the last lines that a container has logged, oldest first, without the values of the pod's Secrets.
    pub fn log(
        &self,
        pod: &Pod,
        container: &str,
        previous: bool,
    ) -> Result<Vec<String>, Unavailable> {
        let request = ObservationRequest::Log {
            pod: pod_ref(pod)?,
            container: container.into(),
            previous,
        };
        let Observation::Log(lines) = self.observe(request)? else {
            return Err(Unavailable::NotCollected);
        };
        Ok(self
            .mask_secrets(pod, &lines.join("\n"))
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Like [`Context::log`] for the current run, with the age of each line in seconds. The answer says why if it
    /// cannot be read.
    pub fn timed_log(&self, pod: &Pod, container: &str) -> Vec<(i64, String)> {
        let request = pod_ref(pod).map(|pod| ObservationRequest::TimedLog {
            pod,
            container: container.into(),
        });
        let Ok(Observation::TimedLog(lines)) = request.and_then(|request| self.observe(request))
        else {
            return Vec::new();
        };

        let masked = self.mask_secrets(pod, &lines.join("\n"));
        let lines = masked.lines().filter_map(|line| {
            let (time, text) = line.split_once(' ')?;
            Some((self.age(time.parse().ok()?).as_secs(), text.to_owned()))
        });
        lines.collect()
    }

    /// Returns the last lines that a node has kept of a deleted pod. The caller masks the Secrets in them.
    pub fn kept_log(
        &self,
        namespace: &str,
        failed: &FailedPod,
    ) -> Result<&'a [String], Unavailable> {
        let FailedPod {
            name,
            uid,
            node,
            container,
            restarts,
            ..
        } = failed.clone();
        let pod = PodRef {
            node,
            namespace: namespace.into(),
            name,
            uid,
        };
        match self.observe(ObservationRequest::KeptLog {
            pod,
            container,
            restarts,
        })? {
            Observation::KeptLog(lines) => Ok(lines),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the sockets on which a pod listens.
    pub fn sockets(&self, pod: &Pod) -> Result<&'a [ListeningSocket], Unavailable> {
        match self.observe(ObservationRequest::Sockets(pod_ref(pod)?))? {
            Observation::Sockets(sockets) => Ok(sockets),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the names that a pod could not resolve recently.
    pub fn failed_lookups(&self, pod: &Pod) -> Result<&'a [FailedLookup], Unavailable> {
        match self.observe(ObservationRequest::FailedLookups(pod_ref(pod)?))? {
            Observation::FailedLookups(lookups) => Ok(lookups),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the packets from and to a pod that policies have dropped recently.
    pub fn policy_drops(&self, pod: &Pod) -> Result<&'a [PolicyDrop], Unavailable> {
        match self.observe(ObservationRequest::PolicyDrops(pod_ref(pod)?))? {
            Observation::PolicyDrops(drops) => Ok(drops),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns throttling, memory and volume usage of a pod.
    pub fn usage(&self, pod: &Pod) -> Result<&'a PodUsage, Unavailable> {
        match self.observe(ObservationRequest::Usage(pod_ref(pod)?))? {
            Observation::Usage(usage) => Ok(usage),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Like [`Context::usage`], for a pod without a known problem. It uses only the first half of an answer's
    /// observations, so that thousands of healthy pods leave room for the logs of broken ones.
    pub fn optional_usage(&self, pod: &Pod) -> Option<&'a PodUsage> {
        let has_room = self.observations.len() + self.needed.borrow().len() < MAX_OBSERVATIONS / 2;
        let is_known = self
            .observations
            .contains_key(&ObservationRequest::Usage(pod_ref(pod).ok()?));
        if has_room || is_known {
            return self.usage(pod).ok();
        }
        self.has_skipped_usage.set(true);
        None
    }

    /// Returns the volume files and shortages of a node. If there is no result, the answer says why.
    pub fn storage(&self, node: &str) -> Option<&'a NodeStorage> {
        let request = ObservationRequest::Storage(node.to_owned());
        if !self.observations.contains_key(&request) {
            let needed = self.needed.borrow();
            let all = self.observations.keys().chain(needed.iter());
            if all
                .filter(|request| matches!(request, ObservationRequest::Storage(_)))
                .count()
                >= MAX_STORAGE_NODES
            {
                self.has_skipped_usage.set(true);
                return None;
            }
        }

        match self.observe(request) {
            Ok(Observation::Storage(storage)) => Some(storage.as_ref()),
            _ => None,
        }
    }

    /// Whether [`Context::optional_usage`] has left out a pod, or [`Context::storage`] a node.
    pub fn has_skipped_usage(&self) -> bool {
        self.has_skipped_usage.get()
    }

    /// Returns the last failures of the gateways to reach a Service. A node that the caller may not read has no name.
    pub fn gateway_errors(
        &self,
        namespace: &str,
        service: &str,
    ) -> Result<Vec<GatewayError>, Unavailable> {
        let permission = explain_types::Permission::new("get", "", "services", namespace);
        self.require(permission.clone(), service)
            .map_err(|_| Unavailable::Forbidden(permission))?;

        let name = format!("{namespace}/{service}");
        let all = self.gateway_failures()?.unanswered.iter();
        let mut errors: Vec<_> = all
            .filter(|error| service_name(&error.service) == name)
            .cloned()
            .collect();

        for error in &mut errors {
            if !self.may_get("", "nodes", "", &error.node) {
                error.node.clear();
            }
        }
        Ok(errors)
    }

    /// Returns the requests of a route that keep failing, by gateway. The answer says if gateways were not observed.
    ///
    /// This checks no permission: the caller must have read the route.
    pub(crate) fn failure_series(&self, route: &ObjectId) -> Vec<&'a Series> {
        let Ok(failures) = self.gateway_failures() else {
            return Vec::new();
        };
        let name = format!("{}/{}/{}", route.kind, route.namespace, route.name);
        failures
            .series
            .iter()
            .filter(|series| series.route == name)
            .collect()
    }

    /// Whether a gateway has not said in time which of its requests fail.
    pub(crate) fn has_silent_gateways(&self) -> bool {
        self.gateway_failures()
            .is_ok_and(|failures| failures.silent_gateways > 0)
    }

    fn gateway_failures(&self) -> Result<&'a Failures, Unavailable> {
        match self.collected(ObservationRequest::GatewayErrors)? {
            Observation::GatewayErrors(failures) => Ok(failures),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the API requests of a ServiceAccount that were denied recently.
    pub fn denied_requests(
        &self,
        namespace: &str,
        account: &str,
    ) -> Result<&'a [DeniedRequest], Unavailable> {
        let request = ObservationRequest::DeniedRequests {
            namespace: namespace.into(),
            service_account: account.into(),
        };
        match self.observe(request)? {
            Observation::DeniedRequests(requests) => Ok(requests),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the reports about the overlay network, and the names of the voters.
    ///
    /// This checks no permission. Names and addresses in them are only for a caller who may list nodes.
    pub(crate) fn network(&self) -> Result<(&'a NetworkStatus, &'a [String]), Unavailable> {
        match self.collected(ObservationRequest::Network)? {
            Observation::Network { status, servers } => Ok((status, servers)),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the state of the control plane.
    pub(crate) fn control_plane(&self) -> Result<&'a ControlPlane, Unavailable> {
        match self.observe(ObservationRequest::ControlPlane)? {
            Observation::ControlPlane(state) => Ok(state),
            _ => Err(Unavailable::NotCollected),
        }
    }

    /// Returns the last heartbeat of a node, if the responding server has one and the caller may list nodes.
    pub(crate) fn heartbeat(&self, node: &str) -> Option<&'a NodeHeartbeat> {
        let (permission, _) = ObservationRequest::Heartbeats.permission();
        if !self.may(&permission, "") {
            return None;
        }

        let Ok(Observation::Heartbeats(all)) = self.collected(ObservationRequest::Heartbeats)
        else {
            return None;
        };
        all.get(all.partition_point(|entry| entry.node.as_str() < node))
            .filter(|entry| entry.node == node)
    }

    /// Replaces the values of a pod's Secrets in a text that the pod wrote, such as a termination message.
    ///
    /// Secrets that the caller may not read are not masked: that would confirm a guess of their value.
    pub fn mask_secrets(&self, pod: &Pod, text: &str) -> String {
        self.mask_values(pod.namespace(), &secret_names(&json!(pod)), text)
    }

    /// Returns a Secret with its values, if it exists and the caller may read it. It names no missing permission.
    pub fn readable_secret(&self, namespace: &str, name: &str) -> Option<Secret> {
        if !self.may_get("", "secrets", namespace, name) {
            return None;
        }
        self.secret_with_values(namespace, name).ok().flatten()
    }

    /// Like [`Context::mask_secrets`], for the Secrets with these names.
    pub fn mask_values(&self, namespace: &str, names: &BTreeSet<String>, text: &str) -> String {
        let secrets = names
            .iter()
            .filter_map(|name| self.readable_secret(namespace, name));
        let mut parts: Vec<(String, String)> = Vec::new();
        for (key, value) in secrets.flat_map(|secret| secret.data.unwrap_or_default()) {
            let Ok(value) = String::from_utf8(value.0) else {
                continue;
            };
            let lines = value
                .lines()
                .map(str::trim)
                .filter(|line| (MIN_SECRET_BYTES..=text.len()).contains(&line.len()));
            parts.extend(lines.map(|line| (line.to_owned(), mask(&key))));
        }
        api::work::charge(parts.len().saturating_mul(text.len()));
        // One value can contain another.
        parts.sort_by_key(|(part, _)| std::cmp::Reverse(part.len()));
        parts.iter().fold(text.to_owned(), |text, (part, mask)| {
            // Keys can contain values too, and the text must not grow with each of them.
            let masked = text.replace(part.as_str(), mask);
            if masked.len() > MAX_MASKED_BYTES {
                text.replace(part.as_str(), "***")
            } else {
                masked
            }
        })
    }

    /// Returns the observations that were asked for and have no result yet.
    pub fn needed_observations(&self) -> Vec<ObservationRequest> {
        self.needed.borrow().clone()
    }

    /// Whether observations were left out, because the answer has reached its limit.
    pub fn is_at_observation_limit(&self) -> bool {
        self.observations.len() + self.needed.borrow().len() >= MAX_OBSERVATIONS
    }

    fn observe(&self, request: ObservationRequest) -> Result<&'a Observation, Unavailable> {
        let (permission, name) = request.permission();
        self.require(permission.clone(), name)
            .map_err(|_| Unavailable::Forbidden(permission))?;
        self.collected(request)
    }

    fn collected(&self, request: ObservationRequest) -> Result<&'a Observation, Unavailable> {
        let observations = self.observations;
        if let Some(result) = observations.get(&request) {
            return match result {
                Ok(Observation::Partial(found, _)) => Ok(&**found),
                Ok(found) => Ok(found),
                Err(error) => Err(error.clone()),
            };
        }
        // This one serves all routes, so the sockets of many pods must not displace it.
        let has_room =
            !self.is_at_observation_limit() || request == ObservationRequest::GatewayErrors;
        if has_room && !self.needed.borrow().contains(&request) {
            self.needed.borrow_mut().push(request);
        }
        Err(Unavailable::NotCollected)
    }
}

/// Returns what replaces the value of a key of a Secret. The key tells which setting an error is about.
pub(crate) fn mask(key: &str) -> String {
    format!("***({key})")
}

fn pod_ref(pod: &Pod) -> Result<PodRef, Unavailable> {
    let node = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.node_name.clone())
        .filter(|node| !node.is_empty());
    Ok(PodRef {
        node: node.ok_or(Unavailable::NotScheduled)?,
        namespace: pod.namespace().into(),
        name: pod.name().into(),
        uid: pod.uid().into(),
    })
}

/// Returns the Secrets that a pod, a pod template or the pods of a workload refer to.
pub(crate) fn secret_names(object: &Value) -> BTreeSet<String> {
    pod_inputs(object)
        .into_iter()
        .filter(|id| id.is_a::<Secret>())
        .map(|id| id.name)
        .collect()
}
