//! `converges`: after the end of all faults, the cluster reaches the desired state and stays there.

use std::collections::{BTreeMap, BTreeSet};

use api::json::fields::number;
use bytes::Bytes;
use serde_json::Value;

use crate::checkers::replicas::{EventLog, State};

/// Returns keys and objects below a key prefix.
pub(crate) fn objects<'a>(
    state: &'a State,
    prefix: &'static str,
) -> impl Iterator<Item = (String, Value)> + use<'a> {
    state
        .range(Bytes::from_static(prefix.as_bytes())..)
        .take_while(move |(key, _)| key.starts_with(prefix.as_bytes()))
        .map(|(key, (_, value))| {
            (
                String::from_utf8_lossy(key).into_owned(),
                super::decode(value),
            )
        })
}

/// Returns the differences from the desired state, one line each. `running` has the UIDs of the running pods by node.
pub fn differences(state: &State, running: &BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    let mut found = Vec::new();
    replicas(state, &mut found);
    jobs(state, &mut found);
    daemon_sets(state, &mut found);
    pods(state, running, &mut found);
    nodes(state, &mut found);
    services(state, &mut found);
    for (key, _) in objects(state, "/core/namespaces/").filter(|(_, it)| is_deleted(it)) {
        found.push(format!("{key} is still being deleted"));
    }
    found
}

/// Returns the writes after a revision, except heartbeats and Kubernetes events.
pub fn writes_after_convergence(event_log: &EventLog, after: u64) -> Vec<String> {
    let is_heartbeat = |key: &[u8]| {
        key.starts_with(b"/coordination.k8s.io/leases/")
            || key.starts_with(b"/core/nodes/")
            || key.starts_with(b"/core/events/")
            || key.starts_with(b"/events.k8s.io/")
    };
    let later = (after + 1..=event_log.revision()).filter_map(|revision| event_log.event(revision));
    later
        .filter(|event| !is_heartbeat(&event.key))
        .map(|event| {
            format!(
                "{} was written at revision {}",
                String::from_utf8_lossy(&event.key),
                event.revision
            )
        })
        .collect()
}

fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

fn replicas(state: &State, found: &mut Vec<String>) {
    for (key, object) in
        objects(state, "/apps/deployments/").chain(objects(state, "/apps/statefulsets/"))
    {
        let spec = &object["spec"];
        let status = &object["status"];
        let wanted = number(&spec["replicas"]);
        let counts = ["replicas", "updatedReplicas", "availableReplicas"]
            .map(|field| number(&status[field]));
        let seen =
            number(&status["observedGeneration"]) == number(&object["metadata"]["generation"]);
        if is_deleted(&object) || !seen || counts != [wanted; 3] {
            found.push(format!("{key} wants {wanted} replicas and has {counts:?}"));
        }
    }
    let mut pods: BTreeMap<String, i64> = BTreeMap::new();
    for (_, pod) in objects(state, "/core/pods/").filter(|(_, it)| is_ready(it)) {
        for owner in pod["metadata"]["ownerReferences"]
            .as_array()
            .into_iter()
            .flatten()
        {
            *pods
                .entry(owner["uid"].as_str().unwrap_or_default().to_owned())
                .or_default() += 1;
        }
    }
    for (key, set) in
        objects(state, "/apps/replicasets/").chain(objects(state, "/apps/statefulsets/"))
    {
        let wanted = number(&set["spec"]["replicas"]);
        let have = pods
            .get(set["metadata"]["uid"].as_str().unwrap_or_default())
            .copied()
            .unwrap_or(0);
        if wanted != have {
            found.push(format!("{key} wants {wanted} and has {have} ready pods"));
        }
    }
}

/// Checks that each Job has finished or is suspended, and that no pod waits to be counted.
fn jobs(state: &State, found: &mut Vec<String>) {
    for (key, job) in objects(state, "/batch/jobs/") {
        let is_idle = job["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| {
                it["type"] == "Complete"
                    || it["type"] == "Failed"
                    || (it["type"] == "Suspended" && job["spec"]["suspend"] == true)
            });
        if is_deleted(&job) || !is_idle {
            found.push(format!("{key} has not finished: {}", job["status"]));
        }
    }
    for (key, pod) in objects(state, "/core/pods/") {
        if let Some(finalizer) = pod["metadata"]["finalizers"][0].as_str() {
            found.push(format!("{key} still has the finalizer {finalizer}"));
        }
    }
}

