//! Decisions of a node that has started without an API server, from the objects on its disk
//! (docs/adr/031-starting-without-a-server.md).

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_typed::object::Object as _;
use api_typed::storage;
use cri::SandboxStatus;
use k8s_openapi::api::core::v1::{NodeSelectorTerm, PersistentVolume, Pod, Service, Volume};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::pod::{self, RestartPolicy};

/// Treatment of a pod from the disk cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedPodPlan {
    /// The pod is started, or its running containers are taken over.
    Run,
    /// The pod has finished or was deleted.
    Ignore,
    /// The pod starts only when a server confirms it, for this reason.
    Wait(&'static str),
}

/// State of a pod on this node, for its endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalPod {
    /// The pod may run, but the agent does not know its state. Its endpoints stay as they are.
    Unknown,
    /// The pod has a sandbox.
    Running {
        /// Address of the sandbox.
        address: IpAddr,
        /// Whether the pod is ready.
        is_ready: bool,
    },
}

/// Decides whether a saved pod may run. `sandboxes` lists all sandboxes of the node. `volumes` has
/// the saved volumes of the pod's claims, by the name of the claim.
pub fn plan_saved_pod(
    pod: &Pod,
    sandboxes: &[SandboxStatus],
    volumes: &BTreeMap<String, PersistentVolume>,
) -> SavedPodPlan {
    let mut pod_sandboxes = sandboxes
        .iter()
        .filter(|sandbox| sandbox.pod_uid == pod.uid());
    if pod_sandboxes.clone().any(|sandbox| sandbox.ready) {
        SavedPodPlan::Run
    } else if !api_typed::pod::is_active(pod) {
        SavedPodPlan::Ignore
    } else if pod_sandboxes.next().is_none() || pod::status(pod).start_time.is_none() {
        // A saved pod without a sandbox may have been deleted or evicted: its sandboxes are removed
        // at once, but the disk cache is updated later.
        SavedPodPlan::Wait("it has not run on this node, or was removed from it")
    } else if pod::restart_policy(pod) != RestartPolicy::Always {
        SavedPodPlan::Wait("its restartPolicy is not Always, and it may have finished")
    } else if api_typed::pod::is_replica_without_data(pod) || !is_replaceable(pod, volumes) {
        // This also holds for a pod with an address on the LAN, because the node checks that no
        // other host has the address before it uses it.
        SavedPodPlan::Run
    } else {
        SavedPodPlan::Wait("it may have been replaced on another node, and must not run twice")
    }
}

/// Whether another node can run a pod with the identity or the data of this one.
fn is_replaceable(pod: &Pod, volumes: &BTreeMap<String, PersistentVolume>) -> bool {
    let local_claims: Vec<_> = storage::pod_claims(pod)
        .filter(|claim| volumes.get(&*claim.name).is_some_and(is_on_one_node))
        .collect();
    // A replacement needs the same claim, unless it is ephemeral.
    if local_claims.iter().any(|claim| !claim.is_ephemeral) {
        return false;
    }

    let is_shared = |volume: &Volume| {
        !local_claims
            .iter()
            .any(|claim| claim.volume.name == volume.name)
            && crate::volume::has_driver(volume)
    };
    match pod.controller() {
        Some(owner) => {
            (owner.api_version.as_str(), owner.kind.as_str()) != ("apps/v1", "DaemonSet")
        }
        // No controller replaces the pod, but a user may have started a copy on its shared volumes.
        None => pod::spec(pod).volumes.iter().flatten().any(is_shared),
    }
}

/// Whether the data of a volume is on a single host. The node affinity of a shared local volume
/// admits others too.
fn is_on_one_node(volume: &PersistentVolume) -> bool {
    if api_typed::local_volume::node_of(volume).is_some() {
        return true;
    }

    let names_one_host = |term: &NodeSelectorTerm| {
        term.match_expressions.iter().flatten().any(|requirement| {
            requirement.key == "kubernetes.io/hostname"
                && requirement.operator == "In"
                && requirement
                    .values
                    .as_ref()
                    .is_some_and(|hosts| hosts.len() == 1)
        })
    };
    let required = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let Some(required) = required else {
        return false;
    };
    matches!(&required.node_selector_terms[..], [term] if names_one_host(term))
}

