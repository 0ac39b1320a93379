//! Patches of the status of a pod whose containers do what they should.

use std::net::{Ipv4Addr, Ipv6Addr};

use api::component::condition;
use api_typed::pod::is_sidecar;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use serde_json::{Value, json};

/// Start of the range for benchmarks (RFC 2544), which no real pod uses.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// The same for IPv6 (RFC 5180).
const FIRST_IPV6_ADDRESS: Ipv6Addr = Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 0);

/// Returns the status of a ready pod. `number` makes its addresses unique.
pub(super) fn running(pod: &Pod, number: u32, now: Timestamp) -> Value {
    let time = api::time::format(now);
    let running = json!({"running": {"startedAt": time}});
    let completed = terminated(true, &time);
    let kinds = [
        "PodReadyToStartContainers",
        "Initialized",
        "ContainersReady",
        "Ready",
    ];
    let mut status = with_containers(pod, |is_init| if is_init { &completed } else { &running });
    status["phase"] = "Running".into();
    status["conditions"] = conditions(&kinds, "True", &time);
    status["startTime"] = time.into();
    if api_typed::pod::addresses(pod).is_empty() {
        let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number).to_string();
        // Each Service uses only the addresses of its own families.
        let ipv6 = Ipv6Addr::from_bits(FIRST_IPV6_ADDRESS.to_bits() + u128::from(number));
        status["podIPs"] = json!([{"ip": address}, {"ip": ipv6}]);
        status["podIP"] = address.into();
    }
    status
}

/// Returns the status of a pod whose containers have exited.
pub(super) fn ended(pod: &Pod, has_succeeded: bool, now: Timestamp) -> Value {
    let time = api::time::format(now);
    let ended = terminated(has_succeeded, &time);
    let completed = terminated(true, &time);
    let mut status = with_containers(pod, |is_init| if is_init { &completed } else { &ended });
    status["phase"] = (if has_succeeded { "Succeeded" } else { "Failed" }).into();
    status["conditions"] = conditions(&["ContainersReady", "Ready"], "False", &time);
    status
}

/// `state` is told whether a container is an init container and no sidecar.
fn with_containers<'a>(pod: &Pod, state: impl Fn(bool) -> &'a Value) -> Value {
    let status = |container: &Container, is_init: bool| {
        let state = state(is_init);
        let is_running = state.get("running").is_some();
        json!({
            "name": container.name, "image": container.image, "imageID": "", "restartCount": 0,
            "ready": is_running || is_init, "started": is_running, "state": state,
        })
    };
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let containers: Vec<Value> = containers
        .map(|container| status(container, false))
        .collect();
    let init = pod
        .spec
        .iter()
        .flat_map(|spec| spec.init_containers.iter().flatten());
    let init: Vec<Value> = init
        .map(|container| status(container, !is_sidecar(container)))
        .collect();
    json!({"containerStatuses": containers, "initContainerStatuses": init})
}

fn terminated(has_succeeded: bool, time: &str) -> Value {
    let (code, reason) = if has_succeeded {
        (0, "Completed")
    } else {
        (143, "Error")
    };
    json!({"terminated": {"exitCode": code, "reason": reason, "startedAt": time, "finishedAt": time}})
}

fn conditions(kinds: &[&str], status: &str, time: &str) -> Value {
    let new =
        |kind: &&str| json!({"type": kind, "status": status, "reason": null, "message": null});
    kinds
        .iter()
        .map(|kind| condition::changed_at(new(kind), time))
        .collect()
}