fn daemon_sets(state: &State, found: &mut Vec<String>) {
    for (key, object) in objects(state, "/apps/daemonsets/") {
        let status = &object["status"];
        let wanted = number(&status["desiredNumberScheduled"]);
        let fields = [
            "currentNumberScheduled",
            "updatedNumberScheduled",
            "numberReady",
        ];
        let counts = fields.map(|field| number(&status[field]));
        let seen =
            number(&status["observedGeneration"]) == number(&object["metadata"]["generation"]);
        let nodes = objects(state, "/core/nodes/").count() as i64;
        if is_deleted(&object) || !seen || counts != [wanted; 3] || wanted != nodes {
            found.push(format!(
                "{key} wants {wanted} on {nodes} nodes and has {counts:?}"
            ));
        }
    }
}

/// Returns whether a pod is ready, and not terminating.
pub(super) fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    !is_deleted(pod) && conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
}

fn pods(state: &State, running: &BTreeMap<String, BTreeSet<String>>, found: &mut Vec<String>) {
    let mut bound: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (key, pod) in objects(state, "/core/pods/") {
        let ended = matches!(
            pod["status"]["phase"].as_str(),
            Some("Succeeded" | "Failed")
        );
        // Terminated pods remain until the pod garbage collector's threshold.
        if ended && !is_deleted(&pod) {
            continue;
        }
        if !is_ready(&pod) {
            found.push(format!("{key} is not ready: {}", pod["status"]["phase"]));
        }
        let node = pod["spec"]["nodeName"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        let uid = pod["metadata"]["uid"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        bound.entry(node).or_default().insert(uid);
    }
    for (node, uids) in running {
        let wanted = bound.get(node).cloned().unwrap_or_default();
        if *uids != wanted {
            let surplus: Vec<_> = uids.difference(&wanted).collect();
            let missing: Vec<_> = wanted.difference(uids).collect();
            found.push(format!(
                "{node} runs unexpected pods {surplus:?} and does not run {missing:?}"
            ));
        }
    }
}

fn nodes(state: &State, found: &mut Vec<String>) {
    for (key, node) in objects(state, "/core/nodes/") {
        let mut conditions = node["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten();
        let ready = conditions.any(|it| it["type"] == "Ready" && it["status"] == "True");
        let spec = &node["spec"];
        let is_tainted = spec["taints"]
            .as_array()
            .is_some_and(|taints| !taints.is_empty());
        if !ready || is_tainted || spec["podCIDR"].is_null() {
            found.push(format!("{key}: ready {ready}, {spec}"));
        }
    }
}

/// Checks that the ready endpoints of each Service are exactly the ready pods that it selects.
fn services(state: &State, found: &mut Vec<String>) {
    let slices: Vec<(String, Value)> =
        objects(state, "/discovery.k8s.io/endpointslices/").collect();
    let pods: Vec<(String, Value)> = objects(state, "/core/pods/")
        .filter(|(_, it)| is_ready(it))
        .collect();
    for (key, service) in objects(state, "/core/services/") {
        let Some(selector) = service["spec"]["selector"].as_object() else {
            continue;
        };
        let name = &service["metadata"]["name"];
        let namespace = &service["metadata"]["namespace"];
        let selects = |pod: &Value| {
            pod["metadata"]["namespace"] == *namespace
                && selector
                    .iter()
                    .all(|(label, value)| pod["metadata"]["labels"][label] == *value)
        };
        let wanted: BTreeSet<&str> = pods
            .iter()
            .filter(|(_, pod)| selects(pod))
            .filter_map(|(_, pod)| pod["status"]["podIP"].as_str())
            .collect();
        let own_slices: Vec<_> = slices
            .iter()
            .filter(|(_, slice)| {
                slice["metadata"]["namespace"] == *namespace
                    && slice["metadata"]["labels"]["kubernetes.io/service-name"] == *name
            })
            .collect();
        if own_slices.is_empty() {
            found.push(format!("{key} has no EndpointSlice"));
        }
        let endpoints = own_slices
            .into_iter()
            .flat_map(|(_, slice)| slice["endpoints"].as_array().into_iter().flatten());
        let ready = endpoints.filter(|it| it["conditions"]["ready"] == true);
        let have: BTreeSet<&str> = ready
            .flat_map(|it| it["addresses"].as_array().into_iter().flatten())
            .filter_map(Value::as_str)
            .collect();
        if wanted != have {
            found.push(format!("{key} has the endpoints {have:?}, not {wanted:?}"));
        }
    }
}