/// Returns a saved slice with the current addresses and readiness of the pods on `node`, as the
/// EndpointSlice controller would write it, or `None` if the slice needs no change. `pods` contains
/// the running pods by UID.
pub fn with_local_endpoints(
    slice: &EndpointSlice,
    service: Option<&Service>,
    node: &str,
    pods: &BTreeMap<String, LocalPod>,
) -> Option<EndpointSlice> {
    let publishes_unready = service
        .and_then(|service| service.spec.as_ref()?.publish_not_ready_addresses)
        == Some(true);
    let is_local = |endpoint: &Endpoint| endpoint.node_name.as_deref() == Some(node);
    if !slice.endpoints.iter().flatten().any(is_local) {
        return None;
    }

    let mut amended = slice.clone();
    for endpoint in amended
        .endpoints
        .iter_mut()
        .flatten()
        .filter(|endpoint| is_local(endpoint))
    {
        let target = endpoint
            .target_ref
            .as_ref()
            .filter(|target| target.kind.as_deref() == Some("Pod"));
        let Some(uid) = target.and_then(|target| target.uid.as_ref()) else {
            continue;
        };
        let (is_running, is_ready) = match pods.get(uid) {
            Some(LocalPod::Unknown) => continue,
            Some(LocalPod::Running { address, is_ready }) => {
                endpoint.addresses = vec![address.to_string()];
                (true, *is_ready)
            }
            None => (false, false),
        };

        let conditions = endpoint.conditions.get_or_insert_default();
        conditions.serving = Some(is_ready);
        let is_terminating = conditions.terminating == Some(true);
        conditions.ready = Some((is_running && publishes_unready) || (is_ready && !is_terminating));
    }

    if amended == *slice {
        None
    } else {
        Some(amended)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn from<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).expect("an object")
    }

    /// Plans a pod with a controller of this kind. `sandbox` says whether its sandbox is ready.
    fn plan(kind: &str, spec: &Value, phase: &str, sandbox: Option<bool>) -> &'static str {
        let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true});
        let owners = if kind.is_empty() {
            json!([])
        } else {
            json!([owner])
        };
        let mut spec = spec.clone();
        spec["containers"] = json!([]);
        let status = json!({"phase": phase, "startTime": "2026-01-01T00:00:00Z"});
        let pod = from(
            json!({"metadata": {"uid": "u", "ownerReferences": owners}, "spec": spec, "status": status}),
        );
        let sandbox = sandbox.map(|ready| SandboxStatus {
            id: cri::SandboxId("s".into()),
            pod_uid: "u".into(),
            pod_name: "p".into(),
            pod_namespace: "d".into(),
            attempt: 0,
            ready,
            created_at: jiff::Timestamp::UNIX_EPOCH,
            ips: Vec::new(),
            labels: BTreeMap::new(),
        });
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n"]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}});
        let volumes = BTreeMap::from([
            (
                "local".to_owned(),
                from(json!({"spec": {"nodeAffinity": affinity}})),
            ),
            ("shared".to_owned(), PersistentVolume::default()),
        ]);
        match plan_saved_pod(&pod, sandbox.as_slice(), &volumes) {
            SavedPodPlan::Run => "run",
            SavedPodPlan::Ignore => "ignore",
            SavedPodPlan::Wait(_) => "wait",
        }
    }

    #[test]
    fn only_pods_that_cannot_harm_a_replacement_start() {
        let claim = |name: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
        let specs = [
            json!({}),
            claim("local"),
            claim("shared"),
            json!({"restartPolicy": "Never"}),
        ];
        for (kind, expected) in [
            ("ReplicaSet", ["run", "run", "wait", "wait"]),
            ("StatefulSet", ["wait", "run", "wait", "wait"]),
            ("DaemonSet", ["run", "run", "run", "wait"]),
            ("", ["run", "run", "wait", "wait"]),
        ] {
            assert_eq!(
                specs
                    .each_ref()
                    .map(|spec| plan(kind, spec, "Running", Some(false))),
                expected,
                "{kind}"
            );
            assert_eq!(
                specs
                    .each_ref()
                    .map(|spec| plan(kind, spec, "Running", Some(true))),
                ["run"; 4]
            );
        }
        assert_eq!(
            plan("ReplicaSet", &specs[0], "Failed", Some(false)),
            "ignore"
        );
        assert_eq!(plan("ReplicaSet", &specs[0], "Running", None), "wait");
    }

    #[test]
    fn local_endpoints_follow_their_pods() {
        let endpoint = |uid: &str, node: &str| {
            let target = json!({"kind": "Pod", "uid": uid});
            json!({"addresses": ["10.0.0.1"], "nodeName": node, "targetRef": target, "conditions": {"ready": true}})
        };
        let mut endpoints = ["ready", "starting", "waiting", "unknown"]
            .map(|uid| endpoint(uid, "n"))
            .to_vec();
        endpoints.push(endpoint("remote", "other"));
        let slice: EndpointSlice = from(json!({"addressType": "IPv4", "endpoints": endpoints}));
        let running = |last, is_ready| LocalPod::Running {
            address: [10, 0, 0, last].into(),
            is_ready,
        };
        let pods = [
            ("ready", running(2, true)),
            ("starting", running(3, false)),
            ("unknown", LocalPod::Unknown),
        ];
        let pods = BTreeMap::from(pods.map(|(uid, pod)| (uid.to_owned(), pod)));
        let ready_addresses = |service: Option<&Service>| {
            let amended = with_local_endpoints(&slice, service, "n", &pods).expect("a change");
            assert_eq!(with_local_endpoints(&amended, service, "n", &pods), None);
            let ready = amended.endpoints.into_iter().flatten();
            let ready = ready.filter(|endpoint| {
                endpoint
                    .conditions
                    .as_ref()
                    .is_some_and(|state| state.ready == Some(true))
            });
            ready
                .flat_map(|endpoint| endpoint.addresses)
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(ready_addresses(None), "10.0.0.2 10.0.0.1 10.0.0.1");
        let service = from(json!({"spec": {"publishNotReadyAddresses": true}}));
        assert_eq!(
            ready_addresses(Some(&service)),
            "10.0.0.2 10.0.0.3 10.0.0.1 10.0.0.1"
        );
    }
}
